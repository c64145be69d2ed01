//! What users do meanwhile.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use overlay_lab::{Background, Container};
use rand::RngExt;
use serde_json::Value;

use crate::chaos::checks::rows_of;
use crate::chaos::ledger::{Exists, Use, addresses};
use crate::chaos::{Chaos, MANAGERS};

/// No command may keep its user longer, whatever is broken.
const PATIENCE: Duration = Duration::from_secs(45);

impl Chaos<'_> {
    /// Runs a command on a host. Only one that says that it has succeeded has. Some agents are
    /// killed meanwhile.
    fn command(&mut self, host: usize, line: &str) -> Result<Option<Value>> {
        let command = self
            .cluster
            .host(host)
            .overlay_cmd(&format!("{line} --json"));
        let asked = Instant::now();
        let command = Background::start(command)?;
        let killed = !self.spares_agents && self.rng.random_range(0..8) == 0;
        if killed {
            sleep(Duration::from_millis(self.rng.random_range(0..80)));
            self.cluster.kill(host);
        }
        let done = command.finish(PATIENCE)?;
        let took = asked.elapsed();
        if took > self.slowest.0 {
            self.slowest = (took, line.to_owned());
        }
        let failed = (!done.status.success()).then(|| done.stderr.lines().last());
        let outcome = failed.map(|error| error.unwrap_or("failed without a word"));
        self.note(&format!(
            "host{host}: {line}: {} ({took:.0?})",
            outcome.unwrap_or("done")
        ));
        if killed {
            self.note(&format!("host{host}'s agent was killed meanwhile"));
            self.cluster.restart(host)?;
        }
        if outcome.is_some() {
            return Ok(None);
        }
        Ok(Some(serde_json::from_str(&done.stdout)?))
    }

    pub fn create_network(&mut self) -> Result<()> {
        let networks = self.ledger.networks.values();
        if networks.filter(|exists| **exists != Exists::No).count() >= 8 {
            return Ok(());
        }
        let Some(host) = self.pick(&self.cluster.running()) else {
            return Ok(());
        };
        let name = self.ledger.new_name("net");
        let made = self.command(host, &format!("network create {name}"))?;
        let exists = if made.is_some() {
            Exists::Yes
        } else {
            Exists::Doubt
        };
        self.ledger.networks.insert(name, exists);
        Ok(())
    }

    pub fn remove_network(&mut self) -> Result<()> {
        let unused = self.ledger.unused_networks();
        let indices: Vec<usize> = (0..unused.len()).collect();
        let host = self.pick(&self.cluster.running());
        let (Some(index), Some(host)) = (self.pick(&indices), host) else {
            return Ok(());
        };
        let name = &unused[index];
        let gone = self.command(host, &format!("network rm {name}"))?;
        let exists = if gone.is_some() {
            Exists::No
        } else {
            Exists::Doubt
        };
        self.ledger.networks.insert(name.clone(), exists);
        Ok(())
    }

    pub fn add_container(&mut self) -> Result<()> {
        match self.pick(&self.cluster.running()) {
            Some(host) => self.add_container_on(host),
            None => Ok(()),
        }
    }

    pub fn add_container_on(&mut self, host: usize) -> Result<()> {
        let networks = self.ledger.sure_networks();
        let indices: Vec<usize> = (0..networks.len()).collect();
        let slot = self.pick(&self.ledger.free_slots());
        let (Some(slot), Some(index)) = (slot, self.pick(&indices)) else {
            return Ok(());
        };
        let network = networks[index].clone();
        let name = self.ledger.new_name("c");
        let ns = self.ledger.ns(slot).clone();
        let line = format!(
            "container add {name} --network {network} --netns {}",
            ns.name()
        );
        let usage = match self.command(host, &line)? {
            Some(added) => Use::Attached {
                host,
                container: Container::from_json(&added, &ns)?,
            },
            None => Use::Doubt {
                host,
                name,
                network,
            },
        };
        self.ledger.set(slot, usage);
        Ok(())
    }

    /// Adds a container that the test depends on: no agent is killed, and a failure is an error.
    pub fn attach(&mut self, host: usize, network: &str) -> Result<Container> {
        let slot = self.pick(&self.ledger.free_slots());
        let slot = slot.context("no namespace is free")?;
        let name = self.ledger.new_name("c");
        let (ns, options) = (self.ledger.ns(slot), format!("--network {network}"));
        let added = Container::attach(self.cluster.host(host), ns, &name, &options)?;
        self.note(&format!("host{host}: {name} is added to {network}"));
        let container = added.clone();
        self.ledger.set(slot, Use::Attached { host, container });
        Ok(added)
    }

    pub fn remove_container(&mut self) -> Result<()> {
        let running = self.cluster.running();
        let slots = self.ledger.slots_where(|usage| match usage {
            Use::Free => false,
            Use::Attached { host, .. } | Use::Doubt { host, .. } => running.contains(host),
        });
        match self.pick(&slots) {
            Some(slot) => self.remove_from(slot),
            None => Ok(()),
        }
    }

    pub fn remove_from(&mut self, slot: usize) -> Result<()> {
        let (host, name, network) = match self.ledger.usage(slot) {
            Use::Free => return Ok(()),
            Use::Attached { host, container } => {
                (*host, container.name.clone(), container.network.clone())
            }
            Use::Doubt {
                host,
                name,
                network,
            } => (*host, name.clone(), network.clone()),
        };
        let line = format!("container rm {name} --network {network}");
        let gone = self.command(host, &line)?.is_some() || !self.lists(host, &name)?;
        let usage = if gone {
            let left = addresses(self.ledger.ns(slot))?;
            ensure!(left.is_empty(), "{name} is removed, but has {left:?}");
            self.ledger.removed.insert(name);
            Use::Free
        } else {
            Use::Doubt {
                host,
                name,
                network,
            }
        };
        self.ledger.set(slot, usage);
        Ok(())
    }

    /// Whether a host says that a container is attached to it.
    fn lists(&self, host: usize, name: &str) -> Result<bool> {
        let rows = self
            .cluster
            .host(host)
            .overlay_json("container ls --local")?;
        Ok(rows_of(&rows).any(|row| row["name"] == name))
    }

    /// There are always as many managers as in the beginning.
    pub fn change_role(&mut self) -> Result<()> {
        let roles = &self.ledger.managers;
        let of = |wanted: bool| -> Vec<usize> {
            let hosts = roles.iter().filter(|(_, role)| **role != Some(!wanted));
            hosts.map(|(host, _)| *host).collect()
        };
        let sure = roles.values().filter(|role| **role == Some(true)).count();
        let (verb, manager, candidates) = if sure > MANAGERS {
            ("demote", false, of(true))
        } else {
            ("promote", true, of(false))
        };
        let asked: Vec<usize> = self
            .cluster
            .running()
            .into_iter()
            .filter(|host| self.ledger.managers[host] == Some(true))
            .collect();
        let (Some(changed), Some(host)) = (self.pick(&candidates), self.pick(&asked)) else {
            return Ok(());
        };
        let done = self.command(host, &format!("host {verb} host{changed}"))?;
        let role = done.is_some().then_some(manager);
        self.ledger.managers.insert(changed, role);
        Ok(())
    }
}
