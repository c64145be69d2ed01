//! The machine's CPUs, and their time.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use rustix::process::setpriority_process;
use rustix::thread::{CpuSet, gettid, sched_setaffinity};

/// `USER_HZ`, the unit of times in /proc.
const TICKS_PER_SECOND: u64 = 100;

/// How long all CPUs together were not busy until now, including time stolen by the hypervisor.
pub struct IdleTime {
    at: Instant,
    idle: Duration,
    cpus: u32,
}

impl IdleTime {
    pub fn now() -> Result<IdleTime> {
        let text = fs::read_to_string("/proc/stat").context("/proc/stat")?;
        let at = Instant::now();
        let mut lines = text.lines();
        // cpu user nice system idle iowait irq softirq steal …
        let all = lines.next().context("/proc/stat is empty")?;
        let fields: Vec<u64> = all
            .split_whitespace()
            .skip(1)
            .map_while(|field| field.parse().ok())
            .collect();
        let [_, _, _, idle, iowait, _, _, stolen, ..] = fields[..] else {
            anyhow::bail!("/proc/stat begins with '{all}'");
        };
        let cpus = lines.take_while(|line| line.starts_with("cpu")).count();
        Ok(IdleTime {
            at,
            idle: Duration::from_millis((idle + iowait + stolen) * 1000 / TICKS_PER_SECOND),
            cpus: u32::try_from(cpus)?,
        })
    }

    /// Busy time of all CPUs together since then.
    pub fn busy_since(&self) -> Result<Duration> {
        let now = IdleTime::now()?;
        let all = (now.at - self.at) * self.cpus;
        Ok(all.saturating_sub(now.idle.saturating_sub(self.idle)))
    }
}

/// Runs `job` in a thread that may use all CPUs, as may the threads and processes that it starts.
pub fn on_any_cpu<T: Send>(job: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    in_thread(|| {
        let mut all = CpuSet::new();
        (0..CpuSet::MAX_CPU).for_each(|cpu| all.set(cpu));
        sched_setaffinity(None, &all)?;
        job()
    })
}

/// Runs `job` in a thread with the highest priority, which the threads that it starts inherit.
pub fn preferred<T: Send>(job: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    in_thread(|| {
        setpriority_process(Some(gettid()), -20)?;
        job()
    })
}

fn in_thread<T: Send>(job: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    let result = std::thread::scope(|scope| scope.spawn(job).join());
    result.map_err(|_| anyhow!("a thread panicked"))?
}
