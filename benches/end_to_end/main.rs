//! The data path from container to container, compared with the alternatives: no overlay at all,
//! and a Linux vxlan device with a bridge, as in Docker's overlay networks.
//!
//! ```text
//!   c1 ─veth─ host1 eth0 ─veth─ router ─veth─ eth0 host2 ─veth─ c2
//! ```
//!
//! With `--docker`, Docker itself takes part, too: its overlay network between its own containers.
//! With `--swarm`, a [swarm] with our driver is compared with one that has only Docker. `--bridge`
//! replaces the router between its nodes.
//!
//! Each peer has its own lab, all with the same namespaces and links. The peers take turns in short
//! slices, and what counts is the ratio of two peers within one round, as other load on the machine
//! affects all of them alike. The medians of these ratios are compared with the goals.
//!
//! Both ends share one CPU, unless `--cpus 0,1` and `--stream-cpus 0,1` say otherwise. On a virtual
//! machine, waking up another CPU takes an IPI that the hypervisor has to deliver, which takes
//! longer than the whole round trip and would dominate the results. For streams, it makes small
//! differences large: a slightly slower peer finds its receiver asleep more often.
//!
//! Fails if overlay-dp misses the latency promised to users (round trips with p50 below 1 ms and p99 below 5
//! ms, also under load), if a ratio is beyond its limit, and with `--baseline` if a ratio to kernel vxlan has become worse.

mod args;
mod bed;
mod cpu;
mod docker;
mod http;
mod judge;
mod kernel_vxlan;
mod limits;
mod link;
mod live;
mod loaded;
mod lookups;
mod metric;
mod peer;
mod plot;
mod published;
mod redirect;
mod report;
mod request_cost;
mod round_trip;
mod routed;
mod run;
mod stats;
mod stream;
mod swarm;
mod table;
mod through_nat;
mod udp_rate;
mod wireguard;

use std::path::Path;
use std::time::Instant;

use anyhow::{Result, ensure};
use clap::Parser;
use overlay_bench::verdict::conclude;
use overlay_bench::{pin_to_cpu, require_root, test_mode};
use overlay_lab::stop_on_signals;

use args::Args;
use bed::Bed;
use report::Report;

const TARGET: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../target");

fn main() -> Result<()> {
    let args = Args::parse();
    if args.cargo.list {
        println!("end_to_end: benchmark");
        return Ok(());
    }
    if !require_root() {
        return Ok(());
    }
    stop_on_signals()?;
    // Load it before the old report is overwritten, which may be the same file.
    let baseline = args.baseline.as_deref().map(Report::load).transpose()?;
    let began = Instant::now();
    let beds = Bed::all(&args)?;
    // Not before, so that agents and labs can use all CPUs.
    pin_to_cpu(args.first_cpu());
    let lines = run::all(&beds, &args)?;
    drop(beds);

    let report = Report::new(&args, lines);
    let table = table::render(&report);
    if args.is_selective() {
        print!("{table}");
    }
    println!("Took {} s.", began.elapsed().as_secs());
    if test_mode() {
        return Ok(());
    }
    report.save(&Path::new(TARGET).join("end_to_end.json"))?;
    plot::draw(&report, &Path::new(TARGET).join("end_to_end.svg"))?;
    std::fs::write(Path::new(TARGET).join("end_to_end.txt"), table)?;
    println!("All results are in target/end_to_end.txt, .json and .svg.");
    ensure!(
        !args.strict
            || report
                .lines
                .iter()
                .any(|line| !judge::ratios(line).is_empty()),
        "nothing that was measured has a limit: let bare, kernel and auto take part"
    );
    conclude("end_to_end", &judge::checks(&report.lines))?;
    baseline.map_or(Ok(()), |baseline| judge::regressions(&report, &baseline))
}
