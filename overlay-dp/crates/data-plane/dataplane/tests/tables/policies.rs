//! Which filters ports have, and when.

use std::sync::Arc;

use overlay_common::layout::FdbKey;
use overlay_common::policy::{Direction, filter, query};
use overlay_common::verdict::testing::{Memory, Slice};
use overlay_core::policy::{
    DefaultAction, Policy, PolicyAction, PolicyProtocol, PolicyRule, RateLimit, Selector, identity,
};
use overlay_core::rules::{Peer, Rule, RuleSet, RuleSets};
use overlay_dataplane::tables::{MapContents, MapUpdate, NetPolicies, PortOptions};
use proptest::prelude::*;

use super::maps::drain;
use super::*;

fn task(last: u8, service: Option<&str>) -> Endpoint {
    Endpoint {
        service: service.map(str::to_owned),
        ..endpoint(&format!("c{last}"), 1, last)
    }
}

pub fn policy(name: &str, to: &str, from: &str, action: PolicyAction) -> Policy {
    Policy {
        name: name.to_owned(),
        vni: vni(1),
        rule: PolicyRule {
            direction: Default::default(),
            audit: false,
            to: to.parse().unwrap(),
            from: from.parse().unwrap(),
            protocol: None,
            ports: None,
            action,
        },
    }
}

fn set(tables: &mut Tables, policies: &[Policy], deny: bool) {
    let policies = policies.to_vec();
    let default = if deny {
        DefaultAction::Deny
    } else {
        DefaultAction::Allow
    };
    tables.policies_set(vni(1), NetPolicies { policies, default });
}

#[test]
fn a_policy_is_about_whom_it_names() {
    let (mut tables, mut maps) = (tables(), MapContents::default());
    tables.network_add(network(1));
    tables.port_up(7, &task(2, Some("web"))).unwrap();
    tables.port_up(8, &task(3, None)).unwrap();
    drain(&mut tables, &mut maps);
    assert!(maps.filters.is_empty());
    assert_eq!(
        maps.fdb[&FdbKey::new(1, mac(2).0)].identity(),
        identity("web")
    );
    assert_eq!(maps.fdb[&FdbKey::new(1, mac(3).0)].identity(), 0);

    let web = policy("web", "service:web", "service:api", PolicyAction::Allow);
    set(&mut tables, std::slice::from_ref(&web), false);
    drain(&mut tables, &mut maps);
    assert_eq!(maps.filters.keys().copied().collect::<Vec<_>>(), [7]);

    // An address stands for whoever has it.
    let other = policy("other", "10.0.0.3", "any", PolicyAction::Deny);
    set(&mut tables, &[other.clone(), web.clone()], false);
    drain(&mut tables, &mut maps);
    let alone = maps.filters[&8];

    // An endpoint that joins the service is policed from then on, without an interruption. One that
    // leaves it no longer is.
    tables.port_up(8, &task(3, Some("web"))).unwrap();
    let updates = drain(&mut tables, &mut maps);
    assert_ne!(maps.filters[&8], alone);
    assert!(!updates.iter().any(|u| matches!(u, MapUpdate::DelPort(_))));
    set(&mut tables, std::slice::from_ref(&web), false);
    tables.port_up(8, &task(3, None)).unwrap();
    drain(&mut tables, &mut maps);
    assert!(!maps.filters.contains_key(&8) && !maps.ports[&8].is_policed());

    // If the network denies by default, this applies to all ports except the host's own.
    set(&mut tables, &[], true);
    let router = Endpoint {
        router: true,
        ..task(9, None)
    };
    tables.port_up(9, &router).unwrap();
    drain(&mut tables, &mut maps);
    assert_eq!(maps.filters.len(), 2);
    assert_eq!(maps.filters[&8], maps.filters[&7], "they share a rule set");
    set(&mut tables, &[], false);
    drain(&mut tables, &mut maps);
    assert!(maps.filters.is_empty() && maps.rules.is_empty());
}

#[test]
fn policies_are_there_before_a_port_carries_anything() {
    let (mut tables, mut maps) = (tables(), MapContents::default());
    set(
        &mut tables,
        &[policy("p", "any", "any", PolicyAction::Deny)],
        false,
    );
    tables.network_add(network(1));
    tables.port_up(7, &task(2, None)).unwrap();
    // After each update, `drain` checks that no policed port lacks its policy entry.
    drain(&mut tables, &mut maps);
    assert!(maps.ports[&7].is_policed());
    tables.port_up(8, &task(3, None)).unwrap();
    drain(&mut tables, &mut maps);
    tables.port_down(7);
    tables.port_down(8);
    drain(&mut tables, &mut maps);
    assert_eq!(maps, MapContents::default());
}

