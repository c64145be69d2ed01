//! What an operator does about disasters.

use anyhow::{Context, Result, ensure};
use overlay_lab::{join_args, wait_until};
use serde_json::Value;

use crate::chaos::checks::{rows_of, wait_ok};
use crate::chaos::{Chaos, HEALED};

impl Chaos<'_> {
    /// Promotes and demotes hosts until these are the managers.
    pub fn appoint(&mut self, managers: &[usize]) -> Result<()> {
        let asked = self.cluster.host(managers[0]);
        let current = self.cluster.managers(managers[0])?;
        self.ledger.set_managers(managers);
        if current == managers {
            return Ok(());
        }
        self.note(&format!("the managers {current:?} become {managers:?}"));
        let promoted = managers.iter().filter(|host| !current.contains(host));
        let demoted = current.iter().filter(|host| !managers.contains(host));
        let promotions = promoted.map(|host| format!("host promote host{host}"));
        let first = self.cluster.host(current[0]);
        for line in promotions {
            wait_ok(&line, || first.overlay(&line))?;
        }
        for line in demoted.map(|host| format!("host demote host{host}")) {
            wait_ok(&line, || asked.overlay(&line))?;
        }
        self.wait_same_state()
    }

    /// Runs `cluster recover --force`. `earlier` are the networks that it may bring back.
    pub fn recover(&mut self, host: usize, earlier: &[String]) -> Result<Value> {
        let asked = self.cluster.host(host);
        let report = asked.overlay_json("cluster recover --force")?;
        self.note(&format!("host{host}: cluster recover --force: {report}"));
        if report["done"] == true {
            let mut managers = self.ledger.sure_managers();
            managers.retain(|other| *other != host && self.cluster.is_running(*other));
            managers.push(host);
            self.ledger.set_managers(&managers);
            self.ledger.may_come_back(earlier);
        }
        Ok(report)
    }

    /// Waits until the running hosts have the same state, and recovers if `verify` asks for that.
    /// Returns whether it has.
    pub fn attend(&mut self, earlier: &[String]) -> Result<bool> {
        let (mut asking, mut last) = (None, Ok(()));
        let waited = wait_until("the hosts agree, or verify says why not", HEALED, || {
            last = self.same_state();
            asking = last.is_err().then(|| self.manager_in_conflict()).flatten();
            last.is_ok() || asking.is_some()
        });
        waited.or_else(|error| last.context(error))?;
        if let Some(host) = asking {
            self.recover(host, earlier)?;
            self.wait_same_state()?;
        }
        self.note("the running hosts have the same state");
        self.check_invariants()?;
        Ok(asking.is_some())
    }

    /// The host on which `verify` says to recover.
    fn manager_in_conflict(&self) -> Option<usize> {
        let managers = self.ledger.sure_managers().into_iter();
        let mut hosts = managers.map(|number| self.cluster.host(number));
        // `verify` is slow while hosts are down, so `cluster status` is asked first.
        let has_conflicts = |status: Value| rows_of(&status["conflicts"]).count() > 0;
        let host = hosts.find(|it| it.overlay_json("cluster status").is_ok_and(has_conflicts))?;
        host.differences().ok()?.iter().find_map(|line| {
            let (_, remedy) = line.split_once("cluster recover --force")?;
            remedy.rsplit_once("such as host")?.1.parse().ok()
        })
    }

    /// Restarts a host's agent with `--join` and a token of `manager`.
    pub fn join(&mut self, host: usize, manager: usize) -> Result<()> {
        self.note(&format!("host{host} joins host{manager}"));
        let join = join_args(self.cluster.host(manager), false)?;
        self.cluster.kill(host);
        self.cluster.join(host, &join)
    }

    /// Makes a cluster with a new CA on a worker, and brings the other running hosts over.
    pub fn recover_on_worker(&mut self, worker: usize) -> Result<()> {
        let report = self.recover(worker, &[])?;
        ensure!(report["new_ca"] == true, "no new CA: {report}");
        for host in self.cluster.running() {
            if host != worker {
                self.join(host, worker)?;
            }
        }
        Ok(())
    }
}
