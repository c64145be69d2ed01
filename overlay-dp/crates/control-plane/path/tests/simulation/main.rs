//! Paths between hosts behind all kinds of NAT, in virtual time. Each host has a site of its own.
//!
//! ```text
//!   relay (public)   relay (1:1 NAT)
//!          \          /
//!            internet
//!        /   |    |    \    \
//!    cloud  home  home  symmetric  office
//! ```
//!
//! `SEEDS=1000` runs more cases.

mod nat;
mod world;

use std::time::Duration;

use nat::Kind::{self, Home, Office, OneToOne, Public, Symmetric};
use overlay_core::model::HostId;
use overlay_path::wire::{Address, Channel, Header};
use overlay_path::{Link, Obstacle, Received, Refusal, Remote, Way};
use rand::RngExt;
use world::World;

const SITES: [Kind; 7] = [Public, OneToOne, OneToOne, Home, Home, Symmetric, Office];
const RELAYS: usize = 2;
const HOME: usize = 3;
const SYMMETRIC: usize = 5;
const OFFICE: usize = 6;

const fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn seeds(default: u64) -> std::ops::Range<u64> {
    0..std::env::var("SEEDS").map_or(default, |it| it.parse().expect("a number"))
}

/// A world in which all paths have had the time to be found.
fn settled(seed: u64) -> World {
    let mut world = World::new(seed, &SITES, RELAYS);
    assert_eq!(world.unreached(seconds(3)), [], "seed {seed}");
    world.run(seconds(12));
    assert_eq!(not_best(&world), [], "seed {seed}");
    world
}

fn way(world: &World, from: usize, to: usize) -> Option<Way> {
    world.paths(from).status(world.hosts[to].id)?.way
}

/// The pairs that have a worse path than their sites allow.
fn not_best(world: &World) -> Vec<(usize, usize)> {
    let is_best = |(a, b): (usize, usize)| {
        let (one, other) = (&world.hosts[a], &world.hosts[b]);
        let kinds = [one.nat.kind, other.nat.kind];
        let is_open = kinds.contains(&Public) || kinds.contains(&OneToOne);
        let has_udp = !kinds.contains(&Office) && (is_open || kinds == [Home, Home]);
        match way(world, a, b) {
            None => false,
            Some(Way::Direct(Remote::Udp(_))) => true,
            Some(Way::Direct(Remote::Stream(_))) => !has_udp,
            Some(Way::Relay(_)) => !has_udp && !one.is_relay && !other.is_relay,
        }
    };
    let pairs = world.pairs().into_iter();
    pairs.filter(|pair| !is_best(*pair)).collect()
}

#[test]
fn each_path_says_why_it_is_not_direct() {
    let world = settled(0);
    let obstacle = |from, to: usize| world.paths(from).status(world.hosts[to].id)?.obstacle;
    assert_eq!(obstacle(HOME, HOME + 1), None);
    assert_eq!(obstacle(HOME, SYMMETRIC), Some(Obstacle::ChecksFailed));
    for other in [0, HOME] {
        assert_eq!(obstacle(OFFICE, other), Some(Obstacle::NoUdpHere));
        assert_eq!(obstacle(other, OFFICE), Some(Obstacle::NoUdpThere));
    }
}

#[test]
fn a_new_address_costs_three_seconds_and_the_direct_path_fifteen() {
    for seed in seeds(2) {
        let mut world = settled(seed);
        for (at, change) in (RELAYS..SITES.len()).flat_map(|at| [(at, "renumber"), (at, "flush")]) {
            let phase = world.rng.random_range(0..1000);
            world.run(Duration::from_millis(phase));
            match change {
                "renumber" => world.renumber(at),
                _ => world.flush(at),
            }
            let (end, case) = (world.now + seconds(15), (seed, change, at));
            assert_eq!(world.unreached(seconds(3)), [], "{case:?}");
            world.run(end - world.now);
            assert_eq!(not_best(&world), [], "{case:?}");
        }
    }
}

#[test]
fn the_loss_of_one_relay_costs_three_seconds() {
    for seed in seeds(4) {
        let mut world = settled(seed);
        for relay in 0..RELAYS {
            world.stop(relay);
            assert_eq!(world.unreached(seconds(3)), [], "seed {seed}");
            world.run(seconds(20));
            world.start(relay);
            world.run(seconds(10));
            assert_eq!(not_best(&world), [], "seed {seed}");
        }
    }
}

#[test]
fn direct_paths_need_no_relay() {
    let mut world = settled(0);
    (0..RELAYS).for_each(|relay| world.stop(relay));
    world.run(seconds(90));
    assert!(matches!(way(&world, HOME, HOME + 1), Some(Way::Direct(_))));
    let status = world.paths(HOME).status(world.hosts[SYMMETRIC].id);
    assert_eq!(status.unwrap().obstacle, Some(Obstacle::NoRelay));
}

