use std::time::Duration;

use etherparse::{PacketBuilder, PacketBuilderStep, TcpHeader};
use overlay_common::counters::DropReason;
use overlay_common::echo;
use overlay_common::layout::{FdbEntry, FdbKey};
use overlay_common::punt::Reason;
use overlay_common::wire::map_v4;
use overlay_dataplane::tables::MapUpdate;

use super::packets::*;
use super::rig::*;

#[test]
fn an_unknown_source() {
    let mut rig = Rig::new();
    let frame = udp4(2, mac(11), v4(11), 10);
    let out = rig.uplink(Reason::UnknownSource, A, &frame);
    let update = MapUpdate::SetFdb(FdbKey::new(1, mac(2)), FdbEntry::remote(map_v4(A)));
    assert_eq!(out.updates, [update]);
    let sent = out.only();
    assert_eq!((sent.to, sent.inner), (To::Port(11), frame.clone()));

    rig.uplink(Reason::UnknownSource, B, &frame)
        .dropped(DropReason::WrongVtep);
    let own = udp4(12, mac(11), v4(11), 10);
    rig.uplink(Reason::UnknownSource, A, &own)
        .dropped(DropReason::WrongVtep);
    let stranger = udp4(99, mac(11), v4(11), 10);
    rig.uplink(Reason::UnknownSource, A, &stranger).nothing();
    rig.later(Duration::from_secs(1))
        .dropped(DropReason::UnknownSource);
    let gateway = udp4(1, mac(11), v4(11), 10);
    rig.uplink(Reason::UnknownSource, A, &gateway).nothing();
    rig.later(Duration::from_secs(1))
        .dropped(DropReason::UnknownSource);
    let mut group = frame;
    group[6] |= 1;
    rig.uplink(Reason::UnknownSource, A, &group)
        .dropped(DropReason::InnerSource);
}

#[test]
fn a_static_source() {
    let frame = udp4(4, mac(11), v4(11), 10);
    let out = Rig::new().uplink(Reason::UnknownSource, C, &frame);
    assert_eq!(out.only().to, To::Port(11));
}

#[test]
fn an_unknown_destination() {
    let mut rig = Rig::new();
    let frame = udp4(2, mac(12), v4(12), 10);
    let out = rig.uplink(Reason::UnknownDestination, A, &frame);
    let update = MapUpdate::SetFdb(FdbKey::new(1, mac(12)), FdbEntry::local(12));
    assert_eq!(out.updates, [update]);
    assert_eq!(out.only().to, To::Port(12));
    for (last, reason) in [
        (99, DropReason::UnknownDestination),
        (1, DropReason::UnknownDestination),
        (3, DropReason::NotLocal),
    ] {
        let frame = udp4(2, mac(last), v4(last), 10);
        rig.uplink(Reason::UnknownDestination, A, &frame)
            .dropped(reason);
    }
}

#[test]
fn a_hosts_syn_for_a_container_that_has_ended_is_refused() {
    let segment = |(src, dst): (u8, u8), is_v6: bool, (from, to): (u16, u16), sequence, window| {
        let eth = PacketBuilder::ethernet2(mac(src), mac(dst));
        let ip = match is_v6 {
            true => eth.ipv6(v6(src), v6(dst), 64),
            false => eth.ipv4(v4(src), v4(dst), 64),
        };
        ip.tcp(from, to, sequence, window)
    };
    let bytes = |segment: PacketBuilderStep<TcpHeader>, data: &[u8]| {
        let mut frame = Vec::new();
        segment.write(&mut frame, data).unwrap();
        frame
    };
    let mut rig = Rig::new();
    for is_v6 in [false, true] {
        let from = |src, dst| segment((src, dst), is_v6, (40_000, 80), 7, 1000);
        let syn = bytes(from(2, 99).syn(), b"abc");
        let out = rig.uplink(Reason::UnknownDestination, A, &syn);
        assert_eq!(out.drops, [DropReason::UnknownDestination]);
        let reset = segment((99, 2), is_v6, (80, 40_000), 0, 0).rst().ack(11);
        let sent = Vec::from_iter(out.sent.into_iter().map(|sent| (sent.to, sent.inner)));
        assert_eq!(sent, [(To::Vtep(A), bytes(reset, b""))]);

        // No SYN, one for the gateway, and one from a static VTEP.
        for (vtep, other) in [
            (A, from(2, 99).syn().ack(1)),
            (A, from(2, 1).syn()),
            (C, from(4, 99).syn()),
        ] {
            rig.uplink(Reason::UnknownDestination, vtep, &bytes(other, b""))
                .dropped(DropReason::UnknownDestination);
        }
    }
}

#[test]
fn outer_headers_are_checked() {
    let mut rig = Rig::new();
    let inner = udp4(2, mac(11), v4(11), 10);
    rig.uplink(Reason::UnknownSource, [192, 0, 2, 99], &inner)
        .dropped(DropReason::UnknownVtep);
    let frame = from_uplink(A, 0, Reason::UnknownSource, &inner);
    for (at, value, reason) in [
        (14, 0x46, DropReason::NotPunted),
        (23, 6, DropReason::NotPunted),
        (30, 1, DropReason::NotPunted),
        (36, 1, DropReason::NotPunted),
        (24, 1, DropReason::OuterChecksum),
        (42, 0, DropReason::VxlanFlags),
        (48, 9, DropReason::UnknownVni),
    ] {
        let mut frame = frame.clone();
        frame[at] = value;
        rig.handle(&frame).dropped(reason);
    }
    // If the kernel has segmented a super-packet, the lengths are those of the whole.
    let mut frame = frame.clone();
    frame[38..40].copy_from_slice(&60_000_u16.to_be_bytes());
    assert_eq!(rig.handle(&frame).only().inner, inner);
}

#[test]
fn congestion_met_on_the_way() {
    let mut rig = Rig::new();
    let mut inner = udp4(2, mac(11), v4(11), 10);
    let frame = from_uplink(A, 3, Reason::UnknownDestination, &inner);
    rig.handle(&frame).dropped(DropReason::EcnIllegal);
    inner[15] |= 2;
    // One's complement: the word grew by two.
    let sum = u16::from_be_bytes([inner[24], inner[25]]) - 2;
    inner[24..26].copy_from_slice(&sum.to_be_bytes());
    let frame = from_uplink(A, 3, Reason::UnknownDestination, &inner);
    assert_eq!(tos4(&rig.handle(&frame).only().inner), 3);
}

#[test]
fn the_answer_to_an_echo_from_the_data_port() {
    let mut rig = Rig::new();
    let mut message = echo::request(77)[8..].to_vec();
    rig.uplink(Reason::Echo, A, &message)
        .dropped(DropReason::MalformedEcho);
    message[..4].copy_from_slice(&[0, 0, 0, 1]);
    // On VNI 0, which is at the end of these headers.
    let mut frame = from_uplink(A, 0, Reason::Echo, &message);
    frame[46..49].fill(0);
    let out = rig.handle(&frame);
    out.nothing();
    assert_eq!(out.echoes, [77]);
    rig.handle(&frame[..65]).dropped(DropReason::MalformedEcho);
}
