//! The peers' state machines, in virtual time.

mod world;

use overlay_api::DataPath;
use overlay_dataplane::tables::AgentState;

use super::Action::{FallBack, ResolveNeighbour, Withdraw};
use super::*;
use world::{GATEWAY, PEER, PRIVATE, PUBLIC, World, host, via};

/// Returns a peer behind NAT at the moment when its private address is found silent.
fn failing_peer() -> World {
    let mut world = World::new(PEER.path_addr());
    world.mtu = 0;
    while world.table.probes.data_path(PRIVATE) != DataPath::Silent {
        assert_eq!(world.run(10), []);
        assert!(world.now < Duration::from_secs(10));
    }
    world
}

#[test]
fn the_maps_follow_the_route_and_the_measured_mtu() {
    let mut world = World::new(PRIVATE);
    assert_eq!(world.map_mtu, Some(1450));
    world.mtu = 1400;
    world.run(12_000);
    assert_eq!(world.map_mtu, Some(1350));
    world.set_route(Route::default());
    assert_eq!(world.table.next_hop(PRIVATE), None);
    // The old MTU is the best guess for a new route, which is measured at once.
    world.mtu = 1500;
    world.set_route(via(PRIVATE, true));
    assert_eq!(world.table.next_hop(PRIVATE).unwrap().mtu, 1350);
    world.run(2_000);
    assert_eq!(world.map_mtu, Some(1450));
}

#[test]
fn only_a_nat_path_gets_more_than_it_carries() {
    let (mut world, path) = (World::new(PRIVATE), PEER.path_addr());
    assert_eq!(world.table.next_hop(PRIVATE).unwrap().mtu, 1450);
    world.table.remove_vtep(PRIVATE, world.now);
    world.table.set_host(host(PEER, path), path, world.now);
    world
        .table
        .set_route(path, via(path, true), &|_| None, world.now);
    assert_eq!(world.table.inner_mtu(path), Some(1230));
    world.mtu = 1400;
    world.run(20_000);
    assert_eq!(world.table.inner_mtu(path), Some(1350));
    assert_eq!(
        world.map_mtu.map(overlay_common::esp::inner_mtu),
        Some(1500)
    );
}

#[test]
fn tasks_drain_after_a_lasting_silence_but_not_during_a_restart() {
    let mut world = World::new(PRIVATE);
    // Each step has the agent's state, its duration, and whether the tasks drain afterwards.
    for (step, (is_up, millis, drains)) in [
        (false, 2_900, false),
        (true, 10_000, false),
        (false, 3_100, true),
        // An agent that fails at each start doesn't bring its tasks back.
        (true, 1_900, true),
        (false, 10_000, true),
        (true, 2_100, false),
    ]
    .into_iter()
    .enumerate()
    {
        if is_up {
            world.agent_up();
        } else {
            world.agent_down();
        }
        assert_eq!(world.run(millis), []);
        assert_eq!(world.is_silent, drains, "step {step}");
        let state = world.table.agent_state(PRIVATE);
        assert_eq!(state == AgentState::Silent, drains);
        assert_eq!(state == AgentState::Up, is_up && !drains);
    }
}

#[test]
fn endpoints_stay_until_neither_agent_nor_data_path_answers() {
    let mut world = World::new(PRIVATE);
    assert_eq!(world.table.forwarding_without_agent(), []);
    world.agent_down();
    assert_eq!(world.run(60_000), []);
    assert_eq!(world.table.forwarding_without_agent(), [PEER]);
    let last_reply = world.table.last_reply(PEER).unwrap();
    assert!(world.now - last_reply < Duration::from_millis(1200));
    world.agent_down();
    world.mtu = 0;
    assert_eq!(world.run(5_000), [Withdraw(PEER)]);
    assert_eq!(world.table.forwarding_without_agent(), []);
    assert_eq!(world.table.last_reply(PEER), Some(last_reply));
    assert_eq!(world.agent_up(), Some(Duration::from_secs(65)));
    assert_eq!(world.agent_up(), None);
}

#[test]
fn endpoints_that_return_are_withdrawn_again_only_while_the_agent_is_down() {
    let mut world = World::new(PRIVATE);
    world.mtu = 0;
    world.agent_down();
    assert_eq!(world.run(500), [Withdraw(PEER)]);
    world.table.on_resync(PEER, world.now);
    assert_eq!(world.run(500), [Withdraw(PEER)]);
    world.agent_up();
    world.table.on_resync(PEER, world.now);
    assert_eq!(world.run(60_000), []);
}

#[test]
fn a_local_fault_defers_the_verdict() {
    let faults: [fn(&mut World); 3] = [
        |world| world.set_uplink_usable(false),
        |world| world.set_route(Route::default()),
        |world| world.set_route(via(GATEWAY, false)),
    ];
    for fault in faults {
        for (mtu, expected) in [(0, vec![Withdraw(PEER)]), (1500, vec![])] {
            let mut world = World::new(PRIVATE);
            fault(&mut world);
            world.mtu = 0;
            world.agent_down();
            assert_eq!(world.run(30_000), []);
            world.mtu = mtu;
            world.set_uplink_usable(true);
            world.set_route(via(GATEWAY, true));
            assert_eq!(world.run(500), expected);
        }
    }
}

#[test]
fn a_silent_neighbour_is_resolved_again_and_is_no_local_fault() {
    let mut world = World::new(PRIVATE);
    world.set_route(via(PRIVATE, false));
    world.mtu = 0;
    assert_eq!(world.run(5_000), [ResolveNeighbour(PRIVATE, 7)]);
    world.agent_down();
    assert_eq!(
        world.run(500),
        [Withdraw(PEER), ResolveNeighbour(PRIVATE, 7)]
    );
}

