//! What an idle agent with one peer takes.

use std::thread::sleep;
use std::time::Duration;

use anyhow::Result;
use overlay_bench::process::{anonymous_mib, cpu_clock};
use overlay_lab::{Lab, LabSpec, Overlay};

use crate::agent::BIN;
use crate::table::Table;

/// Measures a manager and a worker with a container each, for `window`, after a pause of that length.
pub fn measure(table: &mut Table, window: Duration) -> Result<()> {
    let lab = Lab::new(&LabSpec::default(), BIN.as_ref())?;
    let overlay = Overlay::start(&lab, "")?;
    let pids = [0, 1].map(|index| overlay.agents[index].pid());
    sleep(window);
    let before = pids.map(cpu_clock);
    sleep(window);
    for ((role, pid), before) in ["manager", "worker"].into_iter().zip(pids).zip(before) {
        let percent = 100.0 * (cpu_clock(pid)? - before?).div_duration_f64(window);
        table.add(
            "footprint",
            format!("{role}, CPU time"),
            percent,
            "% of a core",
        );
        table.add(
            "footprint",
            format!("{role}, anonymous memory"),
            anonymous_mib(pid)?,
            "MiB",
        );
    }
    Ok(())
}