#[test]
fn a_new_peer_of_many_pods_is_one_update() {
    let (mut tables, mut maps) = (tables(), MapContents::default());
    tables.network_add(network(1));
    let pods = |peers: u8| {
        let peers = (0..peers).map(|last| Peer::from(std::net::IpAddr::from([10, 9, 0, last])));
        let set = RuleSet::compile(1, vec![Rule::allow(peers.collect())], Vec::new());
        let rules = RuleSets {
            ingress: Some(Arc::new(set)),
            egress: None,
        };
        (10..20).map(|ifindex| (ifindex, rules.clone())).collect()
    };
    // The rules come before their ports.
    tables.port_rules_set(pods(100));
    for last in 10..20 {
        tables.port_up(last.into(), &task(last, None)).unwrap();
    }
    drain(&mut tables, &mut maps);
    assert!(maps.ports.values().all(|port| port.is_policed()));
    for peers in [101, 100] {
        tables.port_rules_set(pods(peers));
        assert_eq!(drain(&mut tables, &mut maps).len(), 1);
    }
    tables.port_rules_set([].into());
    drain(&mut tables, &mut maps);
    assert!(maps.filters.is_empty() && maps.rules.is_empty());
}

#[test]
fn any_policy_isolates_an_unidentified_port() {
    let (mut tables, mut maps) = (tables(), MapContents::default());
    tables.network_add(network(1));
    let options = PortOptions {
        is_unidentified: true,
        ..PortOptions::default()
    };
    tables.port_up_with(7, &task(2, None), options).unwrap();
    assert!(tables.filter_entry(7).is_none());
    set(
        &mut tables,
        &[policy("web", "service:web", "any", PolicyAction::Allow)],
        false,
    );
    drain(&mut tables, &mut maps);
    assert!(
        Direction::ALL
            .iter()
            .all(|it| maps.filters[&7].sets(*it).restrict())
    );
    let id = maps.filters[&7].ingress.network;
    let closed = RuleSet::compile(id, Vec::new(), Vec::new());
    assert_eq!(maps.rules, closed.entries().clone().into_iter().collect());
    tables.port_up(7, &task(2, None)).unwrap();
    assert!(tables.filter_entry(7).is_none());
}

#[test]
fn a_policy_applies_to_a_container_whose_name_is_taken() {
    let mut tables = tables();
    tables.network_add(network(1));
    set(
        &mut tables,
        &[policy("no", "container:job", "any", PolicyAction::Deny)],
        false,
    );
    for (name, is_filtered) in [("job", true), ("other", false)] {
        let options = PortOptions {
            container_name: Some(name.to_owned()),
            ..PortOptions::default()
        };
        tables.port_up_with(7, &task(2, None), options).unwrap();
        assert_eq!(tables.filter_entry(7).is_some(), is_filtered);
    }
}

#[test]
fn a_port_has_its_rate() {
    let (mut tables, mut maps) = (tables(), MapContents::default());
    tables.network_add(network(1));
    let options = PortOptions {
        limit: RateLimit::new(1_000_000, Some(500_000)),
        ..PortOptions::default()
    };
    tables.port_up_with(7, &task(2, None), options).unwrap();
    drain(&mut tables, &mut maps);
    let port = maps.ports[&7];
    assert_eq!((port.rate, port.burst_ns), (1_000_000, 500_000_000));
}

/// The senders: last byte of the address, service, and whether it is a host. Used by index.
const SENDERS: [(u8, Option<&str>, bool); 4] = [
    (2, Some("api"), false),
    (3, Some("db"), false),
    (4, None, false),
    (9, None, true),
];

/// Last byte of the address of the port's endpoint.
pub const RECEIVER: u8 = 20;

fn any_policy() -> impl Strategy<Value = PolicyRule> {
    let who = prop::sample::select(vec![
        "any",
        "service:api",
        "service:web",
        "container:c4",
        "container:c20",
        "10.0.0.2",
        "10.0.0.0/30",
        "10.0.0.20",
        "outside",
    ]);
    let protocol = prop::sample::select(vec![
        None,
        Some(PolicyProtocol::Tcp),
        Some(PolicyProtocol::Udp),
        Some(PolicyProtocol::Icmp),
    ]);
    let ports = prop::sample::select(vec![None, Some("80"), Some("79-81")]);
    (who.clone(), who, protocol, ports, any::<(bool, bool)>()).prop_filter_map(
        "it can't be",
        |(to, from, protocol, ports, (allow, audit))| {
            let rule = PolicyRule {
                direction: Default::default(),
                audit,
                to: to.parse().unwrap(),
                from: from.parse().unwrap(),
                protocol,
                ports: ports.map(|ports| ports.parse().unwrap()),
                action: if allow {
                    PolicyAction::Allow
                } else {
                    PolicyAction::Deny
                },
            };
            rule.check().ok().map(|()| rule)
        },
    )
}

