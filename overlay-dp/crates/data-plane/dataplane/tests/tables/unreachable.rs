//! The endpoints of a host that is unreachable.

use std::collections::BTreeSet;
use std::time::Duration;

use overlay_common::layout::{FdbEntry, FdbKey};
use overlay_common::redispatch::tasks::HEAD_SLOT;
use overlay_core::backends::State;
use overlay_core::model::Protocol;
use overlay_dataplane::tables::{AgentState, GRACE_PERIOD, MapContents, MapUpdate};

use super::maps::drain;
use super::*;

const LOST_AT: Duration = Duration::from_secs(1000);
const FAR: &str = "192.0.2.2";
const OTHER: &str = "192.0.2.3";

fn task(last: u8) -> Endpoint {
    Endpoint {
        service: Some("web".to_owned()),
        ..endpoint(&format!("web.{last}"), 1, last)
    }
}

/// Task 2 is here. Task 3, router 4 and container 5 are on a host that has just been lost.
fn outage() -> (Tables, MapContents) {
    let (mut tables, mut maps) = (tables(), MapContents::default());
    tables.network_add(network(1));
    let vip = [ip("10.0.0.200")];
    tables.service_set(vni(1), "web", mac(200), &vip).unwrap();
    tables.port_up(7, &task(2)).unwrap();
    for vtep in [FAR, OTHER] {
        tables.vtep_add(ip(vtep)).unwrap();
    }
    let router = Endpoint {
        router: true,
        ..endpoint("far.gw", 1, 4)
    };
    let all = [task(3), router, endpoint("plain", 1, 5)];
    for endpoint in &all {
        tables.endpoint_up(ip(FAR), endpoint).unwrap();
    }
    tables.host_unreachable(ip(FAR), LOST_AT);
    for endpoint in &all {
        tables.endpoint_down(ip(FAR), endpoint);
    }
    drain(&mut tables, &mut maps);
    (tables, maps)
}

fn entry(maps: &MapContents, last: u8) -> Option<&FdbEntry> {
    maps.fdb.get(&FdbKey::new(1, mac(last).0))
}

/// The MACs of the tasks that the VIP's hash table and list have.
fn in_slots(maps: &MapContents) -> BTreeSet<[u8; 6]> {
    let tasks = maps.slots.iter().filter(|(key, _)| key.slot() != HEAD_SLOT);
    tasks.map(|(_, task)| task.mac).collect()
}

/// The state of task 3's address.
fn state(tables: &Tables, protocol: Protocol) -> Option<State> {
    let set = tables.backends(vni(1), "web");
    let mut states = set.states(protocol);
    states.find_map(|(task, state)| (*task == ip("10.0.0.3")).then_some(state))
}

#[test]
fn tasks_and_routers_stay_but_get_no_new_connections() {
    let (tables, maps) = outage();
    let unreachable = [2, 3, 4, 5].map(|last| entry(&maps, last).map(FdbEntry::is_unreachable));
    assert_eq!(unreachable, [Some(false), Some(true), Some(true), None]);
    assert_eq!(in_slots(&maps), [mac(2).0].into());
    assert_eq!(state(&tables, Protocol::Tcp), Some(State::Draining));
    assert_eq!(state(&tables, Protocol::Udp), Some(State::Gone));
    assert!(tables.fdb().map(|row| row.mac).eq([mac(2)]));
}

#[test]
fn a_silent_hosts_tasks_drain_unless_they_are_the_only_ones() {
    let (mut tables, mut maps) = outage();
    let mut backends = |tables: &mut Tables| {
        drain(tables, &mut maps);
        assert!(!entry(&maps, 3).unwrap().is_unreachable());
        Vec::from_iter(in_slots(&maps))
    };
    tables.endpoint_up(ip(FAR), &task(3)).unwrap();
    tables.set_agent_state(ip(FAR), AgentState::Silent);
    assert_eq!(backends(&mut tables), [mac(2).0]);
    assert_eq!(state(&tables, Protocol::Udp), Some(State::Draining));
    tables.set_agent_state(ip(FAR), AgentState::Up);
    assert_eq!(backends(&mut tables), [mac(2).0, mac(3).0]);

    tables.set_agent_state(ip(FAR), AgentState::Silent);
    tables.endpoint_up(ip(FAR), &task(6)).unwrap();
    assert_eq!(backends(&mut tables), [mac(2).0]);
    tables.port_up(8, &endpoint("client", 1, 8)).unwrap();
    tables.port_down(7);
    assert_eq!(backends(&mut tables), [mac(3).0, mac(6).0]);
}

