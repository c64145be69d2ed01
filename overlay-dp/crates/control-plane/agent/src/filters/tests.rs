//! The rendered rules decide as the programs do.

use std::net::IpAddr;
use std::sync::Arc;

use overlay_common::conntrack::Scratch;
use overlay_common::policy::{Query, Subject, matching_actions};
use overlay_common::wire::{PROTO_SCTP, PROTO_TCP, PROTO_UDP, ip16};
use overlay_core::rules::{self, Effect, Peer};
use overlay_netfilter::firewall::{Connection, Endpoint, Firewall, Interface, Nat, Route, Stage};
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;

use super::sandbox::{Mesh, SandboxFilter};
use super::*;
use crate::local::{Bridge, BridgeIps};

const RANGES: [&str; 7] = [
    "0.0.0.0/0",
    "10.0.0.0/8",
    "10.1.0.0/31",
    "10.1.0.1",
    "::/0",
    "fd00::/64",
    "fd00::1",
];
const PEERS: [&str; 7] = [
    "192.0.2.1",
    "10.0.0.1",
    "10.1.0.0",
    "10.1.0.1",
    "fd00::1",
    "fd00::2",
    "fd01::1",
];
const PORTS: [u16; 6] = [1, 79, 80, 81, 40_000, 65_535];

fn rule() -> impl Strategy<Value = rules::Rule> {
    use Effect::{Allow, AuditAllow, AuditDeny, AuditIsolate, Deny};
    let range = || select(&RANGES[..]).prop_map(|text| text.parse::<IpNetwork>().unwrap());
    let addresses = (range(), prop::collection::vec(range(), 0..2));
    let addresses = addresses.prop_map(|(range, except)| Peer::Addresses { range, except });
    let named = select(vec![Peer::Any, Peer::Outside, Peer::Service(7)]);
    let peers = prop::collection::vec(prop_oneof![named, addresses], 1..3);
    let ports = (
        select(vec![ICMP, PROTO_TCP, PROTO_UDP]),
        select(&PORTS[..]),
        select(&PORTS[..]),
    );
    let ports = ports.prop_map(|(protocol, one, other)| {
        let (first, last) = (one.min(other), one.max(other));
        let range = if protocol == ICMP {
            PortRange::ALL
        } else {
            PortRange { first, last }
        };
        vec![Ports { protocol, range }]
    });
    let action = select(vec![
        Allow,
        Allow,
        Allow,
        Deny,
        AuditIsolate,
        AuditAllow,
        AuditDeny,
    ]);
    (peers, prop::option::of(ports), action).prop_map(|(peers, ports, action)| rules::Rule {
        ports,
        action,
        ..rules::Rule::allow(peers)
    })
}

/// A TCP connection on the interface `eth`.
fn connection(source: &str, destination: &str) -> Connection {
    let interface = Some(Interface {
        name: "eth".to_owned(),
        index: 2,
    });
    let [client, server] =
        [source, destination].map(|ip| Endpoint::at(ip.parse::<IpAddr>().unwrap()));
    Connection {
        protocol: PROTO_TCP,
        input: interface.clone(),
        route: Route::Forward(interface),
        client,
        server: server.with_port(80),
        nat: Nat::None,
    }
}

/// The chain that drops a connection's first packet.
fn dropped_in(table: &Table, chain: &str, connection: &Connection) -> Option<String> {
    dropping_chain(&mut Firewall::of_chain(table, chain).unwrap(), connection)
}

fn dropping_chain(firewall: &mut Firewall, connection: &Connection) -> Option<String> {
    let all = firewall.predict(connection).unwrap();
    let prediction = all
        .first()
        .filter(|prediction| prediction.stage == Stage::First)?;
    assert!(prediction.is_certain);
    Some(prediction.dropped_in().to_owned())
}

