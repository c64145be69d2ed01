//! Clusters in virtual time, see `sim/mod.rs`. Whatever happens, all hosts end up knowing the same,
//! and on the way no agent is told of one address at two hosts, of an endpoint twice, or of the end
//! of one that never came up.

mod disasters;
mod large;

use std::time::Duration;

use overlay_core::cluster_state::Command;
use overlay_core::model::Vni;
use overlay_gossip_sim::{Link, Spec, State, World, nanos};
use rand::RngExt;

const SECOND: Duration = Duration::from_secs(1);
/// Once everything works again, all hosts must agree within this time: the longest pause between
/// two calls, and some.
const SOON: Duration = Duration::from_secs(20);

/// A cluster that has converged, with `networks` networks and `each` containers on each host.
fn cluster(spec: Spec, networks: usize, each: usize) -> (World, Vec<Vni>) {
    let mut world = World::new(spec);
    world.run(2 * SECOND);
    let names = (0..networks).map(|n| format!("net{n}"));
    let vnis: Vec<Vni> = names.map(|name| world.create(&name).vni).collect();
    world.run(SECOND / 5);
    for n in 0..spec.hosts {
        for c in 0..each {
            let vni = vnis[(n + c) % vnis.len()];
            world.attach(n, vni, &format!("c{n}-{c}")).unwrap();
        }
    }
    world.until("a new cluster", SOON, World::converged);
    (world, vnis)
}

fn milliseconds(times: &mut [u64]) -> impl Fn(f64) -> u64 {
    times.sort_unstable();
    |share| times[((times.len() - 1) as f64 * share) as usize] / 1_000_000
}

#[test]
fn what_is_attached_is_known_everywhere_at_once() {
    for seed in 0..8 {
        let (mut world, _) = cluster(Spec::new(5, seed), 3, 4);
        let vni = world.create("late").vni;
        world.run(SECOND / 10);
        for n in 0..5 {
            world.attach(n, vni, &format!("first{n}")).unwrap();
        }
        world.run(SECOND / 10);
        for n in 0..5 {
            let name = format!("second{n}");
            world.measured.published.insert(name.clone(), world.now);
            world.attach(n, vni, &name).unwrap();
        }
        world.run(SECOND / 5);
        world.converged().unwrap();
        assert_eq!(world.measured.convergence.len(), 20);
        let slowest = world.measured.convergence.iter().max().unwrap();
        assert!(*slowest < 20_000_000, "seed {seed}: {slowest} ns");
        assert_eq!(world.measured.false_downs, 0);
    }
}

#[test]
fn a_dead_host_is_found_within_1_3_seconds() {
    for (hosts, seeds) in [(3, 20), (5, 40), (20, 10)] {
        let mut times = Vec::new();
        for seed in 0..seeds {
            let (mut world, _) = cluster(Spec::new(hosts, seed), 1, 1);
            let moment = world.rng.random_range(5000..6000);
            world.run(Duration::from_millis(moment));
            world.kill(1, seed % 2 == 0);
            world.until("a dead host", 5 * SECOND, World::converged);
            times.append(&mut world.measured.detection);
            assert_eq!(world.measured.false_downs, 0, "seed {seed}");
        }
        assert_eq!(times.len(), (hosts - 1) * seeds as usize);
        let at = milliseconds(&mut times);
        let [p50, p95, max] = [0.5, 0.95, 1.0].map(at);
        println!("{hosts} hosts: p50 {p50} ms, p95 {p95} ms, max {max} ms");
        assert!(p95 <= 1300 && max < 2000, "{p95} {max}");
    }
}

/// Host 10 has a network with each of the hosts after it, and these share none with each other. So
/// nobody but host 10 needs to know that one of them is dead, and it has many to ask.
#[test]
fn in_a_large_cluster_few_are_connected_and_all_whom_it_concerns_hear_of_a_death() {
    const HOSTS: usize = 30;
    let mut times = Vec::new();
    for seed in 0..4 {
        let mut world = World::new(Spec::new(HOSTS, seed));
        world.run(2 * SECOND);
        let (hub, dead) = (10, 11 + seed as usize);
        for n in 11..HOSTS {
            let vni = world.create(&format!("net{n}")).vni;
            world.attach(hub, vni, &format!("hub{n}")).unwrap();
            world.run(SECOND / 50);
            world.attach(n, vni, &format!("c{n}")).unwrap();
        }
        world.until("a new cluster", SOON, World::converged);
        for (n, node) in world.nodes.iter().enumerate().skip(3) {
            let most = if n == hub { HOSTS } else { 12 };
            assert!(node.linked.len() <= most, "{n}: {}", node.linked.len());
        }
        assert_eq!(world.measured.false_downs, 0, "seed {seed}");
        world.measured.detection.clear();
        world.kill(dead, seed % 2 == 0);
        world.run(2 * SECOND);
        assert_eq!(world.unaware(dead), 0, "seed {seed}");
        world.converged().unwrap();
        times.append(&mut world.measured.detection);
    }
    let at = milliseconds(&mut times);
    println!("p50 {} ms, max {} ms", at(0.5), at(1.0));
}