#[test]
fn of_two_hosts_with_one_address_the_one_that_is_down_is_withdrawn() {
    for heir in [HostId(1), HostId(3)] {
        let mut world = World::new(PRIVATE);
        world
            .table
            .set_host(host(heir, PRIVATE), PRIVATE, world.now);
        world.mtu = 0;
        world.agent_down();
        assert_eq!(world.run(500), [Withdraw(PEER)]);
        let old = world.table.set_host(host(PEER, PUBLIC), PUBLIC, world.now);
        assert_eq!(old, Some(PRIVATE));
        assert!(
            world
                .table
                .peers_at(PRIVATE)
                .map(|it| it.host().id)
                .eq([heir])
        );
    }
}

#[test]
fn a_silent_private_address_falls_back_to_the_nat_path() {
    let mut world = failing_peer();
    assert_eq!(world.run(4_400), []);
    assert_eq!(world.run(200), [FallBack(PEER)]);
    let path = PEER.path_addr();
    world.table.set_host(host(PEER, path), path, world.now);
    assert_eq!(world.run(60_000), []);
}

#[test]
fn cleartext_in_a_lan_only_goes_to_the_proven_neighbour() {
    let mut other_machine = via(PRIVATE, true);
    other_machine.hop.as_mut().unwrap().dst_mac = Some([6; 6]);
    for route in [other_machine, via(GATEWAY, true)] {
        let mut world = World::new(PEER.path_addr());
        assert_eq!(world.map_mtu, Some(1450));
        world.set_route(route);
        assert_eq!(world.table.next_hop(PRIVATE), None);
        assert_eq!(world.run(10), [FallBack(PEER)]);
    }
    assert_eq!(failing_peer().map_mtu, None);
}

#[test]
fn a_private_address_that_has_never_answered_falls_back_too() {
    let mut world = World::new(PEER.path_addr());
    world.table.remove_vtep(PRIVATE, world.now);
    world.mtu = 0;
    world.set_route(via(PRIVATE, true));
    assert_eq!(world.run(5_000), [FallBack(PEER)]);
}

#[test]
fn without_a_nat_path_there_is_no_fallback() {
    for default_addr in [PRIVATE, PUBLIC] {
        let mut world = World::new(default_addr);
        world.mtu = 0;
        assert_eq!(world.run(60_000), []);
    }
}

#[test]
fn a_reply_or_a_removal_cancels_the_fallback() {
    let changes: [fn(&mut World); 3] = [
        |world| world.mtu = 1500,
        |world| drop(world.table.remove_host(PEER)),
        |world| world.table.remove_vtep(PRIVATE, world.now),
    ];
    for change in changes {
        let mut world = failing_peer();
        world.run(3_000);
        change(&mut world);
        assert_eq!(world.run(60_000), []);
        assert_eq!(world.table.deadline(), None);
    }
}

#[test]
fn the_fallback_waits_for_a_live_agent() {
    let mut world = failing_peer();
    world.swim = MemberState::Suspect;
    assert_eq!(world.run(10_000), []);
    world.agent_down();
    assert_eq!(world.run(60_000), [Withdraw(PEER)]);
    // After the outage, the private address gets the whole delay again.
    world.agent_up();
    assert_eq!(world.run(4_400), []);
    assert_eq!(world.run(200), [FallBack(PEER)]);
}

#[test]
fn cleartext_is_exposed_only_across_the_internet() {
    let lan = [("198.51.100.0/24".parse().unwrap(), "eth0".to_owned())];
    for (vtep, lans, is_vpn, expected) in [
        (PUBLIC, &lan[..0], false, Cleartext::Exposed),
        (PUBLIC, &lan[..], false, Cleartext::Trusted),
        (PUBLIC, &lan[..0], true, Cleartext::Trusted),
        (PRIVATE, &lan[..0], false, Cleartext::Trusted),
        (PEER.path_addr(), &lan[..0], true, Cleartext::Never),
    ] {
        let (peer, site) = (Peer::new(host(PEER, vtep), vtep), Site { lans, is_vpn });
        assert_eq!(peer.cleartext(site), expected, "{vtep} {site:?}");
    }
}

#[test]
fn a_silent_data_path_is_a_fault_if_it_is_needed_and_the_agent_is_alive() {
    let faults = |world: &World, is_connected| {
        [(true, true), (false, false), (false, true)].map(|(shares_cleartext, has_encrypted)| {
            let usage = || Usage {
                shares_cleartext,
                has_encrypted,
            };
            world.status(is_connected).data_path_fault(usage).is_some()
        })
    };
    let mut world = World::new(PRIVATE);
    assert_eq!(faults(&world, true), [false; 3]);
    world.mtu = 0;
    world.run(5_000);
    assert_eq!(faults(&world, true), [true, true, false]);
    assert_eq!(faults(&world, false), [true, false, false]);
    world.agent_down();
    assert_eq!(faults(&world, true), [false; 3]);
}

#[test]
fn lost_esp_packets_are_a_fault_while_the_agent_is_alive() {
    let fault = |world: &World| world.status(true).esp_fault(&host(HostId(1), PUBLIC));
    let mut world = World::new(PRIVATE);
    assert_eq!(fault(&world), None);
    let verdict = EspVerdict {
        outbound: Some(false),
        inbound_lost: false,
    };
    world.table.set_esp(PEER, verdict);
    // A repair sets all hosts again.
    world
        .table
        .set_host(host(PEER, PRIVATE), PRIVATE, world.now);
    assert!(fault(&world).unwrap().contains("from host1 to host2"));
    world.agent_down();
    assert_eq!(fault(&world), None);
}
