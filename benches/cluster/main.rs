//! How fast the hosts of a cluster learn about changes: five hosts, three of them managers.
//!
//! ```text
//!   host1 ── c1 ─┐                              each asks the new container
//!   …            ├─ uber-net ─── new container  until it answers
//!   host5 ── c5 ─┘
//! ```
//!
//! - attach: from the return of `container add` until the last of the other hosts has got an answer
//!   to a datagram. Their containers' neighbour entries are flushed before.
//! - dead host: from pulling its cable and killing its agent until no other host lists its container or forwards to it.
//! - dead leader: from its death, in the same way, until a single `network create` has succeeded.
//!
//! Fails if a goal is missed. With `--hosts N` it is about [`many`] hosts instead.

mod echo;
mod many;
mod values;

use std::net::UdpSocket;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Parser;
use overlay_bench::cargo::CargoArgs;
use overlay_bench::verdict::{Check, conclude, confirm};
use overlay_bench::{require_root, test_mode};
use overlay_lab::{
    Cluster, Container, Lab, LabSpec, all_reach_each_other, check_signals, stop_on_signals,
    wait_until,
};

use echo::{Echo, until_answered};
use values::Values;

const BIN: &str = env!("CARGO_BIN_EXE_overlay-dp");
const HOSTS: usize = 5;
const MANAGERS: usize = 3;
const PORT: u16 = 9999;
const PATIENCE: Duration = Duration::from_secs(10);

/// Goal for the p99 of attaches.
const ATTACH_GOAL: Duration = Duration::from_millis(200);
/// Goal for the slowest withdrawal of a dead host.
const WITHDRAWN_GOAL: Duration = Duration::from_secs(2);

/// Measures how soon hosts learn of changes and failures.
#[derive(Parser)]
#[command(bin_name = "cargo bench -p overlay-dp --bench cluster --")]
struct Args {
    /// A cluster of so many hosts, and what it costs them
    #[arg(long, value_parser = clap::value_parser!(u16).range(HOSTS as i64..=250))]
    hosts: Option<u16>,
    /// What cargo adds
    #[command(flatten)]
    cargo: CargoArgs,
}

fn main() -> Result<()> {
    let args = Args::parse();
    if args.cargo.list {
        println!("cluster: benchmark");
        return Ok(());
    }
    if !require_root() {
        return Ok(());
    }
    stop_on_signals()?;
    if let Some(hosts) = args.hosts {
        return many::measure(hosts.into());
    }
    let attaches = if test_mode() { 5 } else { 100 };
    let deaths = if args.cargo.long { 5 } else { 1 };
    conclude(
        "cluster",
        &confirm(|| measure(attaches, deaths), Vec::clone)?,
    )
}

fn measure(attaches: usize, deaths: usize) -> Result<Vec<Check>> {
    let spec = LabSpec {
        hosts: HOSTS,
        containers: HOSTS,
        ..LabSpec::default()
    };
    let lab = Lab::new(&spec, BIN.as_ref())?;
    let measured = Bench::start(&lab).and_then(|mut bench| {
        let attached = bench.attaches(attaches)?;
        let withdrawn = bench.dead_hosts(deaths)?;
        let led = bench.dead_leaders(deaths)?;
        Ok([attached.0, attached.1, withdrawn, led])
    });
    let [added, attached, withdrawn, led] =
        measured.inspect_err(|_| eprintln!("{}", lab.logs()))?;
    Values::print_heads("Milliseconds, in a lab of 5 hosts");
    added.print("container add");
    attached.print("  … returned → reached from every other host");
    withdrawn.print("host dead → its containers withdrawn everywhere");
    led.print("leader dead → network create has succeeded");
    Ok(vec![
        Check::at_most(
            "a new container is reached, p99 in s",
            attached.quantile(99) / 1e3,
            ATTACH_GOAL.as_secs_f64(),
        ),
        Check::at_most(
            "a dead host is withdrawn, in s",
            withdrawn.quantile(100) / 1e3,
            WITHDRAWN_GOAL.as_secs_f64(),
        ),
    ])
}

struct Bench<'a> {
    lab: &'a Lab,
    cluster: Cluster<'a>,
    containers: Vec<Container>,
}