#[test]
fn hosts_on_other_continents_are_not_suspected() {
    for (hosts, seed) in [(3, 0), (3, 1), (4, 2), (12, 3)] {
        let spec = Spec {
            sites: 3,
            ..Spec::new(hosts, seed)
        };
        let (mut world, _) = cluster(spec, 1, 1);
        world.run(300 * SECOND);
        let nodes = world.nodes.iter();
        let suspected: u64 = nodes.map(|node| node.swim.accusations()).sum();
        println!("{hosts} hosts: {suspected} suspected by mistake");
        assert_eq!((suspected, world.measured.false_downs), (0, 0));
        world.converged().unwrap();
    }
}

#[test]
fn a_dead_host_is_found_at_once_nearby_and_soon_on_other_continents() {
    let (mut near, mut far) = (Vec::new(), Vec::new());
    for seed in 0..20 {
        let spec = Spec {
            sites: 3,
            ..Spec::new(12, seed)
        };
        let (mut world, _) = cluster(spec, 1, 1);
        let moment = world.rng.random_range(5000..6000);
        world.run(Duration::from_millis(moment));
        world.kill(1, seed % 2 == 0);
        let dead = world.nodes[1].id;
        let found = |nearby: bool| {
            move |world: &World| {
                let mut nodes = world.nodes.iter().enumerate();
                let late =
                    nodes.find(|(n, node)| (n % 3 == 1) == nearby && node.considers_up(dead));
                late.map_or(Ok(()), |(n, _)| Err(format!("not known at {n}")))
            }
        };
        let took = world.until("a dead host nearby", 5 * SECOND, found(true));
        near.push(nanos(took));
        let more = world.until("a dead host far away", 5 * SECOND, found(false));
        far.push(nanos(took + more));
        assert_eq!(world.measured.false_downs, 0, "seed {seed}");
    }
    for (times, most, place) in [(near, 1300, "nearby"), (far, 2000, "far away")] {
        let mut times = times;
        let at = milliseconds(&mut times);
        println!(
            "{place}: p50 {} ms, p95 {} ms, max {} ms",
            at(0.5),
            at(0.95),
            at(1.0)
        );
        assert!(at(0.95) <= most, "{place}: {} ms", at(0.95));
    }
}

#[test]
fn who_is_suspected_by_mistake_refutes_it() {
    let (mut suspected, mut down) = (0, 0);
    for seed in 0..6 {
        let spec = Spec {
            link: Link::lossy(0.2),
            ..Spec::new(8, seed)
        };
        let (mut world, _) = cluster(spec, 1, 1);
        world.run(120 * SECOND);
        let nodes = world.nodes.iter();
        suspected += nodes.map(|node| node.swim.accusations()).sum::<u64>();
        down += world.measured.false_downs;
        world.until("refutation", SOON, World::converged);
    }
    println!("{suspected} suspected by mistake, {down} told to be down");
    assert!(suspected > 20, "not enough to tell");
    assert!(down * 50 < suspected, "{down} of {suspected}");
}

#[test]
fn partitions_heal() {
    for seed in 0..6 {
        for hosts in [2, 5, 9] {
            // Shorter and longer than connections survive.
            for length in [3, 30] {
                let (mut world, vnis) = cluster(Spec::new(hosts, seed), 2, 3);
                let cut = world.rng.random_range(1..hosts);
                world.partition(|n| u8::from(n < cut));
                world.run(SECOND / 2);
                for n in 0..hosts {
                    // Without a majority there are no new addresses, but containers can still end.
                    world.attach(n, vnis[0], &format!("cut{n}"));
                    world.detach(n, vnis[n % 2], &format!("c{n}-0"));
                }
                world.run(length * SECOND);
                assert_eq!(world.measured.false_downs, 0, "seed {seed}");
                world.heal();
                world.until("a healed partition", SOON, World::converged);
                world.check_addresses();
            }
        }
    }
}

