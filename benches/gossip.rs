//! Gossip in a cluster as large as it may become, in virtual time: the agent's code on a simulated
//! network (see tests/support/gossip-sim). Prints
//!
//! - how long it takes until a starting host knows everything, and until a change is known everywhere,
//! - how long it takes until all others know that a host is dead,
//! - how much each host sends when idle, with changes and with packet loss, including the headers
//!   of QUIC, UDP and IP, but without QUIC's own keep-alives,
//! - how much memory a host's state takes.
//!
//! `cargo bench -p overlay-dp --bench gossip -- [--long] [--hosts N] [--endpoints N] [--networks N] [--members N] [--followers N]
//! [--seed N]`. With `--long` there are 1,000 hosts with 1,000,000 endpoints in 4,000 networks of 10 hosts each, and by default a tenth of that. 5 % of the endpoints are replaced each
//! minute. Everything but its own run time is determined by the seed. Fails if a promise is broken, see `Promises`.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use overlay_gossip_sim::{Link, Nanos, Spec, World, nanos};
use rand::RngExt;
use rand::seq::IteratorRandom;

const SECOND: Duration = Duration::from_secs(1);
/// Share of the endpoints that are replaced in a second.
const CHURN: f64 = 0.05 / 60.0;
/// Rates of packet loss to measure.
const LOSSES: [f64; 2] = [0.0, 0.05];
/// Length of each measurement.
const WINDOW: Duration = Duration::from_secs(4);
/// Hosts that start together send their first digests in waves, after about 5, 15 and 35 s. A window
/// before the last wave has ended would measure a peak or a trough instead of the steady rate.
const WARM_UP: Duration = Duration::from_secs(48);

struct Args {
    hosts: usize,
    endpoints: usize,
    networks: usize,
    /// Hosts of a network.
    members: usize,
    /// See [`Spec::followers`]. What a worker sends and keeps is measured on these.
    followers: usize,
    seed: u64,
}

impl Args {
    /// Endpoints that each member of a network has there.
    fn each(&self) -> usize {
        self.endpoints / (self.networks * self.members).max(1)
    }
}

fn args() -> Args {
    let all: Vec<String> = std::env::args().collect();
    let has = |flag: &str| all.iter().any(|arg| arg == flag);
    let value = |flag: &str, default: usize| {
        let at = all.iter().position(|arg| arg == flag);
        let value = at.and_then(|at| all.get(at + 1));
        value.map_or(default, |value| value.parse().expect("a number"))
    };
    let usual = if has("--long") { 1000 } else { 100 };
    let hosts = value(
        "--hosts",
        if overlay_bench::test_mode() {
            40
        } else {
            usual
        },
    );
    let networks = value("--networks", hosts * 4);
    Args {
        hosts,
        networks,
        members: value("--members", 10).min(hosts),
        endpoints: value("--endpoints", networks * 250),
        followers: value("--followers", hosts).min(hosts),
        seed: value("--seed", 1) as u64,
    }
}

fn main() -> ExitCode {
    let args = args();
    let start = Instant::now();
    let empty = resident();
    let mut world = populated(&args);
    println!(
        "{} hosts, {} endpoints in {} networks of {} hosts, seed {}",
        args.hosts, args.endpoints, args.networks, args.members, args.seed
    );
    println!("set up in {:.0?}", start.elapsed());
    let own = resident();
    let state = state_size(&world);

    let done = until_all_know(&mut world, &args);
    println!("\nall hosts start at once: everybody knows everything after {done:.2?}");
    let full = resident();
    let told: i64 = world.nodes.iter().map(|node| node.count).sum();
    let share = |bytes: usize| bytes as f64 / args.followers as f64 / 1e6;
    let mut promises = Promises::default();
    let all = share(full.saturating_sub(empty + state)) + state as f64 / 1e6;
    promises.check("a host needs", all, 100.0, "MB");
    println!(
        "memory per host: {:.1} MB for {} endpoints of others and what SWIM and the streams take,\n\
         {:.1} MB for its own (twice, as the simulation holds them, too),\nand {:.1} MB for the \
         state (which all hosts share here)",
        share(full.saturating_sub(own)),
        told / args.followers as i64,
        share(own.saturating_sub(empty + state)),
        state as f64 / 1e6
    );
    // With changes, because each one causes digests long after it.
    replace_endpoints(&mut world, &args, CHURN, WARM_UP);

    println!(
        "\n  loss   replaced/s  sent per host        most of a             known everywhere, ms   suspected   down"
    );
    println!(
        "                      packets/s  bytes/s     worker    manager     p50     p99     max   by mistake"
    );
    for churn in [CHURN, 0.0] {
        for loss in LOSSES {
            run_for(&mut world, &args, loss, churn, &mut promises);
        }
    }
    println!("\n  loss   a dead host is known to be, ms: p50     p90     p99     max");
    for loss in LOSSES {
        for managers in [false, true] {
            let slowest = deaths(&mut world, loss, managers) as f64 / 1e6;
            promises.check("a dead host is known after", slowest, 2000.0, "ms");
        }
    }
    println!(
        "\n{} events in {:.0?}, {:.1} GB at most",
        world.measured.events,
        start.elapsed(),
        peak() as f64 / 1e9
    );
    for problem in &promises.broken {
        eprintln!("broken promise: {problem}");
    }
    ExitCode::from(u8::from(!promises.broken.is_empty()))
}

