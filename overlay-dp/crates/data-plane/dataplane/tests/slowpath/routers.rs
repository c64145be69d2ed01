//! What every container sends when it starts, and that only few others need.

use std::time::Duration;

use overlay_common::counters::DropReason;
use overlay_common::punt::Reason;
use overlay_core::model::{Endpoint, MacAddr, Multicast};
use overlay_dataplane::slowpath::{FloodLimit, SlowPath};

use super::packets::*;
use super::rig::*;

const ALL_ROUTERS: [u8; 16] = [0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2];
const SOLICITATION: u8 = 133;
const ADVERTISEMENT: u8 = 134;
const VTEPS: [To; 3] = [To::Vtep(A), To::Vtep(B), To::Vtep(C)];

/// A rig for each mode that doesn't flood.
fn rigs() -> [Rig; 2] {
    [Multicast::Snoop, Multicast::Off].map(|mode| {
        let mut rig = Rig::new();
        rig.multicast(Some(mode));
        rig.tick();
        rig
    })
}

fn message(src: u8, icmp_type: u8) -> Vec<u8> {
    let addresses = (v6(src), group_mac(ALL_ROUTERS.into()), ALL_ROUTERS);
    let mut frame = ip6(addresses, 255, 58, &[icmp_type, 0, 0, 0, 0, 0, 0, 0]);
    frame[6..12].copy_from_slice(&mac(src));
    frame
}

fn send(rig: &mut Rig, ifindex: u32, frame: &[u8]) -> Out {
    rig.handle(&from_port(ifindex, 1, Reason::Flood, frame))
}

/// Checks which ports get a solicitation from port 11, and one from another host.
#[track_caller]
fn solicitations_reach(rig: &mut Rig, ports: &[To]) {
    let (local, remote) = (message(11, SOLICITATION), message(2, SOLICITATION));
    send(rig, 11, &local).flooded(&[ports, &VTEPS].concat(), &local);
    let out = rig.uplink(Reason::Flood, A, &remote);
    out.flooded(ports, &remote);
}

#[test]
fn solicitations_reach_members_of_the_routers_group() {
    for mut rig in rigs() {
        send(&mut rig, 12, &report_mld(12, &[(4, GROUP6, 0)]));
        solicitations_reach(&mut rig, &[]);
        let join = report_mld(12, &[(4, GROUP6, 0), (4, ALL_ROUTERS, 0)]);
        assert_eq!(send(&mut rig, 12, &join).drops, []);
        solicitations_reach(&mut rig, &[To::Port(12)]);
        // The next container with this ifindex is no router.
        rig.tables.port_down(12);
        solicitations_reach(&mut rig, &[]);
        rig.tick();
        rig.tables.port_up(12, &endpoint(1, 12)).unwrap();
        solicitations_reach(&mut rig, &[]);
    }
}

#[test]
fn solicitations_reach_a_port_that_has_advertised() {
    for mut rig in rigs() {
        let advertisement = message(12, ADVERTISEMENT);
        let all = [&[To::Port(11)], &VTEPS[..]].concat();
        send(&mut rig, 12, &advertisement).flooded(&all, &advertisement);
        rig.now += Duration::from_secs(3600);
        rig.tick();
        solicitations_reach(&mut rig, &[To::Port(12)]);
    }
}

#[test]
fn a_new_agent_queries_for_routers_although_multicast_is_off() {
    let [_, mut rig] = rigs();
    rig.slow = SlowPath::new(FloodLimit::default());
    let queries = rig.tick().sent;
    let ports: Vec<_> = queries.iter().map(|sent| sent.to.clone()).collect();
    assert_eq!(ports, [To::Port(11), To::Port(12)]);
    assert_eq!(queries[1].inner[38..54], ALL_ROUTERS);
    send(&mut rig, 12, &report_mld(12, &[(2, ALL_ROUTERS, 0)])).nothing();
    solicitations_reach(&mut rig, &[To::Port(12)]);
    // The group is still off for everything else.
    assert_eq!(rig.slow.members(), []);
    let data = udp6(11, group_mac(ALL_ROUTERS.into()), ALL_ROUTERS, 40);
    send(&mut rig, 11, &data).dropped(DropReason::MulticastOff);
}

#[test]
fn no_router_is_left_out_when_there_are_too_many() {
    let [_, mut rig] = rigs();
    for ifindex in 1000..2025_u32 {
        let [.., high, low] = ifindex.to_be_bytes();
        let own = [2, 0, 0, 0, high, low];
        let router = Endpoint {
            mac: MacAddr(own),
            ..endpoint(1, 100)
        };
        rig.tables.port_up(ifindex, &router).unwrap();
        let mut join = mld(100, [0; 16], ALL_ROUTERS, &join_v1());
        join[6..12].copy_from_slice(&own);
        send(&mut rig, ifindex, &join).nothing();
    }
    let out = rig.uplink(Reason::Flood, A, &message(2, SOLICITATION));
    assert!(out.sent.iter().any(|sent| sent.to == To::Port(2024)));
}

/// An MLDv1 report for the routers' group.
fn join_v1() -> Vec<u8> {
    [&[131, 0, 0, 0, 0, 0, 0, 0][..], &ALL_ROUTERS].concat()
}

#[test]
fn detection_of_an_own_address_only_leaves_the_cluster() {
    for mut rig in rigs() {
        let own = solicitation([0; 16], 255, v6(11), &[]);
        let out = rig.port(Reason::UnknownNeighbour, &own);
        out.flooded(&[To::Vtep(C)], &own);
        let unknown = solicitation([0; 16], 255, v6(99), &[]);
        let out = rig.port(Reason::UnknownNeighbour, &unknown);
        out.flooded(&[&[To::Port(12)], &VTEPS[..]].concat(), &unknown);
    }
}

#[test]
fn a_host_with_a_containers_address_does_not_announce_it() {
    let mut rig = Rig::new();
    let router = Endpoint {
        router: true,
        ips: Vec::new(),
        ..endpoint(1, 13)
    };
    rig.tables.port_up(13, &router).unwrap();
    let mut resolve = |target| {
        let request = arp(etherparse::ArpOperation::REQUEST, 13, v4(11), v4(target));
        rig.handle(&from_port(13, 1, Reason::UnknownNeighbour, &request))
    };
    assert_eq!(resolve(11).only().to, To::Port(13));
    resolve(99).dropped(DropReason::UnknownDestination);
}