#[test]
fn a_restarted_agent_loses_nothing_and_leaves_no_ghost() {
    for seed in 0..10 {
        let (mut world, vnis) = cluster(Spec::new(5, seed), 2, 4);
        world.kill(3, false);
        let pause = [100, 900, 4000, 12_000][seed as usize % 4];
        world.run(Duration::from_millis(pause));
        // A container ends while the agent is down, and the new agent doesn't know of it.
        let node = &mut world.nodes[3];
        assert!(node.has.remove(&(vnis[1], "c3-0".into())).is_some());
        let before = world.nodes[0].view.clone();
        let of_it = world.nodes[3].id;
        let count = |world: &World| {
            let view = world.nodes[0].view.keys();
            view.filter(|(_, owner, _)| *owner == of_it).count()
        };
        let had = before.keys().filter(|(_, owner, _)| *owner == of_it);
        assert_eq!(count(&world), had.count(), "its data path goes on");
        world.restart(3);
        for _ in 0..40 {
            world.run(SECOND / 10);
            assert!(count(&world) >= 3, "seed {seed}: withdrawn in between");
        }
        world.until("a restarted agent", SOON, World::converged);
    }
}

#[test]
fn a_host_without_power_is_withdrawn_and_comes_back() {
    for seed in 0..6 {
        let (mut world, vnis) = cluster(Spec::new(5, seed), 2, 4);
        world.kill(4, true);
        let took = world.until("a dark host", 5 * SECOND, World::converged);
        assert!(took < 2 * SECOND, "seed {seed}: withdrawn after {took:?}");
        world.run((seed as u32 % 3) * 6 * SECOND);
        world.restart(4);
        world.run(SECOND);
        world.attach(4, vnis[0], "new").unwrap();
        world.until("power is back", SOON, World::converged);
    }
}

#[test]
fn interest_follows_the_containers() {
    for seed in 0..6 {
        let (mut world, vnis) = cluster(Spec::new(6, seed), 4, 2);
        for round in 0..40 {
            let n = world.rng.random_range(0..6);
            let vni = vnis[world.rng.random_range(0..4)];
            let name = format!("i{n}");
            if !world.nodes[n].has.contains_key(&(vni, name.clone())) {
                world.attach(n, vni, &name).unwrap();
            } else {
                world.detach(n, vni, &name);
            }
            let pause = world.rng.random_range(0..30);
            world.run(Duration::from_millis(pause));
            if round % 10 == 9 {
                world.until("other interests", SOON, World::converged);
            }
        }
        for node in &world.nodes {
            for vni in vnis.iter().filter(|vni| !node.is_in(**vni)) {
                assert_eq!(
                    node.known.endpoints(*vni),
                    [],
                    "what is not attached is not here"
                );
            }
        }
    }
}

#[test]
fn a_removed_host_is_cut_off_and_a_restored_cluster_replaces_the_state() {
    for seed in 0..6 {
        let (mut world, _) = cluster(Spec::new(6, seed), 2, 3);
        let id = world.nodes[5].id;
        world
            .agree(0, &Command::HostRemove { id })
            .unwrap()
            .unwrap();
        world.run(SECOND);
        world.converged().unwrap();
        for node in &world.nodes[..5] {
            assert!(!node.known.is_peer(id));
        }
        // A restore: the epoch is later, but its index starts over.
        let first = world.managers.state().host(world.nodes[0].id).unwrap();
        world.managers = world.managers.clone().restored(first.clone());
        world.heal();
        world.until("a restored cluster", SOON, World::converged);
        assert_eq!(world.nodes[4].known.state().version().epoch, 2);
        world.create("after");
        world.until("its first change", SOON, World::converged);
    }
}

fn chaos(seed: u64, loss: f64) {
    let hosts = 4 + seed as usize % 5;
    let spec = Spec {
        link: Link::lossy(loss),
        ..Spec::new(hosts, seed)
    };
    let (world, vnis) = cluster(spec, 3, 3);
    chaos_in(world, vnis);
}

