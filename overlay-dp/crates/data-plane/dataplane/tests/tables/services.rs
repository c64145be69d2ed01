//! A service's VIPs, and which backends have their slots.

use overlay_common::layout::{FDB_BACKEND, FdbKey, PORT_BACKEND, PORT_REDIRECTS, PORT_ROUTER};
use overlay_common::redispatch::tasks::FIRST_SLOT;
use overlay_common::service::{RESERVED_SLOTS, SLOTS, SlotKey};
use overlay_common::wire::{Ip16, ip16};
use overlay_core::model::{Endpoint, SWARM_LABEL, TaskSpec};
use overlay_dataplane::tables::{AgentState, LocalVtep, MapContents, MapUpdate};

use super::maps::drain;
use super::*;

const VIP: &str = "10.0.0.200";

fn task(number: u8, service: Option<&str>) -> Endpoint {
    Endpoint {
        name: format!("web.{number}"),
        vni: vni(1),
        mac: mac(number),
        ips: vec![IpAddr::from([10, 0, 0, number]), "fe80::1".parse().unwrap()],
        aliases: Vec::new(),
        service: service.map(str::to_owned),
        router: false,
        unready: false,
        network_id: None,
        swarm_vip: None,
        assigned: None,
        task_spec: None,
        stack: overlay_core::model::Stack::None,
    }
}

fn set_vip(tables: &mut Tables, ips: &[IpAddr]) {
    tables.service_set(vni(1), "web", mac(200), ips).unwrap();
}

fn vip() -> IpAddr {
    VIP.parse().unwrap()
}

/// Number of the VIP's slots that each address has.
fn shares(contents: &MapContents) -> Vec<(Ip16, usize)> {
    let mut shares = std::collections::BTreeMap::new();
    for slot in 0..SLOTS {
        let key = SlotKey::new(1, ip16(vip()), slot);
        if let Some(peer) = contents.slots.get(&key) {
            *shares.entry(peer.ip).or_insert(0) += 1;
        }
    }
    // The list has the same tasks. Even without any, it has a head.
    let listed =
        (FIRST_SLOT..).map_while(|slot| contents.slots.get(&SlotKey::new(1, ip16(vip()), slot)));
    assert!(listed.map(|task| task.ip).eq(shares.keys().copied()));
    let list = shares.len() + 1;
    assert_eq!(shares.values().sum::<usize>() + list, contents.slots.len());
    shares.into_iter().collect()
}

#[test]
fn backends_on_all_hosts_share_the_slots_while_they_are_there() {
    let mut tables = tables();
    let mut maps = MapContents::default();
    tables.network_add(network(1));
    let far: IpAddr = [192, 0, 2, 2].into();
    tables.vtep_add(far).unwrap();
    // In any order.
    tables.endpoint_up(far, &task(3, Some("web"))).unwrap();
    set_vip(&mut tables, &[vip()]);
    tables.port_up(7, &task(2, Some("web"))).unwrap();
    tables.port_up(8, &task(4, None)).unwrap();
    drain(&mut tables, &mut maps);
    assert_eq!(maps, tables.snapshot());
    let own = |number: u8| ip16([10, 0, 0, number].into());
    let halves = shares(&maps);
    assert_eq!(
        halves.iter().map(|(ip, _)| *ip).collect::<Vec<_>>(),
        [own(2), own(3)]
    );
    assert!(halves.iter().all(|(_, slots)| *slots >= 510), "{halves:?}");
    let flags = |number| maps.fdb[&FdbKey::new(1, mac(number).0)];
    assert!(flags(2).is_backend() && flags(3).is_backend() && !flags(4).is_backend());
    assert!(flags(200).is_service() && flags(200).port().is_none());
    assert!(flags(200).identity() == flags(3).identity() && !flags(200).is_backend());
    assert_eq!(maps.ports[&7].flags & PORT_BACKEND, PORT_BACKEND);
    assert_eq!(maps.ports[&8].flags & PORT_BACKEND, 0);
    assert_eq!(FDB_BACKEND, 1);

    // When its host is gone, the other backend gets its slots.
    tables.vtep_remove(far);
    drain(&mut tables, &mut maps);
    assert_eq!(shares(&maps), [(own(2), RESERVED_SLOTS as usize)]);
    // It no longer belongs to a service.
    tables.port_up(7, &task(2, None)).unwrap();
    drain(&mut tables, &mut maps);
    assert!(shares(&maps).is_empty());
    assert_eq!(maps, tables.snapshot());
}