/// What each host of any cluster may count on.
#[derive(Default)]
struct Promises {
    broken: Vec<String>,
}

impl Promises {
    fn check(&mut self, what: &str, measured: f64, most: f64, unit: &str) {
        if measured > most {
            let broken = format!("{what} {measured:.2} {unit}, but the limit is {most}");
            self.broken.push(broken);
        }
    }
}

/// A complete cluster, before the first gossip.
fn populated(args: &Args) -> World {
    let spec = Spec {
        views: false,
        followers: args.followers,
        managers: args.hosts.min(5),
        ..Spec::new(args.hosts, args.seed)
    };
    let mut world = World::new(spec);
    let mut networks_of = vec![Vec::new(); args.hosts];
    let addresses = (args.each() * args.members + 3).next_power_of_two();
    let prefix = 32 - addresses.ilog2().max(8) as u8;
    for n in 0..args.networks {
        let vni = world.create_quietly(n, prefix);
        for host in (0..args.hosts).sample(&mut world.rng, args.members) {
            networks_of[host].push(vni);
        }
    }
    world.populate(&networks_of, args.each() as u32);
    world
}

fn until_all_know(world: &mut World, args: &Args) -> Duration {
    let (each, others) = (args.each() as i64, args.members as i64 - 1);
    world.until("everybody knows everything", 60 * SECOND, |world| {
        let missing = world
            .nodes
            .iter()
            .map(|node| node.interest().len() as i64 * others * each - node.count);
        match missing.sum::<i64>() {
            0 => Ok(()),
            missing => Err(format!("{missing} are missing")),
        }
    })
}

/// Runs for `time`, and replaces the share `churn` of the endpoints each second. Returns their number.
fn replace_endpoints(world: &mut World, args: &Args, churn: f64, time: Duration) -> u32 {
    let (start, mut replaced) = (world.now, 0);
    let rate = args.endpoints as f64 * churn;
    let pause = time.div_f64(f64::max(rate * time.as_secs_f64(), 1.0));
    while world.now - start < nanos(time) {
        let n = world.rng.random_range(0..args.hosts);
        let old = world.nodes[n].has.keys().choose(&mut world.rng).cloned();
        if let Some((vni, old)) = old.filter(|_| rate > 0.0) {
            replaced += 1;
            // As long as the name of a pod.
            let new = format!(
                "checkout-7d9f8b6c5-{replaced:05}.shop{}",
                start / nanos(SECOND)
            );
            world.measured.published.insert(new.clone(), world.now);
            world.detach(n, vni, &old);
            world.attach(n, vni, &new);
        }
        world.run(pause);
    }
    replaced
}

