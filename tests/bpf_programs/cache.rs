//! Each CPU's cache of map entries.

use overlay_common::counters::{DropReason, Stat};
use overlay_common::layout::{FdbEntry, FdbKey, PortEntry, VtepEntry, names};
use overlay_common::punt::{Kind, Reason};
use overlay_common::wire::{Ip16, map_v4};
use rustix::thread::{CpuSet, sched_getcpu, sched_setaffinity};

use super::checks::*;
use super::object::{Object, PORT, UPLINK};
use super::world::*;

/// Pins this thread to its CPU, so that all its frames use the same cache.
pub fn stay_on_this_cpu() {
    let mut cpus = CpuSet::new();
    cpus.set(sched_getcpu());
    sched_setaffinity(None, &cpus).unwrap();
}

#[test]
fn what_is_sent_is_judged_anew_once_the_agent_has_counted() {
    stay_on_this_cpu();
    for hook in PORT {
        let mut object = Object::load(&tables());
        let frame = udp_to(R);
        encapsulated(&object.run(hook, &frame), &frame);
        object.remove_silently::<Ip16, VtepEntry>(names::VTEPS, &map_v4(VTEP_R));
        object.remove_silently::<FdbKey, FdbEntry>(names::FDB, &FdbKey::new(VNI, mac(R)));
        object.remove_silently::<u32, PortEntry>(names::PORTS, &PORT_A);
        encapsulated(&object.run(hook, &frame), &frame);
        object.count_up();
        assert_eq!(
            object.run(hook, &frame).drops,
            [DropReason::UnknownPort],
            "{hook:?}"
        );
        let all = tables();
        object.insert(names::PORTS, &all.ports);
        let outcome = object.run(hook, &frame);
        punted(&outcome, Kind::FromPort, Reason::UnknownDestination);
        object.insert::<FdbKey, _>(names::FDB, &all.fdb);
        let outcome = object.run(hook, &frame);
        punted(&outcome, Kind::FromPort, Reason::Unresolved);
        object.insert(names::VTEPS, &all.vteps);
        encapsulated(&object.run(hook, &frame), &frame);
    }
}

#[test]
fn what_arrives_is_judged_anew_once_the_agent_has_counted() {
    stay_on_this_cpu();
    for hook in UPLINK {
        let mut object = Object::load(&tables());
        let (inner, all) = (inner_to_a(), tables());
        let frame = from_r(&inner);
        sends(&mut object, &[hook], Stat::Decapsulated, &frame, &inner);
        object.remove_silently::<FdbKey, FdbEntry>(names::FDB, &FdbKey::new(VNI, mac(R)));
        sends(&mut object, &[hook], Stat::Decapsulated, &frame, &inner);
        object.count_up();
        let outcome = object.run(hook, &frame);
        punted(&outcome, Kind::FromUplink, Reason::UnknownSource);
        object.insert::<FdbKey, _>(names::FDB, &all.fdb);
        sends(&mut object, &[hook], Stat::Decapsulated, &frame, &inner);
        object.remove_silently::<FdbKey, FdbEntry>(names::FDB, &FdbKey::new(VNI, mac(A)));
        object.count_up();
        let outcome = object.run(hook, &frame);
        punted(&outcome, Kind::FromUplink, Reason::UnknownDestination);
    }
}

#[test]
fn more_than_there_is_room_for_is_all_found() {
    /// Several times as many as a CPU's cache can hold.
    const MANY: u16 = 2000;
    stay_on_this_cpu();
    let mut all = tables();
    let address = |n: u16| {
        let [high, low] = n.to_be_bytes();
        [10, 1, high, low]
    };
    for n in 0..MANY {
        let ip = address(n);
        // Every other address is behind a VTEP that no longer exists.
        let vtep = if n % 2 == 0 { VTEP_R } else { VTEP_LOST };
        all.fdb
            .insert(FdbKey::new(VNI, mac(ip)), FdbEntry::remote(map_v4(vtep)));
    }
    let mut object = Object::load_with(&all, |loader| {
        loader.map_max_entries(names::FDB, 2 * u32::from(MANY));
    });
    for hook in PORT {
        for n in 0..MANY {
            let frame = udp_to(address(n));
            let outcome = object.run(hook, &frame);
            if n % 2 == 0 {
                encapsulated(&outcome, &frame);
            } else {
                punted(&outcome, Kind::FromPort, Reason::Unresolved);
            }
        }
    }
}
