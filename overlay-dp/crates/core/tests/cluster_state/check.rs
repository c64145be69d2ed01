//! Which endpoints a host may have.

use std::collections::BTreeSet;

use overlay_core::cluster_state::{LeaseRequest, MAX_ALIASES, RecordFault};
use overlay_core::model::{Endpoint, MacAddr, Stack, Vni};

use crate::{Rig, id, ip, mac, spec};

fn endpoint(vni: Vni, mac: MacAddr, ips: &[&str]) -> Endpoint {
    Endpoint {
        name: "web".into(),
        vni,
        mac,
        ips: ips.iter().map(|text| ip(text)).collect(),
        aliases: vec!["www".into()],
        service: Some("web".into()),
        router: false,
        unready: false,
        network_id: None,
        swarm_vip: None,
        assigned: None,
        task_spec: None,
        stack: Stack::None,
    }
}

#[test]
fn an_endpoint_has_what_is_granted_to_its_host() {
    let mut rig = Rig::new(2);
    let net = spec("a", &["10.0.0.0/24", "fd00::/64"]);
    let vni = rig.create(net).unwrap().vni;
    rig.ask(1, vni, LeaseRequest::Addresses(4)).unwrap();
    rig.ask_mac(1, vni, "06:00:00:00:00:01").unwrap();
    rig.ask_mac(2, vni, "06:00:00:00:00:02").unwrap();
    let own = mac("02:42:0a:00:00:02");
    let claimed = mac("06:00:00:00:00:01");
    let local = own.link_local().to_string();
    let check = |host, endpoint: &Endpoint| rig.state().check(id(host), endpoint);

    let all = ["10.0.0.2", "fd00::2", &local];
    assert_eq!(check(1, &endpoint(vni, own, &all)), Ok(()));
    assert_eq!(check(1, &endpoint(vni, own, &["fd00::2"])), Ok(()));
    assert_eq!(check(1, &endpoint(vni, claimed, &["10.0.0.2"])), Ok(()));

    use RecordFault as F;
    let faults = [
        (own, vec![], F::Addresses),
        (own, vec![local.as_str()], F::Addresses),
        (own, vec!["10.0.0.2", "10.0.0.2"], F::Addresses),
        (own, vec!["10.0.0.2", "fd00::3"], F::Offsets),
        (own, vec!["10.0.1.2"], F::Address(ip("10.0.1.2"))),
        (
            own,
            vec!["10.0.0.2", "fe80::1"],
            F::LinkLocal(ip("fe80::1")),
        ),
        (
            mac("02:42:0a:00:00:03"),
            vec!["10.0.0.2"],
            F::Mac(mac("02:42:0a:00:00:03")),
        ),
        (
            mac("02:42:0a:00:00:01"),
            vec!["10.0.0.2"],
            F::Mac(mac("02:42:0a:00:00:01")),
        ),
        (
            mac("06:00:00:00:00:02"),
            vec!["10.0.0.2"],
            F::Mac(mac("06:00:00:00:00:02")),
        ),
    ];
    for (mac, ips, fault) in faults {
        assert_eq!(
            check(1, &endpoint(vni, mac, &ips)),
            Err(fault),
            "{mac} {ips:?}"
        );
    }
    for foreign in ["10.0.0.6", "10.0.0.1", "fd00::1"] {
        let fault = F::NotGranted {
            ip: ip(foreign),
            host: id(1),
        };
        assert_eq!(check(1, &endpoint(vni, own, &[foreign])), Err(fault));
    }
    let foreign = check(2, &endpoint(vni, own, &all)).unwrap_err();
    assert!(matches!(&foreign, F::NotGranted { .. }));
    assert_eq!(check(7, &endpoint(vni, own, &all)), Err(F::NoHost(id(7))));
    let nowhere = endpoint(crate::vni(9), own, &all);
    assert_eq!(check(1, &nowhere), Err(F::NoVni(crate::vni(9))));
}

#[test]
fn the_alternative_macs_of_an_address_go_with_its_lease() {
    let mut rig = Rig::new(2);
    let network = rig.create(spec("a", &["10.0.0.0/24"])).unwrap();
    let vni = network.vni;
    for host in [1, 2] {
        rig.ask(host, vni, LeaseRequest::Addresses(1)).unwrap();
    }
    let all = BTreeSet::from_iter((0..8192).map(|serial| network.alternative_mac(2, serial)));
    assert!(all.len() == 8192 && !all.contains(&network.mac_at(2)));
    for mac in all {
        assert!(mac.is_unicast());
        let own = endpoint(vni, mac, &["10.0.0.2"]);
        assert_eq!(rig.state().check(id(1), &own), Ok(()));
    }
    let taken = network.alternative_mac(2, 7);
    rig.ask_mac(2, vni, &taken.to_string()).unwrap();
    let other = endpoint(vni, taken, &["10.0.0.3"]);
    assert_eq!(
        rig.state().check(id(2), &other),
        Err(RecordFault::Mac(taken))
    );
}

#[test]
fn names_are_names() {
    let mut rig = Rig::new(1);
    let vni = rig.network("10.0.0.0/24");
    rig.ask(1, vni, LeaseRequest::Addresses(1)).unwrap();
    let good = endpoint(vni, mac("02:42:0a:00:00:02"), &["10.0.0.2"]);
    let check = |endpoint: &Endpoint| rig.state().check(id(1), endpoint);
    assert_eq!(check(&good), Ok(()));
    let bad = || "a b".to_owned();
    let all = [
        Endpoint {
            name: bad(),
            ..good.clone()
        },
        Endpoint {
            aliases: vec![bad()],
            ..good.clone()
        },
        Endpoint {
            stack: Stack::Named(bad()),
            ..good.clone()
        },
        Endpoint {
            service: Some(bad()),
            ..good.clone()
        },
    ];
    for endpoint in all {
        let fault = check(&endpoint).unwrap_err();
        assert!(matches!(&fault, RecordFault::Name(_)));
    }
    let many = Endpoint {
        aliases: vec!["a".into(); MAX_ALIASES + 1],
        ..good
    };
    assert_eq!(check(&many), Err(RecordFault::Aliases));
}

#[test]
fn an_ipv6_network() {
    let mut rig = Rig::new(1);
    let only6 = rig.network("fd00:0:0:1::/64");
    rig.ask_ip(1, only6, "fd00:0:0:1::1:2").unwrap();
    let mac = mac("02:42:00:01:00:02");
    let good = endpoint(only6, mac, &["fd00:0:0:1::1:2"]);
    assert_eq!(rig.state().check(id(1), &good), Ok(()));
}

#[test]
fn an_endpoint_belongs_to_its_network_and_not_to_the_vni() {
    let named = |name| {
        let mut rig = Rig::new(1);
        let network = rig.create(spec(name, &["10.0.0.0/24"])).unwrap();
        rig.ask(1, network.vni, LeaseRequest::Addresses(1)).unwrap();
        (rig, network)
    };
    let ((own, network), (other, _)) = (named("a"), named("b"));
    let endpoint = Endpoint {
        network_id: Some(network.id()),
        ..endpoint(network.vni, network.mac_at(2), &["10.0.0.2"])
    };
    assert_eq!(own.state().check(id(1), &endpoint), Ok(()));
    let fault = RecordFault::OtherNetwork(network.vni);
    assert_eq!(other.state().check(id(1), &endpoint), Err(fault));
}
