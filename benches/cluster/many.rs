//! `--hosts N`: what the hosts of a large cluster cost, and how soon they know of changes.
//!
//! The managers start first, then all others at once. Each gets a container in the same network, as in Kubernetes.
//! Hosts are asked one after the other, so that takes part of the time until all are seen to know something;
//! a row of its own says how much.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use hyper::Method;
use overlay_api::admin::HostInfo;
use overlay_api::client::call;
use overlay_api::{Instance, NetworkInfo};
use overlay_bench::process::{cpu_clock, memory};
use overlay_bench::test_mode;
use overlay_lab::{Cluster, Host, Lab, LabSpec, check_signals, join_args, wait_until};
use rustix::process::{Pid, Signal, kill_process, setpriority_pgrp};
use serde::de::DeserializeOwned;
use tokio::runtime::{self, Runtime};

use crate::values::Values;
use crate::{BIN, Bench, HOSTS, MANAGERS};

/// Timeout for each host to join, on average: they share this machine's CPUs.
const JOIN: Duration = Duration::from_secs(3);
/// Timeout for a change to be known everywhere.
const KNOWN: Duration = Duration::from_secs(60);

/// Builds a lab with this many hosts, and prints what was measured.
pub fn measure(hosts: usize) -> Result<()> {
    let (rounds, idle) = match test_mode() {
        true => (1, Duration::from_secs(5)),
        false => (4, Duration::from_secs(30)),
    };
    let spec = LabSpec {
        hosts,
        containers: hosts,
        ..LabSpec::default()
    };
    let lab = Lab::new(&spec, BIN.as_ref())?.with_small_maps();
    eprintln!("The lab is there.");
    let many = Many {
        lab: &lab,
        runtime: runtime::Builder::new_current_thread()
            .enable_all()
            .build()?,
    };
    let mut cluster = Cluster::start_on(&lab, MANAGERS, MANAGERS, "")?;
    // They answer all workers, which takes more than one worker's share of this machine.
    for group in (1..=MANAGERS).filter_map(|number| cluster.pid(number)) {
        setpriority_pgrp(Some(pid(group)?), -15)?;
    }
    let joined = many.join(&mut cluster)?;
    eprintln!("All have joined after {:.1} s.", joined.as_secs_f64());
    let mut bench = Bench::populate(&lab, cluster)?;
    eprintln!("Each has a container.");
    let usage = many.usage(&bench.cluster, idle)?;

    Values::print_heads(&format!("{hosts} hosts"));
    for (role, managers) in [("worker", false), ("manager", true)] {
        let of = |field: fn(&Usage) -> f64| {
            let role = usage.iter().filter(|usage| usage.manager == managers);
            Values::new(role.map(field))
        };
        of(|usage| usage.memory).print(&format!("{role}: memory (RSS), MiB"));
        of(|usage| usage.cpu).print(&format!("{role}: CPU time while idle, % of a core"));
        of(|usage| usage.sent).print(&format!("{role}: sent while idle, kB/s"));
        of(|usage| usage.peers).print(&format!("{role}: connected hosts"));
    }
    let news = many.news(rounds)?;
    let (added, attached) = bench.attaches(HOSTS * rounds)?;
    let withdrawn = Values::ms([bench.dead_host()?]);
    Values::print_heads("Milliseconds");
    Values::ms([joined]).print("all start → each knows that all are alive");
    news.created
        .print("network create has returned → all know it");
    news.removed.print("network rm has returned → all know it");
    news.asked.print("… of that, asking all");
    added.print("container add");
    attached.print("  … returned → reached from other hosts");
    withdrawn.print("host dead → its containers withdrawn everywhere");
    Values::ms([many.stop(bench.cluster)?]).print("SIGTERM to all → all have ended");
    Ok(())
}

/// What one host needs.
struct Usage {
    manager: bool,
    /// MiB.
    memory: f64,
    /// Percent of a core.
    cpu: f64,
    /// Everything on its uplink, in kB/s.
    sent: f64,
    /// Hosts that it has a connection with.
    peers: f64,
}

/// How soon all hosts know of a change.
struct News {
    created: Values,
    removed: Values,
    asked: Values,
}

struct Many<'a> {
    lab: &'a Lab,
    runtime: Runtime,
}

