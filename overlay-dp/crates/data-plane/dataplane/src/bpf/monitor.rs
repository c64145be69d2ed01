//! Turns the programs' reports of dropped frames on and off, and reads them.

use std::time::Duration;

use anyhow::Result;
use overlay_common::monitor::Report;
use rustix::time::{ClockId, clock_gettime};

use super::Bpf;

impl Bpf {
    /// Has the programs report drops for so long, or no more. The deadline also ends the reports if
    /// the agent dies.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn report_drops(&mut self, time: Option<Duration>) -> Result<()> {
        let now = Duration::try_from(clock_gettime(ClockId::Monotonic))?;
        let until = time.map_or(0, |time| (now + time).as_nanos() as u64);
        Ok(self.maps.monitor.set(0, &until, 0)?)
    }

    /// The oldest report that hasn't been read.
    pub fn next_drop(&mut self) -> Option<Report> {
        Report::from_bytes(&self.maps.dropped.next()?)
    }
}