#[test]
fn who_is_not_ready_has_no_slots_unless_nobody_is() {
    let mut tables = tables();
    let mut maps = MapContents::default();
    tables.network_add(network(1));
    set_vip(&mut tables, &[vip()]);
    let far: IpAddr = [192, 0, 2, 2].into();
    tables.vtep_add(far).unwrap();
    let of = |number, unready| Endpoint {
        unready,
        ..task(number, Some("web"))
    };
    // Whether the local and the remote backend are unready, and which of them have slots then.
    for (near, away, having) in [
        (true, true, &[2, 3][..]),
        (false, true, &[2]),
        (false, false, &[2, 3]),
        (true, false, &[3]),
        (true, true, &[2, 3]),
    ] {
        tables.port_up(7, &of(2, near)).unwrap();
        tables.endpoint_up(far, &of(3, away)).unwrap();
        let updates = drain(&mut tables, &mut maps);
        let cuts = |update: &MapUpdate| matches!(update, MapUpdate::DelPort(_));
        assert!(!updates.iter().any(cuts), "{updates:?}");
        let have: Vec<Ip16> = shares(&maps).into_iter().map(|(ip, _)| ip).collect();
        let wanted = having.iter().map(|last| ip16([10, 0, 0, *last].into()));
        assert!(have.iter().copied().eq(wanted), "{near} {away}: {have:?}");
        // Their connections stay.
        for number in [2, 3] {
            assert!(maps.fdb[&FdbKey::new(1, mac(number).0)].is_backend());
        }
    }
}

#[test]
fn a_port_becomes_a_backend_while_it_carries_traffic() {
    let mut tables = tables();
    let mut maps = MapContents::default();
    tables.network_add(network(1));
    set_vip(&mut tables, &[vip()]);
    tables.port_up(7, &task(2, None)).unwrap();
    drain(&mut tables, &mut maps);
    for service in [Some("web"), Some("other"), Some("web"), None] {
        tables.port_up(7, &task(2, service)).unwrap();
        let breaks = |update: &MapUpdate| {
            use MapUpdate::{DelFdb, DelNetwork, DelPort};
            matches!(update, DelPort(_) | DelNetwork(_) | DelFdb(_))
        };
        let updates = drain(&mut tables, &mut maps);
        assert!(!updates.iter().any(breaks), "{updates:?}");
        let is_backend = maps.ports[&7].flags & PORT_BACKEND != 0;
        assert_eq!(is_backend, service.is_some());
        assert_eq!(shares(&maps).is_empty(), service != Some("web"));
    }
}

#[test]
fn a_service_that_is_gone_leaves_nothing() {
    let mut tables = tables();
    let mut maps = MapContents::default();
    tables.network_add(network(1));
    tables.port_up(7, &task(2, Some("web"))).unwrap();
    drain(&mut tables, &mut maps);
    let before = maps.clone();
    set_vip(&mut tables, &[vip()]);
    drain(&mut tables, &mut maps);
    assert_eq!(shares(&maps).len(), 1);
    // Setting the same VIPs again changes nothing.
    let version = tables.version();
    set_vip(&mut tables, &[vip()]);
    assert_eq!(tables.version(), version);
    set_vip(&mut tables, &[]);
    drain(&mut tables, &mut maps);
    assert_eq!(maps, before);
    set_vip(&mut tables, &[vip()]);
    tables.port_down(7);
    drain(&mut tables, &mut maps);
    assert_eq!(maps, MapContents::default());
}

#[test]
fn an_endpoint_that_moves_is_a_backend_all_the_time() {
    let mut tables = tables();
    tables.network_add(network(1));
    set_vip(&mut tables, &[vip()]);
    tables.port_up(7, &task(9, None)).unwrap();
    let hosts: [IpAddr; 2] = [[192, 0, 2, 2].into(), [192, 0, 2, 3].into()];
    for host in hosts {
        tables.vtep_add(host).unwrap();
        tables.endpoint_up(host, &task(2, Some("web"))).unwrap();
    }
    tables.endpoint_down(hosts[0], &task(2, Some("web")));
    assert_eq!(shares(&tables.snapshot()).len(), 1);
    tables.endpoint_down(hosts[1], &task(2, Some("web")));
    assert_eq!(shares(&tables.snapshot()).len(), 0);
}

/// Where the host redirects connections, any container may be asked by way of another address.
#[test]
fn all_containers_are_backends_where_the_host_redirects_connections() {
    let mut tables = Tables::new(LocalVtep {
        redirects: true,
        ..tables().local()
    })
    .unwrap();
    let mut maps = MapContents::default();
    tables.network_add(network(1));
    let far: IpAddr = [192, 0, 2, 2].into();
    tables.vtep_add(far).unwrap();
    let router = |number| Endpoint {
        router: true,
        ..task(number, None)
    };
    tables.endpoint_up(far, &task(3, None)).unwrap();
    tables.endpoint_up(far, &router(5)).unwrap();
    set_vip(&mut tables, &[vip()]);
    tables.port_up(7, &task(2, None)).unwrap();
    tables.port_up(8, &router(4)).unwrap();
    drain(&mut tables, &mut maps);
    assert_eq!(maps, tables.snapshot());
    let is_backend = |number| maps.fdb[&FdbKey::new(1, mac(number).0)].is_backend();
    assert_eq!(
        [2, 3, 4, 5, 200].map(is_backend),
        [true, true, false, false, false]
    );
    assert_eq!(maps.ports[&7].flags, PORT_BACKEND);
    assert_eq!(maps.ports[&8].flags, PORT_ROUTER | PORT_REDIRECTS);
}

