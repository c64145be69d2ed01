//! What a process uses.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

/// Resident memory of a process, in bytes.
pub fn memory(process: &str) -> Result<u64> {
    status_bytes(process, "VmRSS:")
}

/// The resident memory of a process that no file backs, in MiB.
pub fn anonymous_mib(pid: u32) -> Result<f64> {
    Ok(status_bytes(&pid.to_string(), "RssAnon:")? as f64 / f64::from(1 << 20))
}

fn status_bytes(process: &str, field: &str) -> Result<u64> {
    let text = fs::read_to_string(format!("/proc/{process}/status"))?;
    let line = text.lines().find_map(|line| line.strip_prefix(field));
    let kib = line.and_then(|line| line.trim().strip_suffix(" kB"));
    let kib: u64 = kib.with_context(|| format!("no {field}"))?.parse()?;
    Ok(kib << 10)
}

/// CPU time of a process and its descendants, including threads and children that have ended. The
/// kernel reports the time of ended children only in clock ticks of 10 ms.
pub fn cpu_with_children(pid: u32) -> Result<Duration> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    // The program's name may contain anything. `cutime` and `cstime` are fields 14 and 15 after it.
    let (_, fields) = stat.rsplit_once(')').context("no name in stat")?;
    let mut total = cpu_clock(pid)?;
    for ticks in fields.split_whitespace().skip(13).take(2) {
        total += Duration::from_millis(10) * ticks.parse()?;
    }
    for task in fs::read_dir(format!("/proc/{pid}/task"))? {
        // A thread or a child may end meanwhile.
        let children = fs::read_to_string(task?.path().join("children")).unwrap_or_default();
        for child in children.split_whitespace() {
            total += cpu_with_children(child.parse()?).unwrap_or_default();
        }
    }
    Ok(total)
}

/// CPU time of a process, including threads that have ended.
pub fn cpu_clock(pid: u32) -> Result<Duration> {
    let mut clock = 0;
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: each call only writes to the local variable that it gets.
    let found = unsafe {
        libc::clock_getcpuclockid(pid.try_into()?, &mut clock) == 0
            && libc::clock_gettime(clock, &mut time) == 0
    };
    ensure!(found, "no process {pid}");
    Ok(Duration::new(
        time.tv_sec.try_into()?,
        time.tv_nsec.try_into()?,
    ))
}