/// Measures one window, and prints its row.
fn run_for(world: &mut World, args: &Args, loss: f64, churn: f64, promises: &mut Promises) {
    set_loss(world, loss);
    let (before, suspected) = (world.traffic(), accusations(world));
    let sent = |world: &World| -> Vec<u64> {
        let nodes = world.nodes.iter();
        nodes.map(|node| node.sent.bytes()).collect()
    };
    let each_before = sent(world);
    let false_downs = world.measured.false_downs;
    world.measured.convergence.clear();
    let start = world.now;
    let replaced = replace_endpoints(world, args, churn, WINDOW);
    let time = (world.now - start) as f64 / 1e9;
    let (after, hosts) = (world.traffic(), args.hosts as f64);
    let packets = after.datagrams + after.frames - before.datagrams - before.frames;
    let bytes = after.bytes() - before.bytes();
    let each = sent(world).into_iter().zip(each_before);
    let each: Vec<f64> = each
        .map(|(after, before)| (after - before) as f64 / time)
        .collect();
    // The first hosts are the managers.
    let (managers, workers) = each.split_at(world.spec.managers);
    let most = |of: &[f64]| of.iter().copied().fold(0.0, f64::max);
    let times = percentiles(&mut world.measured.convergence);
    println!(
        "{:5.0} % {:9.0} {:12.1} {:10.0} {:10.0} {:10.0} {} {:10} {:8}",
        loss * 100.0,
        replaced as f64 / time,
        packets as f64 / time / hosts,
        bytes as f64 / time / hosts,
        most(workers),
        most(managers),
        match &times {
            Some([p50, _, p99, max]) => format!("{p50:7.1} {p99:7.1} {max:7.1}"),
            None => " ".repeat(23),
        },
        accusations(world) - suspected,
        world.measured.false_downs - false_downs,
    );
    let p99 = times.map_or(0.0, |[_, _, p99, _]| p99);
    promises.check("a change is known after", p99, 200.0, "ms (p99)");
    let followers = &workers[..args.followers.saturating_sub(managers.len())];
    let mean = followers.iter().sum::<f64>() / followers.len() as f64 / 1e3;
    promises.check("a worker sends", mean, 10.0, "kB/s");
}

/// Kills some workers one after the other, or a manager. Returns the longest time until another host
/// knew.
fn deaths(world: &mut World, loss: f64, manager: bool) -> Nanos {
    set_loss(world, loss);
    world.measured.detection.clear();
    let managers = world.spec.managers;
    for _ in 0..if manager { 1 } else { 6 } {
        // The first hosts are the managers.
        let range = if manager {
            0..managers
        } else {
            managers..world.nodes.len()
        };
        let alive: Vec<usize> = range.filter(|n| world.runs(*n)).collect();
        let n = world.rng.random_range(0..alive.len());
        world.kill(alive[n], false);
        world.run(Duration::from_millis(2137));
        let unaware = world.unaware(alive[n]);
        assert_eq!(
            unaware, 0,
            "hosts that don't know of a death that concerns them"
        );
    }
    let slowest = world.measured.detection.iter().max().copied();
    if let Some([p50, p90, p99, max]) = percentiles(&mut world.measured.detection) {
        println!(
            "{:5.0} % {:>10} {p50:28.0} {p90:7.0} {p99:7.0} {max:7.0}",
            loss * 100.0,
            if manager { "a manager" } else { "a worker" }
        );
    }
    slowest.unwrap_or(0)
}

fn set_loss(world: &mut World, loss: f64) {
    world.spec.link = Link {
        loss,
        ..Link::lan()
    };
    world.run(SECOND);
}

fn accusations(world: &World) -> u64 {
    world.nodes.iter().map(|node| node.swim.accusations()).sum()
}

/// p50, p90, p99 and the maximum, in milliseconds.
fn percentiles(times: &mut [Nanos]) -> Option<[f64; 4]> {
    times.sort_unstable();
    let last = times.len().checked_sub(1)?;
    let at = |share: f64| times[(last as f64 * share) as usize] as f64 / 1e6;
    Some([at(0.5), at(0.9), at(0.99), at(1.0)])
}

/// Memory that one more copy of the cluster state takes, in bytes.
fn state_size(world: &World) -> usize {
    let before = resident();
    let copies = vec![world.managers.state().clone(); 4];
    let size = resident().saturating_sub(before) / copies.len();
    drop(copies);
    size
}

fn status(field: &str) -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix(field));
    let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<usize>().ok());
    kib.unwrap_or(0) * 1024
}

fn resident() -> usize {
    status("VmRSS:")
}

fn peak() -> usize {
    status("VmHWM:")
}
