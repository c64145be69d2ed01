//! Policies whose peer is a stack.

use std::collections::BTreeMap;

use overlay_core::policy::PolicyAction::{self, Allow, Deny};
use overlay_dataplane::tables::{MapContents, MapUpdate, NetPolicies, OwnPolicies};
use proptest::prelude::*;

use super::maps::{apply, drain};
use super::policies::{RECEIVER, admits, packet_from, policy};
use super::*;

const FAR: &str = "192.0.2.2";

fn member(last: u8, service: Option<&str>, stack: Stack) -> Endpoint {
    Endpoint {
        service: service.map(str::to_owned),
        stack,
        ..endpoint(&format!("c{last}"), 1, last)
    }
}

/// Tables whose port 7 has a policy for the clients in `stack:a`.
fn guarded(action: PolicyAction, is_label: bool) -> (Tables, MapContents) {
    let (mut tables, mut maps) = (tables(), MapContents::default());
    tables.network_add(network(1));
    tables.vtep_add(ip(FAR)).unwrap();
    let receiver = member(RECEIVER, None, Stack::new(Some("db")));
    tables.port_up(7, &receiver).unwrap();
    let policies = vec![policy("p", "stack:db", "stack:a", action)];
    if is_label {
        let own = OwnPolicies {
            policies,
            ..OwnPolicies::default()
        };
        tables.own_policies_set(7, Some(own));
    } else {
        let policies = NetPolicies {
            policies,
            ..NetPolicies::default()
        };
        tables.policies_set(vni(1), policies);
    }
    drain(&mut tables, &mut maps);
    (tables, maps)
}

#[test]
fn further_tasks_of_a_stacks_service_change_no_rule() {
    let (mut tables, mut maps) = guarded(Allow, false);
    let task = |last| member(last, Some("a_web"), Stack::new(Some("a")));
    tables.endpoint_up(ip(FAR), &task(2)).unwrap();
    drain(&mut tables, &mut maps);
    tables.take_refiltered();
    tables.endpoint_up(ip(FAR), &task(3)).unwrap();
    tables.endpoint_down(ip(FAR), &task(2));
    let updates = drain(&mut tables, &mut maps);
    assert!(!updates.iter().any(|u| matches!(u, MapUpdate::SetRule(..))));
    assert!(tables.take_refiltered().is_empty());
    assert!(admits(&maps, &packet_from(3, 6, 80)));
}

/// A container's service and stack. The services' names say nothing about the stacks.
fn any_membership() -> impl Strategy<Value = (Option<&'static str>, Stack)> {
    let named = ["a", "A", "a_b"].map(|name| Stack::new(Some(name)));
    let stacks = [&named[..], &[Stack::None, Stack::Unknown]].concat();
    let services = vec![None, Some("a_b_c"), Some("a_x")];
    (prop::sample::select(services), prop::sample::select(stacks))
}

proptest! {
    #[test]
    fn a_stack_is_exactly_its_containers_while_they_come_and_go(
        (denies, is_label) in any::<(bool, bool)>(),
        steps in prop::collection::vec((2..7u8, prop::option::of(any_membership())), 1..24),
    ) {
        let (mut tables, mut maps) = guarded(if denies { Deny } else { Allow }, is_label);
        let may_pass = |endpoint: &Endpoint| match &endpoint.stack {
            Stack::Unknown => false,
            Stack::None => denies,
            Stack::Named(name) => (name != "a_b") != denies,
        };
        let mut present = BTreeMap::<u8, Endpoint>::new();
        for (last, membership) in steps {
            let before = present.clone();
            // Those with odd addresses are on this host.
            let port = (last % 2 == 1).then_some(100 + u32::from(last));
            if let Some((service, stack)) = membership {
                let new = member(last, service, stack);
                match port {
                    Some(port) => tables.port_up(port, &new).unwrap(),
                    None => tables.endpoint_up(ip(FAR), &new).unwrap(),
                }
                present.insert(last, new);
            } else if let Some(old) = present.remove(&last) {
                match port {
                    Some(port) => tables.port_down(port),
                    None => tables.endpoint_down(ip(FAR), &old),
                }
            }
            // No single update admits a container that may pass neither before nor after the step.
            while let Some(update) = tables.poll_update() {
                apply(&mut maps, update);
                for last in before.keys().chain(present.keys()) {
                    let key = overlay_common::layout::FdbKey::new(1, mac(*last).0);
                    let may = before.get(last).into_iter().chain(present.get(last)).any(may_pass);
                    let passes = maps.fdb.contains_key(&key) && admits(&maps, &packet_from(*last, 6, 80));
                    prop_assert!(may || !passes, "c{last}");
                }
            }
            for (last, endpoint) in &present {
                let passes = admits(&maps, &packet_from(*last, 6, 80));
                prop_assert_eq!(passes, may_pass(endpoint), "{:?}", endpoint);
            }
            let has_unknown = present.values().any(|endpoint| endpoint.stack == Stack::Unknown);
            prop_assert_eq!(tables.has_peers_of_unknown_stack(vni(1)), has_unknown);
        }
    }
}
