//! The agent's CPU time for one more object, on a small host and on one of ten times the size.
//!
//! Each round adds one object and removes it again. The time includes the agent's child processes,
//! and the work that it does after it has responded.

use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::{Args, ValueEnum};
use hyper::Method;
use overlay_api::{ContainerAdd, PortCount, PortProtocol, Publish};
use overlay_bench::process::cpu_with_children;
use overlay_core::cluster_state::ServiceSpec;
use overlay_lab::{Ns, check_signals};

use crate::agent::{Bench, PORTS_PER_NS, container};
use crate::table::Table;

const PART: &str = "growth";
const NETWORK: &str = "scale";
/// The number of the object that is added and removed, above those of all others.
const EXTRA: usize = 9999;
/// How many of the existing published ports lead to one container.
const PUBLISHED_PER_CONTAINER: usize = 100;
/// The agent counts as idle once it has used less than `IDLE_CPU` during one `IDLE_WINDOW`.
const IDLE_WINDOW: Duration = Duration::from_millis(100);
const IDLE_CPU: Duration = Duration::from_millis(1);
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The options of this part.
#[derive(Args)]
pub struct Options {
    /// For 'growth': only these kinds of objects
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "container,published,network,service"
    )]
    one_more: Vec<Kind>,
    /// For 'growth': this percentage of the numbers of existing objects
    #[arg(long, default_value = "100", value_parser = clap::value_parser!(u8).range(1..=100))]
    percent: u8,
    /// For 'growth': how often one object is added and removed
    #[arg(long, default_value = "20", value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Kind {
    Container,
    Published,
    Network,
    Service,
}

impl Kind {
    fn label(self) -> &'static str {
        match self {
            Kind::Container => "plain container",
            Kind::Published => "container with a published port",
            Kind::Network => "network with a container",
            Kind::Service => "service with a task",
        }
    }

    /// The numbers of existing objects on the small host and on the large one.
    fn sizes(self) -> [usize; 2] {
        match self {
            Kind::Container | Kind::Published => [100, 1000],
            Kind::Network => [20, 200],
            // A host has full tables for 1,000 VIPs.
            Kind::Service => [100, 990],
        }
    }
}

/// Mean CPU times.
#[derive(Default)]
struct Cost {
    add: Duration,
    remove: Duration,
}

/// Adds the rows of the chosen kinds. With `quick`, everything runs once at the smallest size.
pub fn measure(table: &mut Table, options: &Options, quick: bool) -> Result<()> {
    let (percent, rounds) = match quick {
        true => (1, 1),
        false => (usize::from(options.percent), options.rounds),
    };
    let reference = Host::start(Kind::Container, 1)?.cost_beside(1, rounds)?;
    table.time(PART, "reference, plain container: add", reference.add);
    table.time(PART, "reference, plain container: remove", reference.remove);
    for &kind in &options.one_more {
        let label = kind.label();
        let sizes = kind.sizes().map(|size| (size * percent).div_ceil(100));
        let mut host = Host::start(kind, sizes[1])?;
        let mut costs = Vec::new();
        for size in sizes {
            let cost = host.cost_beside(size, rounds)?;
            let row = format!("{label}, beside {size}");
            table.time(PART, format!("{row}: add"), cost.add);
            table.time(PART, format!("{row}: remove"), cost.remove);
            let ratio = cost.add.div_duration_f64(reference.add);
            table.add(PART, format!("{row}: add / reference"), ratio, "×");
            costs.push(cost);
        }
        let row = format!("{label}, {} / {}", sizes[1], sizes[0]);
        let add = costs[1].add.div_duration_f64(costs[0].add);
        table.add(PART, format!("{row}: add"), add, "×");
        let remove = costs[1].remove.div_duration_f64(costs[0].remove);
        table.add(PART, format!("{row}: remove"), remove, "×");
        let row = format!("{label}, beside {}: memory", sizes[1]);
        table.bytes(PART, row, host.bench.memory()?);
    }
    Ok(())
}

/// A host with a growing number of objects of one kind.
struct Host {
    bench: Bench,
    kind: Kind,
    /// The namespaces of the existing objects' containers.
    spaces: Vec<Ns>,
    /// The namespace of the container that comes and goes.
    extra: Ns,
    size: usize,
}

