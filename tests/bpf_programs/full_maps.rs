//! The agent's side of the maps: writes for which there is no room, and maps of an earlier release.

use std::collections::HashMap;
use std::path::PathBuf;

use aya::EbpfLoader;
use aya::maps::{PerCpuArray, PerCpuValues};
use overlay_common::counters::DropReason;
use overlay_common::layout::names;
use overlay_common::policy::{RuleKey, Subject};
use overlay_common::service::{Peer, RESERVED_SLOTS, SLOTS, SlotKey};
use overlay_common::wire::map_v4;
use overlay_core::datapath::maps_dir;
use overlay_dataplane::bpf::Bpf;
use overlay_dataplane::tables::MapUpdate;

use super::object::{Pins, object_file};
use super::world::*;

/// Loads the agent's maps, after an earlier agent has pinned them with these sizes.
fn take_over(sizes: &[(&str, u32)], earlier: impl FnOnce(&mut aya::Ebpf)) -> (Bpf, Pins) {
    let (object, pins) = (object_file(), Pins::create());
    let maps: PathBuf = maps_dir(&pins.0);
    std::fs::create_dir_all(&maps).unwrap();
    let mut loader = EbpfLoader::new();
    for (name, size) in sizes {
        loader.map_max_entries(name, *size);
    }
    let loader = loader.default_map_pin_directory(&maps);
    earlier(&mut loader.load(&object).unwrap());
    let bpf = Bpf::load(&pins.0, super::object::small_maps()).unwrap();
    (bpf, pins)
}

#[test]
fn a_failed_write_is_reported_and_retried_unless_it_is_outdated() {
    let (mut bpf, _pins) = take_over(&[(names::PORTS, 1)], |_| {});
    let entry = tables().ports[&PORT_A];
    bpf.apply(MapUpdate::SetPort(1, entry)).unwrap();
    for ifindex in [2, 3] {
        let error = bpf.apply(MapUpdate::SetPort(ifindex, entry)).unwrap_err();
        assert!(error.to_string().contains(names::PORTS), "{error}");
    }
    bpf.retry();
    assert_eq!(bpf.backlog(), 2);
    for ifindex in [2, 1] {
        bpf.apply(MapUpdate::DelPort(ifindex)).unwrap();
    }
    assert_eq!(bpf.backlog(), 0);
    assert!(
        bpf.map_inspector()
            .unwrap()
            .contents()
            .unwrap()
            .ports
            .into_keys()
            .eq([3])
    );
}

#[test]
fn a_rule_set_that_lacks_an_entry_does_not_get_its_shorter_prefixes() {
    let (mut bpf, _pins) = take_over(&[(names::RULES, 2)], |_| {});
    let key = |table, value| RuleKey::new(table, Subject::IPV6, value, 128);
    for key in [key(1, 1), key(1, 2)] {
        bpf.apply(MapUpdate::SetRule(key, 7)).unwrap();
    }
    let written = |bpf: &Bpf| bpf.map_inspector().unwrap().contents().unwrap().rules;
    for key in [key(2, 1), RuleKey::any(2)] {
        bpf.apply(MapUpdate::SetRule(key, 7)).unwrap_err();
    }
    bpf.apply(MapUpdate::DelRule(key(1, 1))).unwrap();
    assert_eq!(written(&bpf), [(key(1, 2), 7), (key(2, 1), 7)].into());
    bpf.apply(MapUpdate::DelRule(key(1, 2))).unwrap();
    assert_eq!(written(&bpf), [(key(2, 1), 7), (RuleKey::any(2), 7)].into());
}

#[test]
fn every_vip_gets_its_reserved_slots_and_the_rest_when_there_is_room() {
    let (mut bpf, _pins) = take_over(&[(names::SLOTS, SLOTS)], |_| {});
    let table = |vip: u8| {
        let key = move |slot| SlotKey::new(VNI, map_v4([10, 0, 1, vip]), slot);
        let peer = Peer {
            mac: [vip; 6],
            ..Peer::default()
        };
        (0..SLOTS).map(move |slot| (key(slot), peer))
    };
    for (key, peer) in (1..=3).flat_map(table) {
        bpf.apply(MapUpdate::SetSlot(key, peer)).unwrap();
    }
    assert_eq!(bpf.backlog(), 2 * SLOTS as usize);
    let slots = bpf.map_inspector().unwrap().contents().unwrap().slots;
    for (key, peer) in (1..=3).flat_map(|vip| table(vip).take(RESERVED_SLOTS as usize)) {
        assert_eq!(slots.get(&key), Some(&peer));
    }
    for (key, _) in (2..=3).flat_map(table) {
        bpf.apply(MapUpdate::DelSlot(key)).unwrap();
    }
    assert_eq!(bpf.backlog(), 0);
    let slots: HashMap<_, _> = bpf
        .map_inspector()
        .unwrap()
        .contents()
        .unwrap()
        .slots
        .into_iter()
        .collect();
    assert_eq!(slots, table(1).collect());
}

#[test]
fn counters_and_conntrack_outlive_their_agent() {
    let sizes = [
        (names::DROPS, DropReason::ConntrackFull as u32),
        (names::CT_TCP, 200),
    ];
    let cpus = aya::util::nr_cpus().unwrap().get() as usize;
    let count = |earlier: &mut aya::Ebpf| {
        let drops = earlier.map_mut(names::DROPS).unwrap();
        let ones = PerCpuValues::try_from(vec![1_u64; cpus]).unwrap();
        let mut drops = PerCpuArray::try_from(drops).unwrap();
        drops.set(DropReason::Policy as u32, ones, 0).unwrap();
    };
    let (bpf, _pins) = take_over(&sizes, count);
    let drops = bpf.drops().unwrap();
    assert!(drops.contains(&(DropReason::Policy, cpus as u64)));
    assert!(drops.contains(&(DropReason::ConntrackQuota, 0)));
    assert_eq!(bpf.conntrack().unwrap().capacity, 100);
}