impl Many<'_> {
    fn get<A: DeserializeOwned>(&self, host: &Host, path: &str) -> Result<A> {
        let instance = Instance::new(&host.instance)?;
        let asked = call(&instance, Method::GET, path, None::<&()>);
        self.runtime
            .block_on(asked)
            .with_context(|| format!("{path} on {}", host.ns.label()))
    }

    /// Starts all but the managers, and returns how long it takes until each host sees all others alive.
    fn join(&self, cluster: &mut Cluster) -> Result<Duration> {
        let hosts = self.lab.hosts();
        let join = join_args(self.lab.host(1), false)? + " --threads 1";
        let patience = JOIN * u32::try_from(hosts.len())?;
        let began = Instant::now();
        cluster.join_all(MANAGERS + 1..=hosts.len(), &join)?;
        eprintln!(
            "All have started after {:.1} s.",
            began.elapsed().as_secs_f64()
        );
        for host in hosts {
            let what = format!("{} sees all others alive", host.ns.label());
            wait_until(&what, patience, || {
                let rows = self.get::<Vec<HostInfo>>(host, "/v1/hosts");
                rows.is_ok_and(|rows| {
                    let alive = rows.iter().filter(|row| row.state == "alive");
                    alive.count() == hosts.len()
                })
            })?;
        }
        Ok(began.elapsed())
    }

    /// What each host needs while nothing happens for this time.
    fn usage(&self, cluster: &Cluster, idle: Duration) -> Result<Vec<Usage>> {
        let running = cluster.running().into_iter();
        let pids: Vec<(usize, u32)> = running
            .filter_map(|number| Some((number, cluster.pid(number)?)))
            .collect();
        let used = || -> Result<Vec<(Instant, Duration, u64)>> {
            pids.iter()
                .map(|&(_, pid)| Ok((Instant::now(), cpu_clock(pid)?, sent(pid)?)))
                .collect()
        };
        // What the last ones have caused by joining is over then.
        rest(idle)?;
        let before = used()?;
        rest(idle)?;
        let after = used()?;
        let times = before.into_iter().zip(after);
        pids.iter()
            .zip(times)
            .map(
                |((number, pid), ((began, before, had_sent), (ended, after, has_sent)))| {
                    let busy = after.saturating_sub(before).as_secs_f64();
                    let rows: Vec<HostInfo> = self.get(self.lab.host(*number), "/v1/hosts")?;
                    Ok(Usage {
                        manager: *number <= MANAGERS,
                        memory: memory(&pid.to_string())? as f64 / f64::from(1 << 20),
                        cpu: 100.0 * busy / (ended - began).as_secs_f64(),
                        sent: (has_sent - had_sent) as f64 / 1e3 / (ended - began).as_secs_f64(),
                        peers: rows.iter().filter(|row| row.rtt_us.is_some()).count() as f64,
                    })
                },
            )
            .collect()
    }

    /// Stops all agents at once, and returns how long that takes.
    fn stop(&self, mut cluster: Cluster) -> Result<Duration> {
        let began = Instant::now();
        let numbers = 1..=self.lab.hosts().len();
        let mut agents: Vec<_> = numbers.filter_map(|number| cluster.take(number)).collect();
        for agent in &agents {
            kill_process(pid(agent.pid())?, Signal::TERM)?;
        }
        wait_until(
            "all have ended",
            JOIN * u32::try_from(agents.len())?,
            || !agents.iter_mut().any(|agent| agent.is_running()),
        )?;
        for mut agent in agents {
            ensure!(agent.ended()?.success(), "{}", agent.log());
        }
        Ok(began.elapsed())
    }

    /// Creates and removes a network on the last host.
    fn news(&self, rounds: usize) -> Result<News> {
        let last = self.lab.host(self.lab.hosts().len());
        let (mut created, mut removed, mut asked) = (Vec::new(), Vec::new(), Vec::new());
        for _ in 0..rounds {
            last.overlay("network create news")?;
            created.push(self.all_know(true)?);
            asked.push(self.all_know(true)?);
            last.overlay("network rm news")?;
            removed.push(self.all_know(false)?);
        }
        Ok(News {
            created: Values::ms(created),
            removed: Values::ms(removed),
            asked: Values::ms(asked),
        })
    }

    /// How long it takes until all hosts know the network, or none does.
    fn all_know(&self, exists: bool) -> Result<Duration> {
        let began = Instant::now();
        for host in self.lab.hosts() {
            check_signals()?;
            while self
                .get::<Vec<NetworkInfo>>(host, "/v1/networks")?
                .iter()
                .any(|network| network.name == "news")
                != exists
            {
                ensure!(
                    began.elapsed() < KNOWN,
                    "{} does not know of a change within {KNOWN:?}",
                    host.ns.label()
                );
                sleep(Duration::from_millis(1));
            }
        }
        Ok(began.elapsed())
    }
}

fn pid(number: u32) -> Result<Pid> {
    Pid::from_raw(number.try_into()?).context("no process")
}

/// The bytes that the uplink of a process's host has sent.
fn sent(pid: u32) -> Result<u64> {
    let all = std::fs::read_to_string(format!("/proc/{pid}/net/dev"))?;
    let mut counters = all
        .lines()
        .filter_map(|line| line.trim().strip_prefix("eth0:"));
    let sent = counters.find_map(|counters| counters.split_whitespace().nth(8));
    Ok(sent.context("no counters of eth0")?.parse()?)
}

/// Sleeps, unless a signal comes.
fn rest(time: Duration) -> Result<()> {
    let began = Instant::now();
    while began.elapsed() < time {
        check_signals()?;
        sleep(Duration::from_millis(50));
    }
    Ok(())
}
