//! Ends `cargo bench` with the other benchmarks' headline results. Cargo only gets here if all have passed.

use anyhow::Result;
use overlay_bench::{test_mode, verdict};

fn main() -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        eprintln!("NOT ROOT: all benchmarks with labs or eBPF programs are SKIPPED.");
        eprintln!("'cargo xtask bench' runs them through sudo.");
    } else if !test_mode() && !std::env::args().any(|arg| arg == "--list") {
        print!("{}", verdict::take_summary()?);
    }
    Ok(())
}
