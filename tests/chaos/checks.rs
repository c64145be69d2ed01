//! What must be true once everything is mended.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use overlay_lab::{Container, wait_until};
use serde_json::Value;

use crate::chaos::ledger::{Exists, Use, addresses};
use crate::chaos::{Chaos, HEALED, HOSTS, sentry};

/// How long two containers may need to reach each other, once their hosts know both.
const REACH_TIMEOUT: Duration = Duration::from_secs(15);
/// The listings of the cluster state, with the fields that are the same on all hosts.
const SHARED: [(&str, &[&str]); 3] = [
    ("host ls", &["id", "name", "manager"]),
    ("network ls", &["name", "vni", "subnet"]),
    ("policy ls", &["name", "network"]),
];

impl Chaos<'_> {
    /// What failed or was not answered: now it is asked whether it was done.
    pub fn settle_doubts(&mut self) -> Result<()> {
        let doubtful = self
            .ledger
            .slots_where(|usage| matches!(usage, Use::Doubt { .. }));
        for slot in doubtful {
            self.remove_from(slot)?;
            ensure!(
                matches!(self.ledger.usage(slot), Use::Free),
                "it can't be removed: {:?}",
                self.ledger.usage(slot)
            );
        }
        let listed = self.networks(1)?;
        for (name, exists) in &mut self.ledger.networks {
            if *exists == Exists::Doubt {
                let is = listed.contains(name);
                *exists = if is { Exists::Yes } else { Exists::No };
            }
        }
        Ok(())
    }

    /// Every host knows everything that was acknowledged, and nothing else.
    pub fn nothing_is_lost(&self) -> Result<()> {
        let mut networks = self.ledger.sure_networks();
        networks.sort_unstable();
        let attached = self.ledger.attached_on();
        for host in 1..=HOSTS {
            wait_until(&format!("host{host} knows all networks"), HEALED, || {
                self.networks(host).is_ok_and(|listed| listed == networks)
            })
            .with_context(|| format!("{:?}, not {networks:?}", self.networks(host)))?;
            wait_ok(&format!("host{host} knows all containers"), || {
                self.knows(host, &attached)
            })?;
            let managers = self.cluster.managers(host)?;
            for (other, role) in &self.ledger.managers {
                if let Some(role) = role {
                    ensure!(
                        managers.contains(other) == *role,
                        "host{host} says that the managers are {managers:?}; but {:?}",
                        self.ledger.managers
                    );
                }
            }
        }
        Ok(())
    }

    /// Pings between all containers of each network. A failure includes what the hosts say about it.
    pub fn all_reach_each_other(&self) -> Result<()> {
        let attached = self.ledger.attached_on();
        for (host, from) in &attached {
            let is_peer = |to: &Container| to.network == from.network && to.name != from.name;
            for (other, to) in attached.iter().filter(|(_, to)| is_peer(to)) {
                from.wait_reaches(to, REACH_TIMEOUT).with_context(|| {
                    let (there, back) = (
                        self.explain(*host, from, to),
                        self.explain(*other, to, from),
                    );
                    format!("{} doesn't reach {}:\n{there}\n{back}", from.name, to.name)
                })?;
            }
        }
        Ok(())
    }

    /// What `trace` and `verify` say on the host of `from`, and that container's neighbours.
    fn explain(&self, number: usize, from: &Container, to: &Container) -> String {
        let host = self.cluster.host(number);
        let trace = host.overlay_any(&format!("trace {} {}", from.name, to.ip));
        let trace = trace.map_or_else(|it| it.to_string(), |it| it.stdout + &it.stderr);
        let (differences, neighbours) = (host.differences(), from.ns.run("ip neigh"));
        format!("host{number}: {trace}verify: {differences:?}\nneighbours: {neighbours:?}")
    }

    pub fn wait_same_state(&self) -> Result<()> {
        wait_ok("all hosts have the same state", || self.same_state())
    }

    /// Checks that all running hosts have the same state, and managers that accept changes.
    pub fn same_state(&self) -> Result<()> {
        let mut first = None;
        for number in self.cluster.running() {
            let host = self.cluster.host(number);
            let status = host.overlay_json("cluster status")?;
            let is_whole = status["quorum"] == true && rows_of(&status["conflicts"]).count() == 0;
            ensure!(is_whole, "host{number}: {status}");
            // Two histories may have the same version.
            let mut state = vec![status["version"].clone()];
            for (line, fields) in SHARED {
                let rows = host.overlay_json(line)?;
                let shared = |row: &Value| fields.iter().map(|it| row[it].clone()).collect();
                state.extend(rows_of(&rows).map(shared).map(Value::Array));
            }
            let state = Value::Array(state);
            let (other, expected) = first.get_or_insert_with(|| (number, state.clone()));
            ensure!(
                state == *expected,
                "host{number} has {state}, but host{other} has {expected}"
            );
        }
        Ok(())
    }

    pub fn networks(&self, host: usize) -> Result<Vec<String>> {
        let rows = self.cluster.host(host).overlay_json("network ls")?;
        let mut names: Vec<String> = rows_of(&rows)
            .filter_map(|row| row["name"].as_str().map(str::to_owned))
            .filter(|name| self.sentry.is_none() || name != sentry::NETWORK)
            .collect();
        names.sort_unstable();
        Ok(names)
    }

    /// Each container of the networks that the host takes part in, with its address and host.
    fn knows(&self, host: usize, attached: &[(usize, Container)]) -> Result<()> {
        let rows = self.cluster.host(host).overlay_json("container ls")?;
        for row in rows_of(&rows).filter(|row| row["network"] != sentry::NETWORK) {
            let name = row["name"].as_str().context("no name")?;
            ensure!(!self.ledger.removed.contains(name), "{name} was removed");
            let known = attached.iter().any(|(_, c)| c.name == name);
            ensure!(known, "{name} was never added");
        }
        let here: Vec<&str> = attached
            .iter()
            .filter(|(on, _)| *on == host)
            .map(|(_, c)| c.network.as_str())
            .collect();
        let seen = attached
            .iter()
            .filter(|(_, c)| here.contains(&c.network.as_str()));
        for (on, container) in seen {
            let row = rows_of(&rows)
                .find(|row| row["name"] == container.name.as_str())
                .with_context(|| format!("{} is lost", container.name))?;
            let same = row["ip"] == container.ip.to_string()
                && row["mac"] == container.mac.as_str()
                && row["host_name"] == format!("host{on}");
            ensure!(same, "{row}, not {container:?} on host{on}");
        }
        Ok(())
    }

    /// Containers first, then networks, which are refused as long as a host holds an address.
    pub fn remove_all(&mut self) -> Result<()> {
        for slot in self.ledger.slots_where(|usage| !matches!(usage, Use::Free)) {
            self.remove_from(slot)?;
            ensure!(
                matches!(self.ledger.usage(slot), Use::Free),
                "it can't be removed: {:?}",
                self.ledger.usage(slot)
            );
        }
        for name in self.ledger.sure_networks() {
            wait_ok(&format!("{name} can be removed"), || {
                self.cluster.host(4).overlay(&format!("network rm {name}"))
            })?;
        }
        Ok(())
    }

    pub fn nothing_is_left(&self) -> Result<()> {
        for number in 1..=HOSTS {
            let host = self.cluster.host(number);
            let shown = host.overlay_json(&format!("host inspect host{number}"))?;
            let held = shown[0]["addresses"].as_array().context("no addresses")?;
            ensure!(held.is_empty(), "host{number} still holds {held:?}");
            ensure!(self.networks(number)?.is_empty());
            let links = host.ns.run("ip -br link show type veth")?;
            let ports = links.lines().filter(|line| line.starts_with("ovp-"));
            let ports: Vec<&str> = ports.collect();
            ensure!(ports.is_empty(), "host{number}: {ports:?}");
        }
        for slot in self.ledger.free_slots() {
            let left = addresses(self.ledger.ns(slot))?;
            ensure!(
                left.is_empty(),
                "{}: {left:?}",
                self.ledger.ns(slot).label()
            );
        }
        Ok(())
    }
}

/// Repeats `attempt` until it succeeds. The error includes the last attempt's.
pub fn wait_ok<T>(what: &str, mut attempt: impl FnMut() -> Result<T>) -> Result<()> {
    let mut last = Ok(());
    let waited = wait_until(what, HEALED, || {
        last = attempt().map(drop);
        last.is_ok()
    });
    waited.or_else(|error| last.context(error))
}

pub fn rows_of(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}