impl Host {
    /// Starts an agent, with namespaces for `capacity` objects.
    fn start(kind: Kind, capacity: usize) -> Result<Host> {
        let mut bench = Bench::build()?;
        let spaces = bench.spaces(capacity)?;
        for ns in &spaces {
            // Idle containers would solicit routers for minutes, which is no cost of one more.
            ns.run("sysctl -qw net.ipv6.conf.default.router_solicitations=0")?;
        }
        let extra = bench.lab.add_container("extra")?;
        bench.start("")?;
        bench.network(NETWORK, Some("10.128.0.0/12"))?;
        Ok(Host {
            bench,
            kind,
            spaces,
            extra,
            size: 0,
        })
    }

    /// Grows to `size` objects, and measures one more.
    fn cost_beside(&mut self, size: usize, rounds: u32) -> Result<Cost> {
        let step = match self.kind {
            Kind::Published => PUBLISHED_PER_CONTAINER,
            _ => 1,
        };
        for first in (self.size..size).step_by(step) {
            check_signals()?;
            let ns = &self.spaces[first / PORTS_PER_NS];
            self.add(ns, first..size.min(first + step))?;
        }
        self.size = size;
        let mut total = Cost::default();
        let mut before = self.cpu_when_idle()?;
        for _ in 0..rounds {
            self.add(&self.extra, EXTRA..EXTRA + 1)?;
            let added = self.cpu_when_idle()?;
            self.remove(EXTRA)?;
            let removed = self.cpu_when_idle()?;
            total.add += added.saturating_sub(before);
            total.remove += removed.saturating_sub(added);
            before = removed;
        }
        Ok(Cost {
            add: total.add / rounds,
            remove: total.remove / rounds,
        })
    }

    /// Adds one container with the objects of these numbers. Only published ports can share one.
    fn add(&self, ns: &Ns, numbers: Range<usize>) -> Result<()> {
        let name = object_name(numbers.start);
        let plain = container(ns, NETWORK, numbers.start);
        let request = match self.kind {
            Kind::Container => plain,
            Kind::Published => ContainerAdd {
                publish: numbers.map(published).collect::<Result<_>>()?,
                ..plain
            },
            Kind::Network => {
                self.bench.network(&name, None)?;
                ContainerAdd {
                    network: name,
                    ..plain
                }
            }
            Kind::Service => {
                let spec = ServiceSpec {
                    name: name.clone(),
                    network: NETWORK.to_owned(),
                    ..ServiceSpec::default()
                };
                self.bench
                    .timed(Method::POST, "/v1/services", Some(&spec))?;
                ContainerAdd {
                    service: Some(name),
                    ..plain
                }
            }
        };
        self.bench.add(&request).map(drop)
    }

    fn remove(&self, number: usize) -> Result<()> {
        self.bench.remove(number)?;
        let collection = match self.kind {
            Kind::Container | Kind::Published => return Ok(()),
            Kind::Network => "networks",
            Kind::Service => "services",
        };
        let path = format!("/v1/{collection}/{}", object_name(number));
        self.bench
            .timed(Method::DELETE, &path, None::<&()>)
            .map(drop)
    }

    /// Waits until the agent is idle, and returns its CPU time so far.
    fn cpu_when_idle(&self) -> Result<Duration> {
        let pid = self.bench.agent()?.pid();
        let begin = Instant::now();
        let mut cpu = cpu_with_children(pid)?;
        while begin.elapsed() < IDLE_TIMEOUT {
            check_signals()?;
            std::thread::sleep(IDLE_WINDOW);
            let before = std::mem::replace(&mut cpu, cpu_with_children(pid)?);
            if cpu.abs_diff(before) < IDLE_CPU {
                return Ok(cpu);
            }
        }
        eprintln!("the agent is still busy after {IDLE_TIMEOUT:?}; the next row includes that");
        Ok(cpu)
    }
}

fn object_name(number: usize) -> String {
    format!("o{number}")
}

fn published(number: usize) -> Result<Publish> {
    Ok(Publish {
        host_ip: None,
        host_port: (10_000 + number).try_into()?,
        port: 80,
        protocol: PortProtocol::Tcp,
        count: PortCount::ONE,
    })
}
