use super::config::{Args, Config, Container};
use super::error;
use serde_json::{Value, json};

fn container(args: &str) -> Container {
    Container {
        id: "0123456789abcdef".to_owned(),
        ifname: "eth0".to_owned(),
        netns: None,
        args: Args::parse(args).unwrap(),
    }
}

fn config(extra: Value) -> error::Result<Config> {
    let mut all = json!({ "cniVersion": "1.1.0", "name": "n", "type": "overlay-dp" });
    for (key, value) in extra.as_object().unwrap() {
        all[key] = value.clone();
    }
    Config::parse(all)
}

#[test]
fn containers_are_named_after_their_pods_or_ids() {
    for (args, name) in [
        ("K8S_POD_NAME=web-0;K8S_POD_NAMESPACE=shop", "web-0.shop"),
        ("IgnoreUnknown=1;K8S_POD_NAME=web", "web"),
        ("K8S_POD_NAME=", "0123456789ab"),
        ("K8S_POD_NAMESPACE=shop", "0123456789ab"),
        ("K8S_POD_NAME=a b", "0123456789ab"),
        ("", "0123456789ab"),
        (
            "NOMAD_JOB_ID=j;NOMAD_GROUP_NAME=g;NOMAD_NAMESPACE=default",
            "j.g.01234567",
        ),
        (
            "NOMAD_JOB_ID=j;NOMAD_NAMESPACE=default;K8S_POD_NAME=db",
            "db",
        ),
    ] {
        assert_eq!(container(args).name(), name, "{args}");
    }
    let long = format!("K8S_POD_NAME={};K8S_POD_NAMESPACE=x", "p".repeat(62));
    assert_eq!(container(&long).name(), "0123456789ab");
    assert_eq!(
        Args::parse("nonsense").unwrap_err().code,
        error::ENVIRONMENT
    );
}

#[test]
fn addresses_come_from_the_capability_or_the_arguments() {
    let args = container("IP=10.0.0.9;MAC=02:42:0A:00:00:09").args;
    let plain = config(json!({})).unwrap();
    let nine: std::net::IpAddr = "10.0.0.9".parse().unwrap();
    assert_eq!(plain.ips(&args).unwrap(), [nine]);
    let mac = plain.mac(&args).unwrap().unwrap();
    assert_eq!(mac.to_string(), "02:42:0a:00:00:09");
    let asked = json!({ "runtimeConfig": { "ips": ["10.0.0.8/24"], "mac": "02:00:00:00:00:01" } });
    let asked = config(asked).unwrap();
    let eight: std::net::IpAddr = "10.0.0.8".parse().unwrap();
    assert_eq!(asked.ips(&args).unwrap(), [eight]);
    assert_eq!(asked.mac(&args).unwrap().unwrap().0[5], 1);
    let bad = config(json!({ "runtimeConfig": { "ips": ["x"] } })).unwrap();
    assert_eq!(bad.ips(&args).unwrap_err().code, error::CONFIG);
}

#[test]
fn aliases_are_those_of_the_configuration() {
    for aliases in [json!({ "n": ["a"], "other": ["b"] }), json!(["a"])] {
        let aliases = json!({ "runtimeConfig": { "aliases": aliases } });
        assert_eq!(config(aliases).unwrap().aliases(), ["a"]);
    }
}

#[test]
fn names_are_read_as_go_writes_them() {
    // This is the spelling of containerd.
    let of_containerd = json!({ "runtimeConfig": {
        "portMappings": [{ "HostPort": 8080, "ContainerPort": 80, "Protocol": "tcp", "HostIP": "" }],
        "bandwidth": { "EgressRate": 8_000_000, "EgressBurst": 4_294_967_295_u64 },
    } });
    let runtime = config(of_containerd).unwrap().runtime_config;
    let published = crate::plugins::ports::published(&runtime.port_mappings).unwrap();
    assert_eq!(published[0].to_string(), "8080:80/tcp");
    assert_eq!(
        runtime.bandwidth.limit(),
        overlay_core::policy::RateLimit::new(1_000_000, None)
    );
    let of_cri_o = json!({ "egressRate": 8_000_000, "egressBurst": 34_359_738_359_u64 });
    let of_cri_o = config(json!({ "runtimeConfig": { "bandwidth": of_cri_o } })).unwrap();
    let limit = of_cri_o.runtime_config.bandwidth.limit();
    assert_eq!(limit, runtime.bandwidth.limit());

    let none = config(json!({ "cni.dev/valid-attachments": null })).unwrap();
    assert!(super::config::valid(&none).unwrap().is_empty());
    assert!(super::config::valid(&config(json!({})).unwrap()).is_err());
}