#[test]
fn a_silent_hosts_unready_tasks_are_the_last_choice() {
    let (mut tables, mut maps) = outage();
    let unready = |last| Endpoint {
        unready: true,
        ..task(last)
    };
    let mut backends = |tables: &mut Tables, agent| {
        tables.set_agent_state(ip(FAR), agent);
        drain(tables, &mut maps);
        BTreeSet::from_iter(in_slots(&maps).iter().map(|mac| mac[5]))
    };
    tables.port_up(7, &unready(2)).unwrap();
    tables.endpoint_up(ip(FAR), &unready(3)).unwrap();
    assert_eq!(backends(&mut tables, AgentState::Silent), [2].into());
    assert_eq!(state(&tables, Protocol::Udp), Some(State::Draining));
    assert_eq!(backends(&mut tables, AgentState::Up), [2, 3].into());

    tables.port_up(8, &endpoint("client", 1, 8)).unwrap();
    tables.port_down(7);
    assert_eq!(backends(&mut tables, AgentState::Silent), [3].into());
}

#[test]
fn only_encrypted_tasks_drain_as_soon_as_their_agent_is_down() {
    for (encrypted, expected) in [(false, State::Ready), (true, State::Draining)] {
        let mut tables = tables();
        tables.network_add(Network {
            encrypted,
            ..network(1)
        });
        tables.port_up(7, &task(2)).unwrap();
        tables.vtep_add(ip(FAR)).unwrap();
        tables.endpoint_up(ip(FAR), &task(3)).unwrap();
        tables.set_agent_state(ip(FAR), AgentState::Down);
        assert_eq!(state(&tables, Protocol::Tcp), Some(expected));
        tables.set_agent_state(ip(FAR), AgentState::Up);
        assert_eq!(state(&tables, Protocol::Tcp), Some(State::Ready));
    }
}

#[test]
fn a_task_that_returns_never_leaves_the_maps() {
    let (mut tables, mut maps) = outage();
    tables.endpoint_up(ip(FAR), &task(3)).unwrap();
    let updates = drain(&mut tables, &mut maps);
    let deletes = |u: &MapUpdate| matches!(u, MapUpdate::DelFdb(_) | MapUpdate::DelNeighbour(_));
    assert!(!updates.iter().any(deletes), "{updates:?}");
    tables.host_resynced(ip(FAR), vni(1));
    tables.expire_unreachable(LOST_AT + GRACE_PERIOD);
    drain(&mut tables, &mut maps);
    assert_eq!(entry(&maps, 3).map(FdbEntry::is_unreachable), Some(false));
    assert_eq!(state(&tables, Protocol::Udp), Some(State::Ready));
    tables.endpoint_down(ip(FAR), &task(3));
    assert_eq!(state(&tables, Protocol::Tcp), None);
}

#[test]
fn news_of_others_and_a_second_report_do_not_change_the_grace_period() {
    let (mut tables, _) = outage();
    let almost = LOST_AT + GRACE_PERIOD - Duration::from_secs(1);
    tables.host_resynced(ip(OTHER), vni(1));
    tables.host_resynced(ip(FAR), vni(2));
    tables.vtep_remove(ip(OTHER));
    tables.host_unreachable(ip(FAR), almost);
    tables.expire_unreachable(almost);
    assert_eq!(state(&tables, Protocol::Tcp), Some(State::Draining));
    tables.expire_unreachable(LOST_AT + GRACE_PERIOD);
    assert_eq!(state(&tables, Protocol::Tcp), None);
}

#[test]
fn a_task_is_gone_as_soon_as_it_cannot_return() {
    fn successor() -> Endpoint {
        Endpoint {
            ips: vec![ip("10.0.0.3")],
            ..endpoint("next", 1, 9)
        }
    }
    let ends: [fn(&mut Tables); 8] = [
        |tables| tables.host_resynced(ip(FAR), vni(1)),
        |tables| tables.vtep_remove(ip(FAR)),
        |tables| tables.network_remove(vni(1)),
        |tables| tables.endpoint_up(ip(OTHER), &successor()).unwrap(),
        |tables| tables.endpoint_up(ip(FAR), &successor()).unwrap(),
        |tables| tables.port_up(8, &successor()).unwrap(),
        |tables| tables.static_add(static_entry(1, 3, OTHER)).unwrap(),
        |tables| (tables.service_set(vni(1), "db", mac(9), &successor().ips)).unwrap(),
    ];
    for (number, end) in ends.iter().enumerate() {
        let (mut tables, mut maps) = outage();
        end(&mut tables);
        drain(&mut tables, &mut maps);
        assert_eq!(state(&tables, Protocol::Tcp), None, "{number}");
        assert!(
            !entry(&maps, 3).is_some_and(FdbEntry::is_unreachable),
            "{number}"
        );
    }
}

#[test]
fn a_task_that_has_moved_is_not_kept_behind_its_old_host() {
    let (mut tables, mut maps) = outage();
    for vtep in [FAR, OTHER] {
        tables.endpoint_up(ip(vtep), &task(3)).unwrap();
    }
    tables.host_unreachable(ip(FAR), LOST_AT);
    tables.endpoint_down(ip(FAR), &task(3));
    drain(&mut tables, &mut maps);
    assert_eq!(entry(&maps, 3).map(FdbEntry::is_unreachable), Some(false));
}
