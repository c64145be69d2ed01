//! Addresses that get another MAC are announced to this host's ports.

use std::net::IpAddr;
use std::time::Duration;

use etherparse::{ArpOperation, Icmpv6Type};
use overlay_common::counters::DropReason;
use overlay_common::layout::NeighbourKey;
use overlay_common::punt::Reason;
use overlay_common::wire::map_v4;
use overlay_core::model::Endpoint;

use super::packets::*;
use super::rig::*;

/// An endpoint with the MAC of `last`, and the IPv4 address of `address`.
fn with_address(last: u8, address: u8) -> Endpoint {
    Endpoint {
        ips: vec![v4(address).into()],
        ..endpoint(1, last)
    }
}

/// Does what the agent does after a change, and returns what is sent in the next second.
fn sent(rig: &mut Rig) -> Out {
    while let Some(address) = rig.tables.poll_moved() {
        rig.slow.announce(address);
    }
    let (mut all, end) = (Out::default(), rig.now + Duration::from_secs(1));
    while let Some(due) = rig.slow.due().filter(|due| *due < end) {
        rig.now = rig.now.max(due);
        let out = rig.tick();
        assert!(out.sent.len() <= 64, "a burst of {}", out.sent.len());
        all.sent.extend(out.sent);
    }
    all
}

fn announcement(last: u8, address: u8) -> Vec<u8> {
    arp(ArpOperation::REQUEST, last, v4(address), v4(address))
}

const PORTS: [To; 2] = [To::Port(11), To::Port(12)];

#[test]
fn new_addresses_and_the_same_mac_cost_no_frame() {
    let mut rig = Rig::new();
    rig.tables.endpoint_down(A.into(), &endpoint(1, 2));
    for last in [2, 50] {
        rig.tables
            .endpoint_up(B.into(), &endpoint(1, last))
            .unwrap();
    }
    sent(&mut rig).nothing();
}

#[test]
fn a_reused_address_is_announced_whoever_gets_it() {
    let mut rig = Rig::new();
    rig.tables.endpoint_down(A.into(), &endpoint(1, 2));
    sent(&mut rig).nothing();
    rig.now += Duration::from_secs(86_400);
    let remote = with_address(50, 2);
    rig.tables.endpoint_up(B.into(), &remote).unwrap();
    sent(&mut rig).flooded(&PORTS, &announcement(50, 2));

    rig.tables.endpoint_down(B.into(), &remote);
    rig.tables.port_up(13, &with_address(51, 2)).unwrap();
    sent(&mut rig).flooded(&PORTS, &announcement(51, 2));

    rig.tables.port_down(13);
    let Endpoint { vni, mac, ips, .. } = with_address(2, 2);
    rig.tables.service_set(vni, "web", mac, &ips).unwrap();
    sent(&mut rig).flooded(&PORTS, &announcement(2, 2));
}

#[test]
fn ipv6_addresses_get_an_unsolicited_advertisement() {
    let mut rig = Rig::new();
    let address: IpAddr = "fd04::99".parse().unwrap();
    for last in [50, 51] {
        let next = Endpoint {
            name: "db".to_owned(),
            ips: vec![address],
            ..endpoint(4, last)
        };
        rig.tables.endpoint_up(A.into(), &next).unwrap();
    }
    let sent = sent(&mut rig).only();
    assert_eq!(sent.to, To::Port(41));
    let message = parse_icmp6(&sent.inner);
    let Icmpv6Type::NeighborAdvertisement(flags) = message.kind else {
        panic!("{:?}", message.kind)
    };
    assert!(flags.r#override && !flags.solicited);
    assert_eq!(IpAddr::from(message.src), address);
    assert_eq!(
        message.payload,
        [&message.src[..], &[2, 1], &mac(51)].concat()
    );
}

#[test]
fn a_mac_that_was_learnt_elsewhere_is_corrected() {
    let mut rig = Rig::new();
    let address = NeighbourKey::new(1, map_v4(v4(50)));
    rig.tables.neighbour_seen(address, mac(3));
    rig.tables.endpoint_up(A.into(), &endpoint(1, 50)).unwrap();
    sent(&mut rig).flooded(&PORTS, &announcement(50, 50));
}

#[test]
fn a_frame_to_an_earlier_mac_arrives_and_its_sender_is_told() {
    let mut rig = Rig::new();
    let earlier = [0x82, 7, 10, 0, 0, 12];
    let out = rig.port(Reason::UnknownDestination, &udp4(11, earlier, v4(12), 10));
    let sent = Vec::from_iter(out.sent.into_iter().map(|sent| (sent.to, sent.inner)));
    let expected = [announcement(12, 12), udp4(11, mac(12), v4(12), 10)];
    assert_eq!(sent, Vec::from_iter(PORTS.into_iter().zip(expected)));

    let to_another = udp4(11, mac(99), v4(12), 10);
    rig.port(Reason::UnknownDestination, &to_another)
        .dropped(DropReason::UnknownDestination);
}

#[test]
fn many_ports_are_told_in_batches() {
    let mut rig = Rig::new();
    let mut ports = PORTS.to_vec();
    for last in 100..=250 {
        rig.tables.port_up(last.into(), &endpoint(1, last)).unwrap();
        ports.push(To::Port(last.into()));
    }
    rig.tables.endpoint_down(A.into(), &endpoint(1, 2));
    rig.tables
        .endpoint_up(A.into(), &with_address(50, 2))
        .unwrap();
    sent(&mut rig).flooded(&ports, &announcement(50, 2));
}
