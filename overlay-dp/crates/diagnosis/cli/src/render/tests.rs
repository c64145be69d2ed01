//! The tables show what the JSON contains.

use std::time::{SystemTime, UNIX_EPOCH};

use overlay_api::admin::{HostDetail, HostInfo};
use overlay_core::model::{HostId, MacAddr, Vni};

use super::*;

fn network(internal: bool) -> NetworkInfo {
    NetworkInfo {
        warnings: Vec::new(),
        ingress: None,
        search: Vec::new(),
        name: "backend".to_owned(),
        vni: Vni::new(4096).expect("a VNI"),
        subnet: "10.0.0.0/24".parse().expect("a subnet"),
        gateway: [10, 0, 0, 1].into(),
        ipv6: None,
        internal,
        encrypted: false,
        switching: false,
        multicast: Multicast::Snoop,
        multicast_by_size: true,
        labels: Default::default(),
        hosts: 1,
        endpoints: Some(1),
        attached: true,
    }
}

fn container(ips: &[&str]) -> ContainerInfo {
    let ips: Vec<IpAddr> = ips.iter().map(|ip| ip.parse().expect("an IP")).collect();
    ContainerInfo {
        name: "web".to_owned(),
        network: "backend".to_owned(),
        vni: Vni::new(4096).expect("a VNI"),
        ip: ips.first().copied(),
        ips,
        aliases: Vec::new(),
        service: None,
        mac: MacAddr([2, 0x42, 10, 0, 0, 2]),
        ready: true,
        refuses: Vec::new(),
        host: HostId(1),
        host_name: "host1".to_owned(),
        local: None,
        warning: None,
    }
}

#[test]
fn hosts_say_when_their_certificates_end() {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let now = now.expect("after 1970").as_secs();
    let shown = |this, certificate_end| {
        let detail = HostDetail {
            host: HostInfo {
                id: HostId(1),
                name: "host1".to_owned(),
                manager: true,
                leader: true,
                state: "alive".to_owned(),
                vtep: [172, 31, 1, 5].into(),
                rtt_us: None,
                this,
                version: Some("0.2.0".to_owned()),
                outdated: false,
                problems: Vec::new(),
            },
            data_port: 4789,
            esp_port: 4500,
            control_port: 2377,
            gossip_port: 7946,
            certificate_end,
            addresses: Vec::new(),
            containers: Vec::new(),
        };
        let text = admin::host_details(&[detail]);
        let line = text
            .lines()
            .find_map(|l| l.trim().strip_prefix("certificate"));
        line.expect("a line").trim().to_owned()
    };
    let hours = |hours: u64| Some(now + hours * 3600);
    let left = shown(true, hours(245));
    assert!(left.starts_with("expires in 10 days, on 2"), "{left}");
    assert!(!left.contains("connection"), "{left}");
    let left = shown(false, hours(245));
    assert!(
        left.ends_with(", as of its last connection to this host"),
        "{left}"
    );
    let past = shown(true, Some(now - 50 * 3600));
    assert!(past.starts_with("expired 2 days ago"), "{past}");
    assert!(shown(false, None).starts_with("unknown"));
    // Any value must be accepted.
    shown(false, Some(u64::MAX));
}

/// Pairs a table's headings with the words of its first row.
fn row(table: &str) -> Vec<(&str, &str)> {
    let mut lines = table.lines().map(str::split_whitespace);
    let (head, row) = (lines.next().expect("a head"), lines.next().expect("a row"));
    head.zip(row).collect()
}

#[test]
fn hosts_that_hold_others_back_are_named() {
    let host = |name: &str, version: Option<&str>, outdated| HostInfo {
        id: HostId(1),
        name: name.to_owned(),
        manager: true,
        leader: false,
        state: "alive".to_owned(),
        vtep: [172, 31, 1, 5].into(),
        rtt_us: None,
        this: false,
        version: version.map(str::to_owned),
        outdated,
        problems: Vec::new(),
    };
    let new = host("host1", Some("0.2.0"), false);
    let table = admin::hosts(std::slice::from_ref(&new));
    assert!(table.ends_with("0.2.0"), "{table}");
    let old = host("host2", Some("0.1.0"), true);
    let table = admin::hosts(&[new, old, host("host3", None, false)]);
    assert!(table.ends_with("upgraded: host2."), "{table}");
}

#[test]
fn networks_say_whether_they_are_internal() {
    for (internal, word) in [(true, "yes"), (false, "no")] {
        let network = network(internal);
        let table = networks(std::slice::from_ref(&network));
        assert_eq!(table.contains("internal"), internal, "{table}");
        let detail = NetworkDetail {
            network,
            containers: Vec::new(),
        };
        let text = network_details(&[detail]);
        let line = text.lines().find_map(|l| l.trim().strip_prefix("internal"));
        assert!(line.is_some_and(|l| l.trim().starts_with(word)), "{text}");
    }
}

#[test]
fn networks_show_their_labels() {
    let shown = |labels: &[(&str, &str)]| {
        let labels = labels.iter().map(|(n, v)| (n.to_string(), v.to_string()));
        let network = NetworkInfo {
            labels: labels.collect(),
            ..network(false)
        };
        let containers = Vec::new();
        network_details(&[NetworkDetail {
            network,
            containers,
        }])
    };
    assert!(!shown(&[]).contains("labels"));
    let text = shown(&[("team", "red"), ("test", "")]);
    assert!(text.contains("labels    team=red,test\n"), "{text}");
}

#[test]
fn containers_have_the_addresses_of_both_families() {
    for (ips, shown) in [
        (&["10.0.0.2", "fd00::2"][..], "10.0.0.2,fd00::2"),
        (&["10.0.0.2"], "10.0.0.2"),
        (&[], "-"),
    ] {
        let container = container(ips);
        let table = containers(std::slice::from_ref(&container));
        assert!(row(&table).contains(&("IP", shown)), "{table}");
        let added = container_added(&container);
        assert!(added.starts_with(&format!("web: {shown} on ")), "{added}");
    }
}

#[test]
fn lists_fit_into_100_columns() {
    let network = NetworkInfo {
        name: "warehouse-prod".to_owned(),
        subnet: "10.254.0.0/16".parse().expect("a subnet"),
        ipv6: Some(overlay_core::model::Subnet {
            subnet: "fd3c:71a2:9b04:17::/64".parse().expect("a subnet"),
            gateway: "fd3c:71a2:9b04:17::1".parse().expect("an IP"),
        }),
        encrypted: true,
        ..network(false)
    };
    let container = ContainerInfo {
        name: "shop-frontend-1".to_owned(),
        host_name: "node-17".to_owned(),
        aliases: vec!["frontend".to_owned()],
        ..container(&["10.254.200.201", "fd3c:71a2:9b04:17::c8c9"])
    };
    for table in [networks(&[network]), containers(&[container])] {
        assert!(table.lines().all(|line| line.len() <= 100), "{table}");
    }
}
