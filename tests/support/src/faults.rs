//! Panics and unexpected exits of the program under test.
//!
//! They are noticed where no error can be returned, such as in a destructor. So they are recorded
//! here, and fail the lab's test at its end.

use std::collections::BTreeSet;
use std::fs;
use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::{Result, ensure};

use crate::lab::{Host, Lab};

/// What Rust's panic hook prints, also for a thread or task whose panic is caught.
pub(crate) const PANIC: &str = " panicked at ";

/// The faults of all labs of this process, each with its host's instance.
static FAULTS: Mutex<Vec<(String, String)>> = Mutex::new(Vec::new());

/// Records a fault on the host with this instance.
pub(crate) fn report(instance: &str, fault: String) {
    let mut faults = FAULTS.lock().unwrap_or_else(PoisonError::into_inner);
    faults.push((instance.to_owned(), fault));
}

impl Host {
    /// The PIDs of the agents here that the test has not ended, and so must be running.
    pub(crate) fn expected_agents(&self) -> MutexGuard<'_, BTreeSet<u32>> {
        self.agents.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Lab {
    /// Checks that no agent or command has panicked, and that no agent has exited unexpectedly.
    ///
    /// # Errors
    /// Returns an error that lists all that did.
    pub fn check_faults(&self) -> Result<()> {
        let faults = FAULTS.lock().unwrap_or_else(PoisonError::into_inner);
        let mut found = Vec::new();
        for host in self.hosts() {
            let name = host.ns.label();
            let own = faults.iter().filter(|(of, _)| *of == host.instance);
            found.extend(own.map(|(_, fault)| format!("{name}: {fault}")));
            let log = fs::read(&host.log).unwrap_or_default();
            let log = String::from_utf8_lossy(&log);
            let mut lines = log.lines();
            while let Some(place) = lines.find(|line| line.contains(PANIC)) {
                let message = lines.next().unwrap_or_default();
                found.push(format!("{name}: {place} {message}"));
            }
        }
        ensure!(found.is_empty(), "{}", found.join("\n"));
        Ok(())
    }
}
