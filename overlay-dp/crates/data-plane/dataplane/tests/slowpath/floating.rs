//! A floating address, which the containers behind ports 11 and 12 may have, and one on host A.

use std::net::IpAddr;
use std::time::Duration;

use etherparse::icmpv6::NeighborAdvertisementHeader;
use etherparse::{ArpOperation, Icmpv6Type};
use overlay_common::counters::DropReason;
use overlay_common::punt::Reason;
use overlay_dataplane::tables::PortOptions;

use super::packets::*;
use super::rig::*;

const FLOATING: [u8; 4] = [10, 0, 0, 200];
const FLOATING6: [u8; 16] = [0xfd, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 200];
const ALL_NODES: [u8; 16] = [0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1];
const VTEPS: [To; 3] = [To::Vtep(A), To::Vtep(B), To::Vtep(C)];

fn rig() -> Rig {
    let mut rig = Rig::new();
    for last in [11, 12] {
        let options = PortOptions {
            floating: vec![IpAddr::from(FLOATING), IpAddr::from(FLOATING6)],
            ..PortOptions::default()
        };
        let endpoint = endpoint(1, last);
        let port = u32::from(last);
        rig.tables.port_up_with(port, &endpoint, options).unwrap();
    }
    rig
}

fn announcement(last: u8) -> Vec<u8> {
    arp(ArpOperation::REQUEST, last, FLOATING, FLOATING)
}

/// Who hears a container on host B ask for the address.
fn asked(rig: &mut Rig) -> Vec<To> {
    let question = arp(ArpOperation::REQUEST, 3, v4(3), FLOATING);
    let sent = rig.uplink(Reason::Flood, B, &question).sent;
    sent.into_iter().map(|sent| sent.to).collect()
}

#[test]
fn announcements_reach_everybody() {
    let mut rig = rig();
    let reply = arp(ArpOperation::REPLY, 11, FLOATING, FLOATING);
    let all = [&[To::Port(12)][..], &VTEPS].concat();
    for (reason, frame) in [
        (Reason::UnknownNeighbour, announcement(11)),
        (Reason::Flood, reply),
    ] {
        rig.port(reason, &frame).flooded(&all, &frame);
    }
    let flags = NeighborAdvertisementHeader {
        router: false,
        solicited: false,
        r#override: true,
    };
    let option = [&[2, 1][..], &mac(11)].concat();
    let payload = [&FLOATING6[..], &option].concat();
    let kind = Icmpv6Type::NeighborAdvertisement(flags);
    let message = icmp6(FLOATING6, ALL_NODES, kind, &payload);
    let to = (FLOATING6, [0x33, 0x33, 0, 0, 0, 1], ALL_NODES);
    let frame = ip6(to, 255, 58, &message);
    rig.port(Reason::Flood, &frame).flooded(&all, &frame);
}

#[test]
fn others_can_not_announce_it() {
    let mut rig = Rig::new();
    let out = rig.port(Reason::UnknownNeighbour, &announcement(11));
    out.dropped(DropReason::SpoofedNeighbour);
}

#[test]
fn who_announced_it_last_is_asked() {
    let mut rig = rig();
    let both = [To::Port(11), To::Port(12)];
    assert_eq!(asked(&mut rig), both, "nobody has announced it");
    for last in [11, 12, 11] {
        rig.handle(&from_port(
            last.into(),
            1,
            Reason::UnknownNeighbour,
            &announcement(last),
        ));
        assert_eq!(asked(&mut rig), [To::Port(last.into())]);
    }
    // It moves to another host. Its announcement reaches those who had the address, too.
    let out = rig.uplink(Reason::Flood, A, &announcement(2));
    out.flooded(&both, &announcement(2));
    assert_eq!(asked(&mut rig), []);
    let question = arp(ArpOperation::REQUEST, 11, v4(11), FLOATING);
    rig.port(Reason::UnknownNeighbour, &question)
        .flooded(&VTEPS, &question);
    // That one is gone.
    rig.tables.endpoint_down(A.into(), &endpoint(1, 2));
    assert_eq!(asked(&mut rig), both);
}