#[test]
fn service_names_ignore_case() {
    let mut tables = tables();
    tables.network_add(network(1));
    set_vip(&mut tables, &[vip()]);
    tables.port_up(7, &task(2, Some("Web"))).unwrap();
    tables.port_up(8, &task(3, Some("WEB"))).unwrap();
    assert_eq!(shares(&tables.snapshot()).len(), 2);
    assert_eq!(tables.backends(vni(1), "wEb").ready().count(), 2);
    // Release 0.1.0 allowed a second service whose name differs only in case.
    let other = [ip("10.0.0.201")];
    tables.service_set(vni(1), "Web", mac(201), &other).unwrap();
    assert!(tables.services().map(|row| row.service).eq(["Web", "web"]));
    // Each VIP has its hash table, and a list of two tasks with its head.
    assert_eq!(tables.snapshot().slots.len(), 2 * (SLOTS as usize + 3));
}

#[test]
fn swarms_tasks_get_nothing_before_they_have_been_ready() {
    let (mut tables, mut swarms) = (tables(), network(1));
    swarms.labels.insert(SWARM_LABEL.into(), "swarm/net".into());
    tables.network_add(swarms);
    set_vip(&mut tables, &[vip()]);
    let mut task = task(2, Some("web"));
    for (unready, swarm_vip, count) in [
        (true, None, 0),
        (false, Some(vip()), 1),
        (true, Some(vip()), 1),
    ] {
        (task.unready, task.swarm_vip) = (unready, swarm_vip);
        tables.port_up(7, &task).unwrap();
        assert_eq!(shares(&tables.snapshot()).len(), count);
        assert_eq!(tables.backends(vni(1), "web").ready().count(), count);
    }
}

fn swarm_task(number: u8, vip: Option<IpAddr>, first_vip: Option<IpAddr>) -> Endpoint {
    Endpoint {
        ips: vec![[10, 0, 0, number].into()],
        swarm_vip: vip,
        task_spec: Some(Box::new(TaskSpec {
            first_vip,
            ..TaskSpec::default()
        })),
        ..task(number, Some("web"))
    }
}

#[test]
fn swarms_tasks_are_only_behind_their_own_vips() {
    let (mut tables, other) = (tables(), ip("10.0.0.201"));
    tables.network_add(network(1));
    set_vip(&mut tables, &[vip()]);
    tables
        .service_set(vni(1), "web", mac(201), &[other])
        .unwrap();
    for (own, first, expected) in [
        (None, None, [false, false]),
        (Some(vip()), Some(vip()), [true, false]),
        (Some(other), Some(other), [false, true]),
        (Some(other), Some(vip()), [true, true]),
    ] {
        tables.port_up(7, &swarm_task(2, own, first)).unwrap();
        let slots = tables.snapshot().slots;
        assert_eq!(
            [vip(), other].map(|vip| slots.contains_key(&SlotKey::new(1, ip16(vip), 0))),
            expected
        );
    }

    let mut task = swarm_task(2, Some(other), Some(other));
    task.task_spec.as_mut().unwrap().retire_vip(vip());
    tables.port_up(7, &task).unwrap();
    assert!(tables.task_vips(vni(1)).iter().any(|(.., ip)| *ip == vip()));
}

#[test]
fn swarms_verdict_only_ends_tasks_that_no_agent_vouches_for() {
    let (mut tables, far) = (tables(), ip("192.0.2.2"));
    tables.network_add(network(1));
    tables.port_up(7, &endpoint("client", 1, 2)).unwrap();
    tables.vtep_add(far).unwrap();
    tables
        .endpoint_up(far, &swarm_task(3, Some(vip()), None))
        .unwrap();
    tables.endpoint_up(far, &task(4, Some("plain"))).unwrap();
    let is_kept = |tables: &mut Tables| {
        let was_doubted = tables.vteps_with_doubted_tasks().contains(&far);
        tables.abandon_tasks(far);
        let [task, plain] = [3, 4].map(|last| {
            tables
                .snapshot()
                .fdb
                .contains_key(&FdbKey::new(1, mac(last).0))
        });
        assert!(plain && task != was_doubted && tables.vteps_with_doubted_tasks().is_empty());
        assert_eq!(
            tables.backends(vni(1), "web").ready().count(),
            usize::from(task)
        );
        task
    };
    for (state, expected) in [
        (AgentState::Down, true),
        (AgentState::Silent, false),
        (AgentState::Up, true),
    ] {
        tables.set_agent_state(far, state);
        assert_eq!(is_kept(&mut tables), expected, "{state:?}");
    }
    tables.host_unreachable(far, Default::default());
    assert!(!is_kept(&mut tables));
}
