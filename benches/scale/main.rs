//! The cost of many endpoints, ports, VTEPs and networks, and of starts, attaches and restarts.
//!
//! - `maps`: 1,000 to 1,000,000 endpoints, added to the tables and from there to the programs' maps: time,
//!   memory, and the cost of a lookup among them (`BPF_PROG_TEST_RUN`, alternating between the sizes).
//! - `ports`: up to 1,000 container ports on one host, requested through the agent's socket.
//! - `vteps`: 1,000 VTEPs (static entries), and what changing routes then cost the agent.
//! - `networks`: 100 networks, each with a container.
//! - `growth`: the agent's CPU time for one more container, published port, network or service, on a
//!   small host and on one of ten times the size.
//! - `start`: starts of agents, with and without saved state.
//! - `join`: Docker's CreateEndpoint and Join beside 100 and 1,000 endpoints.
//! - `footprint`: the CPU time and memory of an idle agent with one peer.
//! - `idle`: the CPU time of the agent and dockerd with 100 idle services of Swarm, against Docker's driver.
//!
//! `--long` runs all parts at full size. `--only ports,start` selects parts, `--ports 300` sets the number of ports and VTEPs, and `OVERLAY_DP_BIN`
//! names a binary to compare with. The results are also written to target/scale.json, or to `--json FILE`.
//! `--only growth --one-more network,service --percent 20` measures two kinds at a fifth of the sizes.

mod agent;
mod docker;
mod fdb;
mod footprint;
mod growth;
mod maps;
mod ports;
mod start;
mod table;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use clap::Parser;
use overlay_bench::cargo::CargoArgs;
use overlay_bench::{require_root, test_mode};
use overlay_lab::stop_on_signals;

use table::Table;

/// Measures what numbers cost.
#[derive(Parser)]
#[command(bin_name = "cargo bench -p overlay-dp --bench scale --")]
struct Args {
    /// Only these parts [default: ports and start, or all with --long]
    #[arg(long, value_delimiter = ',', value_parser = PARTS)]
    only: Vec<String>,
    /// So many ports, VTEPs and endpoints of Docker [default: 100, or 1000 with --long or --only]
    #[arg(long, value_parser = clap::value_parser!(u32).range(100..=4000))]
    ports: Option<u32>,
    /// For 'idle': the number of services
    #[arg(long, default_value = "100", value_parser = clap::value_parser!(u16).range(1..=500))]
    services: u16,
    /// For 'footprint' and 'idle': the duration of each measurement, and of the pause before it
    #[arg(long, default_value = "60", value_parser = clap::value_parser!(u64).range(1..=600))]
    idle_seconds: u64,
    #[command(flatten)]
    growth: growth::Options,
    /// Where the rows go
    #[arg(long, value_name = "FILE", default_value = concat!(env!("CARGO_MANIFEST_DIR"), "/../target/scale.json"))]
    json: PathBuf,
    /// What cargo adds
    #[command(flatten)]
    cargo: CargoArgs,
}

const PARTS: [&str; 9] = [
    "maps",
    "ports",
    "vteps",
    "networks",
    "growth",
    "start",
    "join",
    "footprint",
    "idle",
];

fn main() -> Result<()> {
    let args = Args::parse();
    if args.cargo.list {
        println!("scale: benchmark");
        return Ok(());
    }
    if !require_root() {
        return Ok(());
    }
    stop_on_signals()?;
    let small = test_mode();
    let (parts, ports) = if !args.only.is_empty() {
        (args.only.iter().map(String::as_str).collect(), 1000)
    } else if args.cargo.long || small {
        (PARTS.to_vec(), 1000)
    } else {
        (vec!["ports", "start"], 100)
    };
    let count = if small {
        20
    } else {
        args.ports.unwrap_or(ports) as usize
    };
    let mut table = Table::new();
    for part in parts {
        match part {
            "maps" => maps::measure(&mut table, small)?,
            "ports" => ports::measure(&mut table, count)?,
            "vteps" => fdb::measure(&mut table, count)?,
            "networks" => ports::measure_networks(&mut table, if small { 5 } else { 100 })?,
            "growth" => growth::measure(&mut table, &args.growth, small)?,
            "join" => docker::measure_join(&mut table, count, if small { 2 } else { 20 })?,
            "footprint" => footprint::measure(
                &mut table,
                Duration::from_secs(if small { 1 } else { args.idle_seconds }),
            )?,
            "idle" if small => {
                eprintln!("skipped 'idle': setting up two swarms takes too long for a test")
            }
            "idle" => docker::measure_idle(
                &mut table,
                args.services.into(),
                Duration::from_secs(args.idle_seconds),
            )?,
            _ => start::measure(&mut table, if count <= 100 { 2 } else { 10 })?,
        }
    }
    match small {
        true => Ok(()),
        false => table.save(&args.json),
    }
}
