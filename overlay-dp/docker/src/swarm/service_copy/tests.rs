//! Copies of services, as Docker's API lists them.

use overlay_core::cluster_state::{Command, NetworkSpec, Secrets, StateMachine};
use overlay_core::model::{Host, HostId, INGRESS_LABEL, SWARM_LABEL};
use serde_json::{Value, json};

use super::*;

/// Each network has its name as Docker's id. `old` is from release 0.3.0.
fn managers() -> StateMachine {
    let host = Host {
        id: HostId(1),
        name: "host1".to_owned(),
        vtep: [192, 0, 2, 1].into(),
        data_port: 4789,
        esp_port: 4500,
        control_port: 2377,
        gossip_port: 7946,
        manager: true,
    };
    let mut managers = StateMachine::new(host, Secrets::default(), [0xfd; 6], 1);
    for (index, name) in (1..).zip(["front", "back", "internal", "docker", "old"]) {
        let mut spec = NetworkSpec {
            name: name.to_owned(),
            internal: name == "internal",
            labels: [(SWARM_LABEL.to_owned(), format!("swarm/{name}"))].into(),
            ..NetworkSpec::default()
        };
        let ingress = if name == "docker" { name } else { "overlay-dp" };
        spec.labels
            .extend((name != "old").then(|| (INGRESS_LABEL.to_owned(), ingress.to_owned())));
        let avoid = Vec::new();
        managers
            .apply(index, &Command::NetworkCreate { spec, avoid })
            .unwrap();
    }
    managers
}

/// `ports` are words such as `8080:80:tcp:ingress`.
fn web(networks: &str, ports: &str, labels: Value) -> SwarmService {
    let networks = networks.split_whitespace().map(|it| json!({"Target": it}));
    let ports = ports.split_whitespace().map(|it| {
        let words: Vec<&str> = it.split(':').chain(["tcp"]).collect();
        json!({
            "PublishedPort": words[0].parse::<u16>().unwrap(),
            "TargetPort": words[1].parse::<u16>().unwrap(),
            "Protocol": words[2],
            "PublishMode": if it.ends_with("host") { "host" } else { "ingress" },
        })
    });
    let vips = json!([
        {"NetworkID": "ingress", "Addr": "10.255.0.4/16"},
        {"NetworkID": "front", "Addr": "10.0.0.2/24"},
    ]);
    let service = json!({
        "Spec": {"Name": "web", "Labels": labels, "TaskTemplate": {"Networks": Vec::from_iter(networks)}},
        "Endpoint": {"Ports": Vec::from_iter(ports), "VirtualIPs": vips},
    });
    serde_json::from_value(service).unwrap()
}

#[test]
fn ports_are_published_through_the_best_network_and_stay_there() {
    let mut managers = managers();
    let chosen = |managers: &StateMachine, networks| {
        let service = derive(managers.state(), &web(networks, "80:80", Value::Null)).service?;
        Some((managers.state().network(service.vni)?.name.clone(), service))
    };
    for (networks, expected) in [
        ("foreign old", None),
        ("old docker internal back front", Some("back")),
        ("internal docker", Some("docker")),
        ("internal", Some("internal")),
    ] {
        let found = chosen(&managers, networks);
        assert_eq!(found.as_ref().map(|(name, _)| name.as_str()), expected);
        assert!(found.is_none_or(|(name, it)| it.publish.is_empty() == (name == "internal")));
    }
    let (_, service) = chosen(&managers, "front").unwrap();
    assert!(
        service
            .swarm_vips()
            .eq([(service.vni, [10, 0, 0, 2].into())])
    );
    let set = Command::SwarmServiceSet(service, Default::default());
    managers.apply(9, &set).unwrap();
    assert_eq!(chosen(&managers, "back front").unwrap().0, "front");
}

#[test]
fn ranges_end_where_their_ports_differ() {
    let ports = "101:201 100:200 102:202 103:203 104:300 100:200:udp 90:90:tcp:host 91:91:sctp";
    let labels = json!({"overlay-dp.bind.103": "127.0.0.1, 0.0.0.0", "overlay-dp.sticky": "True"});
    let copy = derive(managers().state(), &web("front", ports, labels));
    let service = copy.service.unwrap();
    let ports = service.publish.iter().map(ToString::to_string);
    assert!(ports.eq([
        "100-102:200-202/tcp",
        "103:203/tcp",
        "104:300/tcp",
        "100:200/udp"
    ]));
    let bind = ["127.0.0.1/32", "0.0.0.0/0"].map(|it| it.parse().unwrap());
    assert_eq!(service.swarm.unwrap().bind, [(103, bind.into())].into());
    assert!(service.balancing.sticky && !service.balancing.prefer_local);
    assert!(matches!(&copy.problems[..], [it] if it.text.contains("91/sctp") && !it.is_fault));
}

#[test]
fn a_label_without_effect_is_a_fault() {
    let managers = managers();
    for (network, key, value, words, is_closed) in [
        ("front", "overlay-dp.bind", "10.1", "stays closed", true),
        ("front", "overlay-dp.bind", "", "stays closed", true),
        (
            "front",
            "overlay-dp.bind.80",
            "::1/129",
            "stays closed",
            true,
        ),
        ("front", "overlay-dp.bind.81", "::", "no such port", false),
        ("front", "overlay-dp.binds", "::", "unknown", false),
        (
            "front",
            "overlay-dp.sticky",
            "ture\n",
            "ture\\n: use true or false",
            false,
        ),
        (
            "docker",
            "overlay-dp.bind",
            "::",
            "--ingress overlay-dp docker",
            false,
        ),
        (
            "old",
            "overlay-dp.sticky",
            "true",
            "--ingress overlay-dp old",
            false,
        ),
        (
            "foreign",
            "overlay-dp.sticky",
            "true",
            "overlay-dp:swarm",
            false,
        ),
    ] {
        let labels = json!({key: value, "traefik.enable": "true"});
        let ServiceCopy { service, problems } =
            derive(managers.state(), &web(network, "80:80", labels));
        assert!(
            matches!(&problems[..], [it] if it.is_fault && it.text.contains(words)),
            "{problems:?}"
        );
        let bind = service.and_then(|it| it.swarm?.bind.remove(&80));
        assert_eq!(bind == Some(Vec::new()), is_closed, "{key}={value}");
    }
    let mut misplaced = web("front", "80:80", Value::Null);
    misplaced.spec.task_template.container_spec.labels =
        Some([(STICKY.to_owned(), String::new())].into());
    assert!(
        derive(managers.state(), &misplaced).problems[0]
            .text
            .contains("deploy.labels")
    );
}