/// The same rules for both directions, on the network 10.9.0.0/24.
fn filter(allowed: &[&str], denied: &[&str]) -> Filter {
    let rule = |ranges: &[&str], action| {
        let peers = ranges
            .iter()
            .map(|text| text.parse::<IpNetwork>().unwrap().into());
        rules::Rule {
            action,
            ..rules::Rule::allow(peers.collect())
        }
    };
    let all = vec![rule(allowed, Effect::Allow), rule(denied, Effect::Deny)];
    let set = Arc::new(RuleSet::compile(rules::digest(&all), all, Vec::new()));
    Filter {
        sets: RuleSets::new(|_| Some(Arc::clone(&set))),
        subnets: vec!["10.9.0.0/24".parse().unwrap()],
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn nftables_and_the_programs_give_the_same_verdicts(
        rules in prop::collection::vec(rule(), 0..8),
        direction in select(&Direction::ALL[..]),
        packets in prop::collection::vec(
            (select(&PEERS[..]), select(vec![ICMP, PROTO_TCP, PROTO_UDP, PROTO_SCTP]), select(&PORTS[..])),
            12,
        ),
    ) {
        let (set, mut table) = (RuleSet::compile(1, rules, Vec::new()), Table::default());
        verdicts::add_to(&mut table, false);
        Renderer { direction, records: true, ..Renderer::default() }.add(&mut table, "set", &set);
        // A drop shows that a packet has reached a chain of audit mode.
        let record = audit::add_to(&mut table, direction.into());
        let mut probes = [DENIED, AUDITED, &record].map(|chain| {
            let mut table = table.clone();
            add(&mut table, chain, None, [Rule::new().discard()]);
            (chain, Firewall::of_chain(&table, "set").unwrap())
        });
        for (peer, protocol, port) in packets {
            let ip: IpAddr = peer.parse().unwrap();
            let query = Query {
                ip: ip16(ip),
                family: if ip.is_ipv4() { Subject::IPV4 } else { Subject::IPV6 },
                group: Subject::OUTSIDE,
                port,
                protocol,
                ..Query::default()
            };
            let mut scratch = Scratch::default();
            scratch.policy.query = query;
            let (actions, passes) = (matching_actions(&set, &mut scratch, 1), set.admits(&query));

            let mut connection = Connection { protocol, ..connection(peer, peer) };
            if protocol == ICMP && ip.is_ipv6() {
                connection.protocol = PROTO_ICMPV6;
            }
            match direction {
                Direction::Ingress => connection.server = Endpoint::any(Family::of(ip)),
                Direction::Egress => connection.client = Endpoint::any(Family::of(ip)),
            }
            connection.server.ports = port..=port;
            let reached = probes.each_mut().map(|(chain, firewall)| {
                dropping_chain(firewall, &connection).as_deref() == Some(*chain)
            });
            let expected = [!passes, passes && would_drop(actions), passes && needs_allow_rule(actions)];
            prop_assert_eq!(reached, expected, "{:?}", connection);
            prop_assert!(passes || set.is_enforced());
        }
    }
}

#[test]
fn rules_in_audit_mode_are_not_enforced() {
    let is_enforced = |effects: &[Effect]| {
        let rule = |(action, service): (&Effect, u32)| rules::Rule {
            action: *action,
            ..rules::Rule::allow(vec![Peer::Service(service)])
        };
        let others = rules::Rule::allow(vec![Peer::Any]);
        let all = effects.iter().zip(1..).map(rule).chain([others]);
        RuleSet::compile(1, all.collect(), Vec::new()).is_enforced()
    };
    assert!(!is_enforced(&[
        Effect::AuditAllow,
        Effect::AuditDeny,
        Effect::AuditIsolate
    ]));
    assert!(is_enforced(&[Effect::AuditAllow, Effect::Deny]));
}

#[test]
fn a_joining_container_is_filtered_whichever_address_it_gets() {
    let filter = filter(&["192.0.2.1", "10.9.0.7"], &[]);
    let exempted = vec![IpAddr::from([172, 18, 0, 2])];
    let interface = Bridge {
        ifname: "eth".to_owned(),
        ips: BridgeIps::NoneOf(exempted.clone()),
    };
    let (mut host, mut inside) = (Table::default(), Table::default());
    verdicts::add_to(&mut host, false);
    let bridged = bridge::BridgeFilter {
        bridge: interface,
        filter: filter.clone(),
        netns: None,
    };
    bridge::add_to(&mut host, &[(1, bridged)].into());
    SandboxFilter {
        filter,
        mesh_ip: None,
        exempted,
        ..SandboxFilter::default()
    }
    .add_to(&mut inside, None, &[]);
    for (own, table, [sent, received]) in [
        ("172.18.0.3", &host, ["sent-to-bridge", "bridged"]),
        ("172.18.0.2", &inside, ["sent", "received"]),
    ] {
        // An outside peer doesn't pass for the container that has the same address.
        for (peer, passes) in [
            ("192.0.2.1", true),
            ("192.0.2.2", false),
            ("10.9.0.7", false),
        ] {
            assert_eq!(
                dropped_in(table, sent, &connection(own, peer)).is_none(),
                passes
            );
            assert_eq!(
                dropped_in(table, received, &connection(peer, own)).is_none(),
                passes
            );
        }
    }
    let of_another = connection("172.18.0.2", "192.0.2.2");
    assert_eq!(dropped_in(&host, "sent-to-bridge", &of_another), None);
}

#[test]
fn dockers_mesh_admits_nobody_by_an_address() {
    let own: IpNetwork = "10.255.0.5/24".parse().unwrap();
    for mesh in [Mesh::Expected(own), Mesh::Named("eth")] {
        let admits = |filter| {
            let mut table = Table::default();
            SandboxFilter {
                filter,
                mesh_ip: Some(own.ip()),
                filters_mesh_clients: true,
                exempted: Vec::new(),
                ..SandboxFilter::default()
            }
            .add_to(&mut table, Some(mesh), &[]);
            dropped_in(&table, "received", &connection("10.255.0.2", "10.255.0.5")).is_none()
        };
        assert!(admits(filter(&["0.0.0.0/0"], &["10.9.0.7"])));
        assert!(!admits(filter(&["10.255.0.0/24"], &[])));
        assert!(!admits(filter(&["0.0.0.0/0"], &["192.0.2.7"])));
    }
}
