//! Policies that name a container hold after every single update of the maps.

use std::time::Duration;

use overlay_common::layout::FdbKey;
use overlay_core::model::placeholder;
use overlay_core::policy::PolicyAction::{Allow, Deny};
use overlay_dataplane::tables::{MapContents, NetPolicies};
use proptest::prelude::*;

use super::maps::{apply, drain};
use super::policies::{RECEIVER, admits, packet_from, policy};
use super::*;

const FAR: &str = "192.0.2.2";
const PORT: u32 = 7;
/// The last byte of the address of the container `bad`, and that of `good`.
const BAD: u8 = 2;
const GOOD: u8 = 3;

/// A host with one port, and a policy that denies `bad` or allows only `good`.
fn host(deny: bool) -> Tables {
    let mut tables = tables();
    tables.network_add(network(1));
    let policies = vec![match deny {
        true => policy("p", "any", "container:BAD", Deny),
        false => policy("p", "any", "container:Good", Allow),
    }];
    tables.policies_set(
        vni(1),
        NetPolicies {
            policies,
            ..NetPolicies::default()
        },
    );
    tables.vtep_add(ip(FAR)).unwrap();
    tables.port_up(PORT, &endpoint("db", 1, RECEIVER)).unwrap();
    tables
}

fn task(name: &str, last: u8) -> Endpoint {
    Endpoint {
        service: Some("api".to_owned()),
        ..endpoint(name, 1, last)
    }
}

fn unnamed(last: u8) -> Endpoint {
    task(&placeholder::for_endpoint([10, 0, 0, last].into()), last)
}

/// Whether the maps forward a packet of this sender to the port.
fn passes(maps: &MapContents, last: u8) -> bool {
    let has = |last| maps.fdb.contains_key(&FdbKey::new(1, mac(last).0));
    has(last) && has(RECEIVER) && admits(maps, &packet_from(last, 6, 80))
}

#[derive(Clone, Debug)]
enum Step {
    Up(Endpoint),
    Down(Endpoint),
    PortUp(Endpoint),
    PortDown,
    HostUnreachable,
    HostResynced,
    HostLeft,
    HostJoined,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let all = [task("bad", BAD), unnamed(BAD), task("good", GOOD)];
    let remote = || prop::sample::select(all.to_vec());
    let step = prop_oneof![
        4 => remote().prop_map(Step::Up),
        2 => remote().prop_map(Step::Down),
        1 => Just(Step::PortUp(task("bad", BAD))),
        1 => Just(Step::PortDown),
        1 => Just(Step::HostUnreachable),
        1 => Just(Step::HostResynced),
        1 => Just(Step::HostLeft),
        1 => Just(Step::HostJoined),
    ];
    prop::collection::vec(step, 0..20)
}

fn take(tables: &mut Tables, step: &Step) {
    match step {
        Step::Up(endpoint) => tables.endpoint_up(ip(FAR), endpoint).unwrap(),
        Step::Down(endpoint) => tables.endpoint_down(ip(FAR), endpoint),
        Step::PortUp(endpoint) => tables.port_up(8, endpoint).unwrap(),
        Step::PortDown => tables.port_down(8),
        Step::HostUnreachable => tables.host_unreachable(ip(FAR), Duration::ZERO),
        Step::HostResynced => tables.host_resynced(ip(FAR), vni(1)),
        Step::HostLeft => tables.vtep_remove(ip(FAR)),
        Step::HostJoined => tables.vtep_add(ip(FAR)).unwrap(),
    }
}

proptest! {
    #[test]
    fn a_denied_container_passes_at_no_moment(steps in steps(), deny: bool) {
        let (mut tables, mut maps) = (host(deny), MapContents::default());
        for step in &steps {
            take(&mut tables, step);
            while let Some(update) = tables.poll_update() {
                apply(&mut maps, update.clone());
                prop_assert!(!passes(&maps, BAD), "after {update:?}");
            }
            let has_good = maps.fdb.contains_key(&FdbKey::new(1, mac(GOOD).0));
            prop_assert_eq!(passes(&maps, GOOD), has_good, "after {:?}", step);
        }
    }

    /// The successor has loaded its tables in any order, and may know more or less.
    #[test]
    fn a_takeover_neither_opens_nor_interrupts(first in steps(), second in steps(), deny: bool) {
        let [before, mut after] = [first, second].map(|steps| {
            let mut tables = host(deny);
            steps.iter().for_each(|step| take(&mut tables, step));
            tables
        });
        let (mut maps, wanted) = (before.snapshot(), after.snapshot());
        let goes_on = passes(&maps, GOOD) && passes(&wanted, GOOD);
        after.rebase_updates(&maps);
        while let Some(update) = after.poll_update() {
            apply(&mut maps, update.clone());
            prop_assert!(!passes(&maps, BAD), "after {update:?}");
            prop_assert!(passes(&maps, GOOD) || !goes_on, "after {update:?}");
        }
        prop_assert_eq!(maps, wanted);
    }
}

#[test]
fn a_container_is_admitted_once_its_name_is_known() {
    for deny in [false, true] {
        let (mut tables, mut maps) = (host(deny), MapContents::default());
        take(&mut tables, &Step::Up(unnamed(GOOD)));
        drain(&mut tables, &mut maps);
        assert!(tables.has_unnamed_peers(vni(1)) && !passes(&maps, GOOD));
        take(&mut tables, &Step::Up(task("good", GOOD)));
        take(&mut tables, &Step::Down(unnamed(GOOD)));
        drain(&mut tables, &mut maps);
        assert!(!tables.has_unnamed_peers(vni(1)) && passes(&maps, GOOD));
        let backends = tables.backends(vni(1), "api");
        assert_eq!(Vec::from_iter(backends.ready()), [&ip("10.0.0.3")]);
    }
}

#[test]
fn an_allowed_name_does_not_keep_its_former_address() {
    let (mut tables, mut maps) = (host(false), MapContents::default());
    take(&mut tables, &Step::Up(task("good", BAD)));
    take(&mut tables, &Step::Up(task("good", GOOD)));
    take(&mut tables, &Step::Up(task("other", BAD)));
    drain(&mut tables, &mut maps);
    assert!(passes(&maps, GOOD) && !passes(&maps, BAD));
}