impl<'a> Bench<'a> {
    fn start(lab: &'a Lab) -> Result<Bench<'a>> {
        Bench::populate(lab, Cluster::start(lab, MANAGERS, "")?)
    }

    /// Adds a container on each host. Those of the first [`HOSTS`] take part in measurements.
    fn populate(lab: &'a Lab, cluster: Cluster<'a>) -> Result<Bench<'a>> {
        lab.host(1)
            .overlay("network create uber-net --subnet 10.0.0.0/16")?;
        let mut containers = (1..=lab.hosts().len())
            .map(|number| Container::add(lab, number, lab.c(number), &format!("c{number}")))
            .collect::<Result<Vec<_>>>()?;
        for other in containers.split_off(HOSTS) {
            other.wait_reaches(&containers[HOSTS - 1], PATIENCE)?;
        }
        all_reach_each_other(&containers, PATIENCE)?;
        Ok(Bench {
            lab,
            cluster,
            containers,
        })
    }

    /// Returns the times of `container add`, and from then on until the container was reached.
    fn attaches(&self, count: usize) -> Result<(Values, Values)> {
        let (mut added, mut reached) = (Vec::new(), Vec::new());
        let spaces = (1..=HOSTS)
            .map(|host| {
                let ns = self.lab.add_container(&format!("new{host}"))?;
                Ok((
                    Echo::start(ns.within(|| Ok(UdpSocket::bind(("0.0.0.0", PORT))?))?)?,
                    ns,
                ))
            })
            .collect::<Result<Vec<_>>>()?;
        for round in 0..count {
            check_signals()?;
            let (host, ns) = (round % HOSTS + 1, &spaces[round % HOSTS].1);
            let asking = self
                .containers
                .iter()
                .zip(1..)
                .filter(|(_, number)| *number != host)
                .map(|(container, _)| {
                    container.ns.run("ip neigh flush dev eth0")?;
                    let socket = container
                        .ns
                        .within(|| Ok(UdpSocket::bind(("0.0.0.0", 0))?))?;
                    socket.set_read_timeout(Some(Duration::from_millis(2)))?;
                    Ok(socket)
                })
                .collect::<Result<Vec<_>>>()?;
            let given = Instant::now();
            let new = Container::attach(
                self.lab.host(host),
                ns,
                &format!("new{round}"),
                "--network uber-net",
            )?;
            let returned = Instant::now();
            added.push(returned - given);
            let last = thread::scope(|scope| {
                let asking: Vec<_> = asking
                    .iter()
                    .map(|socket| scope.spawn(move || until_answered(socket, new.ip)))
                    .collect();
                let answered = asking.into_iter().map(|job| job.join().expect("no panic"));
                answered.collect::<Result<Vec<Instant>>>()
            })
            .with_context(|| format!("attach {round}, on host{host}"))?;
            let last = last.into_iter().max().context("nobody asked")?;
            reached.push(last - returned);
            new.detach(self.lab.host(host))?;
        }
        Ok((Values::ms(added), Values::ms(reached)))
    }

    /// Kills host5, and returns how long it takes until nobody knows its container any more.
    fn dead_host(&mut self) -> Result<Duration> {
        let mac = &self.containers[HOSTS - 1].mac;
        let died = Instant::now();
        self.cluster.die(HOSTS)?;
        for number in 1..HOSTS {
            let host = self.lab.host(number);
            wait_until("it is withdrawn", PATIENCE, || {
                ["fdb show --json", "container ls --json"]
                    .iter()
                    .all(|line| host.overlay(line).is_ok_and(|text| !text.contains(mac)))
            })?;
        }
        Ok(died.elapsed())
    }

    /// Kills host5 again and again.
    fn dead_hosts(&mut self, count: usize) -> Result<Values> {
        let mut times = Vec::new();
        for _ in 0..count {
            check_signals()?;
            times.push(self.dead_host()?);
            self.cluster.revive(HOSTS)?;
            self.cluster.wait_settled(PATIENCE)?;
            all_reach_each_other(&self.containers, PATIENCE)?;
        }
        Ok(Values::ms(times))
    }

    /// Kills the leader, and creates a network on host4.
    fn dead_leaders(&mut self, count: usize) -> Result<Values> {
        let mut times = Vec::new();
        for round in 0..count {
            check_signals()?;
            let leader = self.cluster.leader(4)?;
            ensure!(leader <= MANAGERS, "host{leader} leads");
            let died = Instant::now();
            self.cluster.die(leader)?;
            self.lab
                .host(4)
                .overlay(&format!("network create next{round}"))?;
            times.push(died.elapsed());
            self.cluster.revive(leader)?;
            self.cluster.wait_settled(2 * PATIENCE)?;
        }
        Ok(Values::ms(times))
    }
}