/// The rules as described in `overlay-dp/docs/policy-reference.md`.
fn may(rules: &[PolicyRule], deny: bool, sender: usize, protocol: u8, port: u16) -> bool {
    let (last, service, outside) = SENDERS[sender];
    let is = |who: &Selector, last: u8, service: Option<&str>, outside: bool| match who {
        Selector::Any => true,
        Selector::Service(name) => service == Some(name),
        Selector::Container(name) => *name == format!("c{last}"),
        Selector::Addresses(net) => net.contains([10, 0, 0, last].into()),
        Selector::Outside => outside,
        Selector::Dns(_) | Selector::Stack(_) => false,
    };
    let about = |rule: &&PolicyRule| is(&rule.to, RECEIVER, Some("web"), false);
    let matches = |rule: &&PolicyRule| {
        let number = match rule.protocol {
            None => return is(&rule.from, last, service, outside),
            Some(PolicyProtocol::Tcp) => 6,
            Some(PolicyProtocol::Udp) => 17,
            Some(PolicyProtocol::Icmp) => 1,
        };
        let ports = rule.ports.as_ref().is_none_or(|p| p.contains(port));
        number == protocol && ports && is(&rule.from, last, service, outside)
    };
    let mine = || rules.iter().filter(about);
    let by = |action| mine().filter(matches).any(|rule| rule.action == action);
    let closed = deny || mine().any(|rule| rule.action == PolicyAction::Allow);
    !by(PolicyAction::Deny) && (by(PolicyAction::Allow) || !closed)
}

/// A packet that opens a connection.
pub fn packet_from(last: u8, protocol: u8, port: u16) -> Vec<u8> {
    let mut frame = [&mac(RECEIVER).0[..], &mac(last).0, &[8, 0, 0x45]].concat();
    frame.resize(60, 0);
    frame[23] = protocol;
    frame[26..30].copy_from_slice(&[10, 0, 0, last]);
    frame[30..34].copy_from_slice(&[10, 0, 0, RECEIVER]);
    frame[36..38].copy_from_slice(&port.to_be_bytes());
    match protocol {
        6 => frame[47] = 2,
        1 => frame[34] = 8,
        _ => {}
    }
    frame
}

fn memory(maps: &MapContents) -> Memory {
    Memory {
        fdb: maps.fdb.clone(),
        neighbours: maps.neighbours.clone(),
        filters: maps.filters.clone(),
        rules: maps.rules.clone(),
        ..Memory::default()
    }
}

/// Whether the filter of port 7 admits a frame.
pub fn admits(maps: &MapContents, frame: &[u8]) -> bool {
    !maps.ports[&7].is_policed()
        || filter(
            &Slice::new(frame),
            0,
            &memory(maps),
            (1, 7),
            Direction::Ingress,
        )
        .is_ok()
}

proptest! {
    #[test]
    fn rules_are_judged_as_they_are_told(
        rules in prop::collection::vec(any_policy(), 0..6),
        default in prop::sample::select(&[DefaultAction::Allow, DefaultAction::Audit, DefaultAction::Deny]),
        sender in 0..SENDERS.len(),
        protocol in prop::sample::select(vec![1u8, 6, 17]),
        port in 78..83u16,
    ) {
        let (mut tables, mut maps) = (tables(), MapContents::default());
        tables.network_add(network(1));
        let senders = SENDERS.map(|(last, service, router)| Endpoint {
            router,
            ..task(last, service)
        });
        let receiver = task(RECEIVER, Some("web"));
        let policies = rules.iter().enumerate().map(|(n, rule)| Policy {
            name: n.to_string(),
            vni: vni(1),
            rule: rule.clone(),
        });
        let policies = NetPolicies { policies: policies.collect(), default };
        tables.policies_set(vni(1), policies);
        tables.port_up(7, &receiver).unwrap();
        let far = ip("192.0.2.2");
        tables.vtep_add(far).unwrap();
        for sender in &senders {
            tables.endpoint_up(far, sender).unwrap();
        }
        drain(&mut tables, &mut maps);
        let enforced: Vec<_> = rules.iter().filter(|it| !it.audit).cloned().collect();
        let expected = may(&enforced, default == DefaultAction::Deny, sender, protocol, port);
        let mut frame = packet_from(SENDERS[sender].0, protocol, port);
        // ICMP has no ports: what is in their place must not matter.
        prop_assert_eq!(admits(&maps, &frame), expected);
        if expected {
            // Audit mode reports exactly what enforcing everything would drop.
            let seen = query(&Slice::new(&frame), 0, &memory(&maps), 1, Direction::Ingress).unwrap();
            let would_pass = may(&rules, default != DefaultAction::Allow, sender, protocol, port);
            prop_assert_eq!(tables.audit_denial(7, Direction::Ingress, &seen).is_none(), would_pass);
        }

        // Nobody is admitted with the address of another container. A host forwards for others.
        let other = if sender == 0 { 1 } else { 0 };
        frame[29] = SENDERS[other].0;
        let is_host = SENDERS[sender].2;
        prop_assert!(is_host || !maps.ports[&7].is_policed() || !admits(&maps, &frame));
    }
}
