//! The slow path: the agent's decisions on frames that the programs can't decide on.
//!
//! - `decide/…`: the decision alone, measured by criterion: one frame in, its answers written to memory.
//! - `rate`: frames per second of a real agent whose slow-path thread has a CPU to itself. Another
//!   CPU injects frames as fast as the kernel takes them ([`flood`]).
//! - `pass`: the time that one pass adds: round trips between containers with and without the slow
//!   path, all on one CPU, and the same through a loop with TUN devices ([`pass`]).

mod decide;
mod flood;
mod inject;
mod pass;
mod sink;

use anyhow::Result;
use overlay_bench::{criterion, require_root};
use overlay_lab::stop_on_signals;

const BIN: &str = env!("CARGO_BIN_EXE_overlay-dp");

fn main() -> Result<()> {
    let only: Vec<String> = std::env::args()
        .skip(1)
        .filter(|a| !a.starts_with("--"))
        .collect();
    let wanted = |name: &str| only.is_empty() || only.iter().any(|only| name.contains(only));
    let mut criterion = criterion();
    decide::all(&mut criterion)?;
    criterion.final_summary();
    if std::env::args().any(|arg| arg == "--list") {
        println!("rate: benchmark\npass: benchmark");
        return Ok(());
    }
    if !require_root() {
        return Ok(());
    }
    stop_on_signals()?;
    if wanted("rate") {
        flood::measure()?;
    }
    if wanted("pass") {
        pass::measure()?;
    }
    Ok(())
}
