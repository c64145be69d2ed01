//! What keeps networks and the host's loopback closed without our nftables table.

use overlay_common::counters::DropReason;
use overlay_common::layout::{
    FDB_ROUTER, FdbEntry, FdbKey, MARK_ADMITTED, MARK_UNFILTERED, PORT_ROUTER,
};
use overlay_common::punt::Kind;

use super::checks::*;
use super::frames::*;
use super::object::{Beside, Hook, Object, PORT, UPLINK};
use super::world::*;

/// The world in which this port is the host's router port.
fn with_router(ifindex: u32, ip: Ip4) -> Object {
    let mut tables = tables();
    tables.ports.get_mut(&ifindex).unwrap().flags = PORT_ROUTER;
    let entry = FdbEntry::local(ifindex).with(FDB_ROUTER);
    tables.fdb.insert(FdbKey::new(VNI, mac(ip)), entry);
    Object::load(&tables)
}

#[test]
fn the_host_only_forwards_marked_packets_into_a_network() {
    let mut object = with_router(PORT_A, A);
    let datagram = udp(1000, 2000, b"hello");
    let unfiltered = Some(MARK_ADMITTED | MARK_UNFILTERED);
    for (src, mark) in [
        (A, Some(0)),
        (NOBODY, Some(0)),
        (NOBODY, unfiltered),
        // The marks of NetBird and Mullvad.
        (NOBODY, Some(0x1_bd20)),
        (NOBODY, Some(0x6d6f_6c65)),
        (NOBODY, Some(0x1000)),
        (NOBODY, None),
    ] {
        let v6 = ipv6(ip6(src), ip6(R), 0, UDP, 64, &datagram);
        for frame in [
            to(R, &ipv4(src, R, 0, UDP, &datagram)),
            eth(mac(R), mac(A), IP6, &v6),
        ] {
            let beside = Beside {
                mark,
                ..Beside::default()
            };
            let outcome = object.run_with(Hook::PortTc, &frame, beside).unwrap();
            let refused = (src != A && mark.is_some()).then_some(DropReason::NotAdmitted);
            assert_eq!(outcome.drops, refused.as_slice(), "{src:?} {mark:?}");
        }
    }
}

#[test]
fn nothing_from_a_network_reaches_the_hosts_loopback() {
    let mut object = with_router(PORT_B, B);
    for dst in [[127, 0, 0, 1], [127, 9, 9, 9], B] {
        let frame = |to, src| {
            eth(
                to,
                mac(src),
                IP,
                &ipv4(src, dst, 0, UDP, &udp(1, 2, b"hello")),
            )
        };
        let flooded = from_agent(Kind::ToPort, PORT_B, VTEP, &frame(BROADCAST, A));
        for (hooks, frame) in [
            (&PORT[..], frame(mac(B), A)),
            (&UPLINK, from_r(&frame(mac(B), R))),
            (&[Hook::AgentTc], flooded),
        ] {
            let refused = (dst != B).then_some(DropReason::NotAdmitted);
            for &hook in hooks {
                let outcome = object.run(hook, &frame);
                assert_eq!(outcome.drops, refused.as_slice(), "{hook:?} {dst:?}");
            }
        }
    }
}