/// Any fault may happen at any time, to the first eight hosts. Afterwards everything recovers.
fn chaos_in(mut world: World, mut vnis: Vec<Vni>) {
    let (hosts, loss) = (world.spec.hosts, world.spec.link.loss);
    for round in 0..60 {
        let n = world.rng.random_range(0..hosts.min(8));
        let vni = vnis[world.rng.random_range(0..vnis.len())];
        match world.rng.random_range(0..20) {
            0..8 if world.runs(n) => {
                world.attach(n, vni, &format!("r{round}"));
            }
            8..12 if world.runs(n) => {
                let count = world.nodes[n].has.len().max(1);
                let which = world.rng.random_range(0..count);
                let key = world.nodes[n].has.keys().nth(which).cloned();
                if let Some((vni, name)) = key {
                    world.detach(n, vni, &name);
                }
            }
            12..14 if world.runs(n) => world.kill(n, round % 2 == 0),
            12..16 if !world.runs(n) => world.restart(n),
            16 => {
                let cut = world.rng.random_range(1..hosts);
                world.partition(|n| u8::from(n < cut));
            }
            17 => world.heal(),
            18 if world.rng.random_bool(0.3) && world.has_majority() => {
                vnis.push(world.create(&format!("new{round}")).vni);
            }
            _ => {}
        }
        let pause = [3, 40, 400, 2500][world.rng.random_range(0..4)];
        world.run(Duration::from_millis(pause));
        world.check_addresses();
    }
    for n in 0..hosts {
        if world.nodes[n].state != State::Runs {
            world.restart(n);
        }
    }
    world.heal();
    world.until("everything is well again", SOON, World::converged);
    // And it stays that way.
    world.run(12 * SECOND);
    if loss == 0.0 {
        world.converged().unwrap();
    }
}

#[test]
fn chaos_ends() {
    (0..16).for_each(|seed| chaos(seed, 0.0));
}

#[test]
fn chaos_with_loss_ends() {
    (100..116).for_each(|seed| chaos(seed, 0.05));
}

/// A known weakness of Docker: beyond 20 hosts, with packet loss and containers that come and go,
/// its gossip declares live hosts dead, loses endpoints, and never recovers.
#[test]
fn regression_gossip_collapse_at_20_plus_hosts() {
    const HOSTS: usize = 50;
    /// Bytes per second that a host may send under this load.
    const BUDGET: u64 = 12_000;
    let spec = Spec {
        link: Link::lossy(0.05),
        ..Spec::new(HOSTS, 50)
    };
    let (mut world, vnis) = cluster(spec, 10, 4);
    let before = world.traffic();
    world.measured.false_downs = 0;
    let (seconds, changes) = (30, 10);
    for second in 0..seconds {
        for change in 0..changes {
            let n = world.rng.random_range(0..HOSTS);
            let vni = vnis[(n + change) % 10];
            let name = format!("x{second}-{change}");
            world.measured.published.insert(name.clone(), world.now);
            world.attach(n, vni, &name).unwrap();
            world.run(SECOND / changes as u32);
            if change % 2 == 0 {
                world.detach(n, vni, &name);
            }
        }
    }
    let bytes = world.traffic().bytes() - before.bytes();
    let each = bytes / seconds / HOSTS as u64;
    world.until("quiet", 2 * SECOND, World::converged);
    let at = milliseconds(&mut world.measured.convergence);
    let (p99, down) = (at(0.99), world.measured.false_downs);
    println!("{each} bytes/s per host, changes known after {p99} ms (p99), {down} false downs");
    assert!(each < BUDGET, "{each} bytes/s per host");
    assert!(p99 < 200, "{p99} ms");
    assert_eq!(down, 0);
}

/// What all hosts send on streams for some changes of the cluster state, as frames and bytes for
/// each host and change.
fn told(hosts: usize) -> (f64, f64) {
    const CHANGES: usize = 10;
    let mut world = World::new(Spec::new(hosts, 1));
    world.run(10 * SECOND);
    let before = world.traffic();
    for n in 0..CHANGES {
        world.create(&format!("net{n}"));
        world.run(SECOND / 10);
    }
    world.converged().unwrap();
    world.run(10 * SECOND);
    let (after, each) = (world.traffic(), (hosts * CHANGES) as f64);
    let (frames, bytes) = (
        after.frames - before.frames,
        after.stream_bytes - before.stream_bytes,
    );
    (frames as f64 / each, bytes as f64 / each)
}

#[test]
fn one_manager_tells_each_host_what_has_changed() {
    for hosts in [20, 100] {
        let (frames, bytes) = told(hosts);
        println!("{hosts} hosts: {frames:.2} frames and {bytes:.0} bytes for each host");
        // The other two managers check it once a second or two. The signatures of base and
        // result take 70 bytes.
        assert!(frames < 1.5 && bytes < 320.0);
    }
}
