//! Conflicts between histories of the cluster state, and the recovery from them.

use super::Cluster;
use crate::error::Error;
use crate::history::conflicts::Conflict;
use crate::history::report::RecoveryReport;
use crate::managers::audit;
use crate::recovery::RecoverOptions;
use crate::recovery::foreign::Mismatch;

impl Cluster {
    /// The hosts whose cluster state this manager's doesn't include. Empty on workers.
    pub fn conflicts(&self) -> Vec<Conflict> {
        self.parts.history.conflicts()
    }

    /// The members in whose place an agent with another CA answers, and this host if such agents
    /// take it for one of theirs. Also the members that are refused, because their release is too old.
    pub fn mismatches(&self) -> Vec<Mismatch> {
        let outdated = self.parts.members.outdated().into_iter();
        let outdated = outdated.map(|(host, problem)| Mismatch {
            host,
            problem,
            is_outdated: true,
        });
        outdated.chain(self.foreign.mismatches()).collect()
    }

    /// What the last restore or recovery on this host has done, since the agent started. Includes
    /// what was taken in from hosts that returned later.
    pub fn last_recovery(&self) -> Option<RecoveryReport> {
        self.parts.history.last_report()
    }

    /// Checks that this host may assign the addresses that its copy of the cluster state leases to
    /// it. The copy may be from a snapshot of the machine, so right after a start this waits a
    /// moment for the other hosts.
    ///
    /// # Errors
    /// Returns [`Error::Conflict`] on a manager whose state lacks what other hosts know.
    pub async fn check_leases(&self) -> Result<(), Error> {
        self.parts.history.synced().await;
        match self.conflicts().into_iter().find(|it| it.blocks) {
            Some(conflict) => Err(Error::Conflict(conflict.to_string())),
            None => Ok(()),
        }
    }

    /// Makes the cluster whole again, with this host as a manager: takes in what the hosts that
    /// answer know, and demotes the managers that don't. On a worker, this creates a new CA.
    ///
    /// # Errors
    /// Returns an error if this host is a worker and a manager answers, if a host runs a release that
    /// is too old, or if the new state can't be stored.
    pub async fn recover(&self, options: RecoverOptions) -> Result<RecoveryReport, Error> {
        let (done, result) = tokio::sync::oneshot::channel();
        let (cluster, caller) = (self.clone(), self.caller.as_deref().cloned());
        // In a task of its own, so that it is completed even if the caller goes away.
        self.parts.tasks.spawn(async move {
            let is_forced = options.force;
            let outcome = cluster.recovery.recover(options).await;
            if is_forced && outcome.as_ref().is_ok_and(|report| report.needed) {
                audit::log_takeover(&cluster.parts.replica, "cluster.recover", caller);
            }
            let _ = done.send(outcome);
        });
        let stopped = |_| Error::Recovery("the agent is shutting down".to_owned());
        result.await.map_err(stopped)?
    }
}