/// Lets seconds pass, in which the containers behind `having` answer probes for the IPv4 address.
/// Returns the frames that host B gets.
fn pass(rig: &mut Rig, seconds: usize, having: &[u8]) -> Vec<Vec<u8>> {
    let mut all = Vec::new();
    for _ in 0..seconds {
        rig.now += Duration::from_secs(1);
        let mut out = rig.tick();
        for &last in having {
            let is_its =
                |sent: &&Sent| sent.to == To::Port(last.into()) && sent.inner.ends_with(&FLOATING);
            let probe = &out.sent.iter().find(is_its).expect("a probe").inner;
            let mut reply = arp(ArpOperation::REPLY, last, FLOATING, [0; 4]);
            reply[..6].copy_from_slice(&probe[6..12]);
            let reply = from_port(last.into(), 1, Reason::UnknownDestination, &reply);
            rig.handle_into(&reply, &mut out);
        }
        assert_eq!(out.drops, []);
        let to_b = out.sent.into_iter().filter(|sent| sent.to == To::Vtep(B));
        all.extend(to_b.map(|sent| sent.inner));
    }
    all.dedup();
    all
}

/// The frame by which a host says that the container with `mac(last)` has given up the address.
fn release(last: u8) -> Vec<u8> {
    let mut frame = arp(ArpOperation::REQUEST, last, [0; 4], FLOATING);
    frame[..6].copy_from_slice(&[3, 0x42, 0, 0, 0, 0]);
    frame
}

const NONE: [Vec<u8>; 0] = [];

#[test]
fn a_holder_that_stops_answering_is_released() {
    let mut rig = rig();
    rig.port(Reason::UnknownNeighbour, &announcement(11));
    assert_eq!(pass(&mut rig, 10, &[]), NONE, "it has never answered");
    assert_eq!(pass(&mut rig, 10, &[11]), NONE);
    assert_eq!(pass(&mut rig, 2, &[]), NONE);
    assert_eq!(pass(&mut rig, 1, &[11]), NONE, "two probes were lost");
    assert_eq!(pass(&mut rig, 10, &[]), [release(11)]);
    assert_eq!(pass(&mut rig, 10, &[]), NONE);
    assert_eq!(asked(&mut rig), [To::Port(11), To::Port(12)]);
}

#[test]
fn a_candidate_follows_a_holder_that_was_released() {
    let mut rig = rig();
    rig.uplink(Reason::Flood, A, &announcement(2));
    rig.uplink(Reason::Flood, B, &release(3)).nothing();
    assert_eq!(pass(&mut rig, 10, &[12]), NONE, "the holder is another");
    rig.uplink(Reason::Flood, A, &release(2)).nothing();
    assert_eq!(pass(&mut rig, 10, &[12]), [announcement(12)]);
    assert_eq!(asked(&mut rig), [To::Port(12)]);
    assert_eq!(pass(&mut rig, 10, &[11, 12]), NONE);
    // Other hosts may have missed that the address is here.
    rig.uplink(Reason::Flood, B, &release(3)).nothing();
    assert_eq!(pass(&mut rig, 10, &[11, 12]), [announcement(12)]);
}

#[test]
fn a_host_that_returns_hears_only_what_it_has_missed() {
    let mut rig = rig();
    let before = rig.now;
    rig.port(Reason::UnknownNeighbour, &announcement(11));
    pass(&mut rig, 10, &[11]);
    rig.slow.host_returned(rig.now);
    assert_eq!(pass(&mut rig, 10, &[11]), NONE);
    rig.slow.host_returned(before);
    assert_eq!(pass(&mut rig, 10, &[11]), [announcement(11)]);
    let before = rig.now;
    pass(&mut rig, 10, &[]);
    rig.slow.host_returned(before);
    assert_eq!(pass(&mut rig, 10, &[]), [release(11)]);
}