/// Lists as people have them for other plugins, with `overlay-dp` as the first one's type.
#[test]
fn lists_for_other_plugins_are_read() {
    let portmap =
        json!({ "type": "portmap", "snat": true, "capabilities": { "portMappings": true } });
    let flannel = json!({ "name": "cbr0", "cniVersion": "0.3.1", "plugins": [
        { "type": "flannel", "delegate": { "hairpinMode": true, "isDefaultGateway": true } }, portmap,
    ] });
    let calico = json!({ "name": "k8s-pod-network", "cniVersion": "0.3.1", "plugins": [
        {
            "type": "calico", "log_level": "info", "log_file_path": "/var/log/calico/cni/cni.log",
            "datastore_type": "kubernetes", "nodename": "n1", "mtu": 0, "policy": { "type": "k8s" },
            "kubernetes": { "kubeconfig": "/etc/cni/net.d/calico-kubeconfig" }, "ipam": {},
        },
        portmap,
        { "type": "bandwidth", "capabilities": { "bandwidth": true } },
    ] });
    let cilium = json!({ "name": "cilium", "cniVersion": "0.3.1", "plugins": [
        { "type": "cilium-cni", "enable-debug": false, "log-file": "/var/run/cilium/cilium-cni.log" },
    ] });
    let bridge = json!({ "name": "podman", "cniVersion": "1.0.0", "disableCheck": true, "plugins": [
        {
            "type": "bridge", "bridge": "cni0", "isGateway": true, "ipMasq": true, "hairpinMode": true,
            "vlan": 0, "dns": { "nameservers": ["10.1.0.1"] }, "args": { "cni": { "labels": [] } },
        },
        portmap,
        { "type": "firewall", "backend": "" },
        { "type": "tuning", "sysctl": { "net.core.somaxconn": "500" } },
    ] });
    for mut list in [flannel, calico, cilium, bridge] {
        // As CNI's library hands it to the plugin.
        let mut first = list["plugins"][0].take();
        for field in ["name", "cniVersion"] {
            first[field] = list[field].clone();
        }
        first["capabilities"] = json!({ "portMappings": true });
        first["runtimeConfig"] =
            json!({ "portMappings": [{ "hostPort": 80, "containerPort": 8080 }] });
        let read = Config::parse(first).unwrap();
        assert_eq!(list["name"], &*read.network().unwrap());
        assert_eq!(read.runtime_config.port_mappings.len(), 1);
    }
}

#[test]
fn nothing_is_written_in_several_ways() {
    for nothing in [json!(null), json!([]), json!({})] {
        for field in ["runtimeConfig", "ipam"] {
            let read = config(json!({ field: nothing }));
            assert!(read.is_ok(), "{field}: {nothing}: {read:?}");
        }
    }
    let lists = json!({ "Servers": null, "Searches": null, "Options": null });
    let none = json!({ "runtimeConfig": {
        "aliases": null, "ips": null, "mac": null, "portMappings": null, "bandwidth": null, "dns": lists,
    } });
    let none = config(none).unwrap();
    assert!(none.aliases().is_empty() && none.runtime_config.dns.servers.is_empty());
}

#[test]
fn a_list_is_not_taken_for_an_object() {
    for (runtime, field) in [
        (json!([["a"]]), "runtimeConfig"),
        (json!({ "bandwidth": [8000, 0] }), "runtimeConfig.bandwidth"),
        (json!({ "dns": [["10.0.0.1"]] }), "runtimeConfig.dns"),
        (
            json!({ "portMappings": { "hostPort": 80 } }),
            "runtimeConfig.portMappings",
        ),
    ] {
        let error = config(json!({ "runtimeConfig": runtime })).unwrap_err();
        assert_eq!(error.code, error::DECODE);
        assert!(
            error.details.starts_with(&format!("{field}: ")),
            "{error:?}"
        );
    }
}

#[test]
fn del_needs_no_more_than_whose_it_is() {
    let bad = json!({ "cniVersion": "1.0.0", "name": "n", "subnet": 7, "runtimeConfig": [], "ipam": "x" });
    let error = Config::parse(bad.clone()).unwrap_err();
    assert!(error.details.contains("subnet"), "{error:?}");
    assert_eq!(Config::identity(bad).unwrap().owner(), "cni:n");
    let bad = json!({ "runtimeConfig": { "portMappings": [{ "HostPort": "x" }] } });
    let error = config(bad).unwrap_err();
    assert!(
        error.details.contains("portMappings[0].hostPort"),
        "{error:?}"
    );
}

#[test]
fn what_can_not_be_done_has_its_code() {
    for (extra, code) in [
        (json!({ "cniVersion": "0.2.0" }), error::VERSION),
        (json!({ "cniVersion": 5 }), error::VERSION),
        (
            json!({ "ipam": { "type": "host-local" } }),
            error::UNSUPPORTED,
        ),
        (json!({ "name": "" }), error::CONFIG),
        (json!({ "ipam": "host-local" }), error::UNSUPPORTED),
        (json!({ "subnet": "x" }), error::DECODE),
        (json!({ "runtimeConfig": "x" }), error::DECODE),
    ] {
        assert_eq!(config(extra.clone()).unwrap_err().code, code, "{extra}");
    }
    let unnamed = config(json!({ "network": "a b" })).unwrap();
    assert_eq!(unnamed.network().unwrap_err().code, error::CONFIG);
    assert!(
        config(json!({ "ipam": {}, "instance": "../x" }))
            .unwrap()
            .instance()
            .is_err()
    );
}

#[test]
fn conventional_fields_apply_unless_the_runtime_gives_others() {
    let config = config(json!({
        "dns": { "nameservers": ["192.0.2.53"], "search": ["configured"] },
        "args": { "cni": { "ips": ["10.0.0.9"] } },
        "runtimeConfig": { "dns": { "searches": ["given"] } },
    }))
    .unwrap();
    assert_eq!(config.runtime_config.ips, ["10.0.0.9"]);
    assert_eq!(config.runtime_config.dns.servers, ["192.0.2.53"]);
    assert_eq!(config.runtime_config.dns.searches, ["given"]);
    assert!(config.ignored.is_empty());
}

#[test]
fn fields_without_effect_are_named() {
    for (extra, count) in [
        (
            json!({ "ipMasq": true, "cni.dev/valid-attachments": [] }),
            0,
        ),
        (json!({ "ipMasq": false }), 1),
        (
            json!({ "vlan": 7, "runtimeConfig": { "deviceID": "0" } }),
            2,
        ),
    ] {
        assert_eq!(
            config(extra.clone()).unwrap().ignored.len(),
            count,
            "{extra}"
        );
    }
}
