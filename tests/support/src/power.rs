//! Hosts that lose power, and with it everything in memory, but not their disk.

use std::fs;
use std::path::Path;

use anyhow::Result;

use crate::lab::{Lab, connect};
use crate::remove::{VOLATILE, end_processes};

impl Lab {
    /// Cuts host `number`'s power. Everything that runs on it is gone: processes, interfaces (also
    /// those in containers), programs and maps. Its disk stays. In this lab, the containers'
    /// namespaces don't belong to the host, so they stay, but are empty.
    ///
    /// # Errors
    /// Returns an error if it is off already.
    pub fn power_off(&self, number: usize) -> Result<()> {
        let host = self.host(number);
        // From now on the host is silent; the rest is cleanup.
        self.router()
            .run(&format!("ip link delete {}", host.router_port()))?;
        host.expected_agents().clear();
        end_processes(host.ns.name());
        host.ns.delete()?;
        for dir in VOLATILE {
            let _ = fs::remove_dir_all(Path::new(dir).join(&host.instance));
        }
        Ok(())
    }

    /// Restores the host's power. Its agent is not started.
    ///
    /// # Errors
    /// Returns an error if it is on already.
    pub fn power_on(&self, number: usize) -> Result<()> {
        let host = self.host(number);
        host.ns.create_again()?;
        connect(self.router(), &host.ns, host, self.mtu())
    }
}
