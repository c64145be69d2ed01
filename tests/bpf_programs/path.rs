//! Hosts that are known by their path addresses. Nothing passes to or from them in the clear, even
//! on a network that isn't encrypted.

use overlay_common::counters::{DropReason, Stat};
use overlay_common::layout::{FdbEntry, FdbKey, VtepEntry};
use overlay_common::punt::{self, Kind};
use overlay_common::wire::{Family, Ip16, PATH_PREFIX};

use super::checks::{IP6, drops, inner_to_a, udp_to};
use super::frames::vxlan6;
use super::object::{Action, Hook, Object, PORT, UPLINK};
use super::world::{R, VNI, VTEP, VTEP_R, mac, tables_over, vtep6};

/// The path address of R's host.
fn path_addr() -> Ip16 {
    std::array::from_fn(|at| PATH_PREFIX.get(at).copied().unwrap_or(7))
}

fn load(family: Family) -> Object {
    let mut tables = tables_over(family);
    let place = FdbEntry::remote(path_addr());
    tables.fdb.insert(FdbKey::new(VNI, mac(R)), place);
    let entry = VtepEntry {
        src_ip: path_addr(),
        ifindex: 1,
        mtu: 1400,
        src_mac: [0; 6],
        dst_mac: [0; 6],
    };
    tables.vteps.insert(path_addr(), entry);
    Object::load(&tables)
}

fn between(src: Ip16, dst: Ip16, inner: &[u8]) -> Vec<u8> {
    let mut frame = vxlan6(VTEP_R, VTEP, 0, VNI, inner);
    frame[22..54].copy_from_slice(&[src, dst].concat());
    frame
}

fn marked(kind: Kind, mut frame: Vec<u8>) -> Vec<u8> {
    frame[..14].copy_from_slice(&punt::encode(kind, None, 0, IP6));
    frame
}

#[test]
fn frames_for_a_path_go_to_the_crypt_workers() {
    for family in [Family::V4, Family::V6] {
        let mut object = load(family);
        let of_agent = marked(Kind::ToVtep, between(path_addr(), path_addr(), &udp_to(R)));
        let of_ports = PORT.map(|hook| (hook, udp_to(R)));
        for (hook, frame) in of_ports.into_iter().chain([(Hook::AgentTc, of_agent)]) {
            let outcome = object.run(hook, &frame);
            assert_eq!(outcome.action, Action::Redirect, "{hook:?}");
            assert_eq!(outcome.stats.last(), Some(&Stat::ToSeal), "{hook:?}");
            assert_eq!(outcome.bytes[38..54], path_addr());
        }
    }
}

#[test]
fn only_decrypted_frames_come_from_a_path() {
    let mut object = load(Family::V6);
    let forged = between(path_addr(), vtep6(VTEP), &inner_to_a());
    drops(&mut object, &UPLINK, DropReason::UnknownVtep, &forged);
    let frame = between(path_addr(), path_addr(), &inner_to_a());
    for hook in UPLINK {
        assert_eq!(object.run(hook, &frame).action, Action::Pass);
    }
    let outcome = object.run(Hook::AgentTc, &marked(Kind::Opened, frame));
    assert_eq!(
        (outcome.action, outcome.bytes),
        (Action::Redirect, inner_to_a())
    );
}
