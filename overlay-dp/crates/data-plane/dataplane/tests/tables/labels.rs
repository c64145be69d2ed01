//! The policies in a container's labels, and the addresses that it has resolved.

use overlay_common::policy::{Direction, Query, Subject};
use overlay_common::wire::ip16;
use overlay_core::policy::PolicyAction::{Allow, Deny};
use overlay_core::policy::{DomainPattern, PolicyDirection};
use overlay_dataplane::tables::{MapContents, NetPolicies, OwnPolicies, PortOptions};

use super::maps::drain;
use super::policies::{RECEIVER, admits, packet_from, policy};
use super::*;

#[test]
fn labels_close_their_port_until_they_are_known_and_yield_to_a_deny_policy() {
    let (mut tables, mut maps) = (tables(), MapContents::default());
    tables.network_add(network(1));
    let options = PortOptions {
        has_own_policies: true,
        ..PortOptions::default()
    };
    tables
        .port_up_with(7, &endpoint("db", 1, RECEIVER), options)
        .unwrap();
    tables.port_up(8, &endpoint("other", 1, 3)).unwrap();
    let mut admitted = |tables: &mut Tables| {
        drain(tables, &mut maps);
        [2, 3].map(|last| admits(&maps, &packet_from(last, 6, 80)))
    };
    assert_eq!(admitted(&mut tables), [false, false]);
    let policies = vec![policy("db.api", "any", "container:api", Allow)];
    let own = OwnPolicies {
        policies,
        ..OwnPolicies::default()
    };
    tables.own_policies_set(7, Some(own.clone()));
    assert_eq!(admitted(&mut tables), [false, false]);
    assert!(tables.filter_entry(8).is_none());
    tables.port_up(9, &endpoint("api", 1, 2)).unwrap();
    assert_eq!(admitted(&mut tables), [true, false]);
    tables.own_policies_set(
        7,
        Some(OwnPolicies {
            is_closed: true,
            ..own.clone()
        }),
    );
    assert_eq!(admitted(&mut tables), [false, false]);
    tables.own_policies_set(7, Some(own));
    let policies = vec![policy("no", "any", "10.0.0.2", Deny)];
    tables.policies_set(
        vni(1),
        NetPolicies {
            policies,
            ..NetPolicies::default()
        },
    );
    assert_eq!(admitted(&mut tables), [false, false]);
}

#[test]
fn a_resolved_address_is_one_entry_for_one_port() {
    let (mut tables, mut maps) = (tables(), MapContents::default());
    tables.network_add(network(1));
    let mut policies = vec![
        policy("name", "dns:example.com", "any", Allow),
        policy("no", "192.0.2.128/25", "any", Deny),
    ];
    policies
        .iter_mut()
        .for_each(|it| it.rule.direction = PolicyDirection::Egress);
    tables.policies_set(
        vni(1),
        NetPolicies {
            policies,
            ..NetPolicies::default()
        },
    );
    tables.port_up(7, &endpoint("c2", 1, 2)).unwrap();
    tables.port_up(8, &endpoint("c3", 1, 3)).unwrap();
    let resolve = |tables: &mut Tables, ips: &[&str]| {
        let pattern = DomainPattern::parse("example.com").unwrap();
        tables.resolved_set(7, [(pattern, ips.iter().map(|it| ip(it)).collect())].into());
    };
    let passes = |tables: &Tables, port, to| {
        let query = Query {
            ip: ip16(ip(to)),
            family: Subject::IPV4,
            protocol: 6,
            ..Query::default()
        };
        tables.denial(port, Direction::Egress, &query).is_none()
    };
    resolve(&mut tables, &["192.0.2.1", "192.0.2.129"]);
    assert!(passes(&tables, 7, "192.0.2.1") && !passes(&tables, 7, "192.0.2.129"));
    assert!(!passes(&tables, 8, "192.0.2.1"));
    drain(&mut tables, &mut maps);
    resolve(&mut tables, &["192.0.2.1", "192.0.2.129", "192.0.2.2"]);
    assert_eq!(std::iter::from_fn(|| tables.poll_update()).count(), 1);
    resolve(&mut tables, &["192.0.2.2"]);
    assert!(passes(&tables, 7, "192.0.2.2") && !passes(&tables, 7, "192.0.2.1"));
}