#[test]
fn idle_paths_last_ten_minutes_with_few_datagrams() {
    let mut world = settled(0);
    let before = world.sent;
    world.run(seconds(600));
    let rate = (world.sent - before) as f64 / 600.0 / world.pairs().len() as f64;
    // A ping and its pong, twice as many through a relay, and a few connectivity checks.
    assert!(rate < 4.0, "{rate} datagrams per second and direction");
    assert_eq!(not_best(&world), []);
    assert_eq!(world.unreached(Duration::from_millis(100)), []);
}

#[test]
fn paths_that_nobody_needs_end() {
    let mut world = settled(0);
    world.are_paths_wanted = false;
    world.run(seconds(70));
    assert_eq!(world.paths(HOME).status(world.hosts[SYMMETRIC].id), None);
    assert!(way(&world, HOME, 0).is_some(), "relays stay");
}

#[test]
fn new_sessions_lose_no_packet() {
    let mut world = settled(0);
    let hop = |world: &World| world.paths(HOME).hop(world.hosts[0].id, Channel::Esp);
    let old = hop(&world).unwrap();
    for paths in world.hosts.iter_mut().filter_map(|it| it.paths.as_mut()) {
        paths.rekey(world.now);
    }
    for _ in 0..150 {
        assert_eq!(world.unreached(Duration::from_millis(100)), []);
    }
    let refused = world.paths(0).classify(old.link, &old.header.to_bytes());
    assert_eq!(refused, Err(Refusal::Unauthenticated));
}

#[test]
fn paths_recover_from_any_faults() {
    for seed in seeds(8) {
        let mut world = World::new(seed, &SITES, RELAYS);
        world.delay = Duration::from_millis(world.rng.random_range(1..150));
        for _ in 0..25 {
            let at = world.rng.random_range(0..SITES.len());
            match world.rng.random_range(0..7) {
                0 => world.stop(at),
                1 | 2 => world.start(at),
                3 if at >= RELAYS => world.renumber(at),
                4 => world.loss = [0.0, 0.1, 0.5, 1.0][world.rng.random_range(0..4)],
                5 if at >= RELAYS => {
                    let kinds = [OneToOne, Home, Symmetric, Office];
                    world.hosts[at].nat.kind = kinds[world.rng.random_range(0..kinds.len())];
                    world.flush(at);
                }
                _ => world.flush(at),
            }
            let pause = [10, 300, 2000, 40_000][world.rng.random_range(0..4)];
            let pause = world.rng.random_range(0..pause);
            world.run(Duration::from_millis(pause));
        }
        for at in 0..SITES.len() {
            if world.hosts[at].paths.is_none() {
                world.start(at);
            }
        }
        world.loss = 0.01;
        assert_eq!(world.unreached(seconds(15)), [], "seed {seed}");
        world.loss = 0.0;
        world.run(seconds(75));
        assert_eq!(not_best(&world), [], "seed {seed}");
    }
}

#[test]
fn a_clone_is_refused_while_the_original_runs() {
    let mut world = settled(0);
    let clone = world.add(world.hosts[HOME].id, Home, false);
    world.start(clone);
    world.run(seconds(20));
    assert!(world.hosts[clone].refused > 0);
    assert_eq!(world.hosts[HOME].refused, 0);
    let mut unreached = world.unreached(seconds(1));
    unreached.retain(|(from, to)| ![*from, *to].contains(&clone));
    assert_eq!(unreached, []);

    world.stop(HOME);
    assert_eq!(world.unreached(seconds(10)), []);
}

#[test]
fn only_relays_forward_and_only_between_members() {
    let mut world = settled(0);
    let (sender, receiver) = (world.hosts[HOME].id, world.hosts[SYMMETRIC].id);
    let judge = |world: &World, at: usize, link: Link, to: HostId| {
        let hop = world.paths(HOME).hop(world.hosts[at].id, Channel::Esp);
        let Header::To(address) = hop.unwrap().header else {
            panic!("not addressed to a host");
        };
        let header = Header::To(Address {
            host: to,
            ..address
        });
        world.paths(at).classify(link, &header.to_bytes())
    };
    let link_at = |at: usize| world.paths(at).hop(sender, Channel::Esp).unwrap().link;
    let (at_relay, at_worker) = (link_at(0), link_at(RELAYS));
    let forged = Link::from(Remote::Udp("203.0.113.1:1".parse().unwrap()));
    let forwarded = judge(&world, 0, at_relay, receiver);
    assert!(matches!(forwarded, Ok(Received::Forward(_))));
    let unauthenticated = Err(Refusal::Unauthenticated);
    assert_eq!(judge(&world, 0, forged, receiver), unauthenticated);
    assert_eq!(judge(&world, 0, at_relay, HostId(1)), Err(Refusal::NoRoute));
    let by_worker = judge(&world, RELAYS, at_worker, receiver);
    assert_eq!(by_worker, Err(Refusal::NoRoute));

    world.hosts[0].paths.as_mut().unwrap().remove(receiver);
    assert_eq!(judge(&world, 0, at_relay, receiver), Err(Refusal::NoRoute));
    world.hosts[0].paths.as_mut().unwrap().remove(sender);
    assert_eq!(judge(&world, 0, at_relay, receiver), unauthenticated);
}
