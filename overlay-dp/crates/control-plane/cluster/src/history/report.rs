//! What a recovery tells the operator.

use std::collections::BTreeMap;

use overlay_core::cluster_state::MergeReport;
use overlay_core::model::HostId;

/// What a recovery has done, or would do. Each entry is one line.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveryReport {
    /// False if the cluster is whole, so that nothing is done.
    pub needed: bool,
    /// Whether the cluster gets a new CA, which the other hosts must join.
    pub new_ca: bool,
    /// The names of the managers afterwards.
    pub managers: Vec<String>,
    /// The names of the managers that become workers.
    pub demoted: Vec<String>,
    /// What only other hosts knew.
    pub taken_in: Vec<String>,
    /// See [`MergeReport::brought_back`].
    pub brought_back: Vec<String>,
    /// What was dropped or altered, and why.
    pub dropped: Vec<String>,
    /// The hosts whose state could not be taken in, and why.
    pub unheard: Vec<String>,
    /// The entries of `unheard` that only hold until their host returns.
    pub(crate) absent: BTreeMap<HostId, String>,
}

impl From<MergeReport> for RecoveryReport {
    fn from(merge: MergeReport) -> RecoveryReport {
        RecoveryReport {
            needed: true,
            taken_in: merge.taken_in,
            brought_back: merge.brought_back,
            dropped: merge.dropped,
            ..RecoveryReport::default()
        }
    }
}

impl RecoveryReport {
    pub(crate) fn extend(&mut self, later: RecoveryReport) {
        self.needed = true;
        self.taken_in.extend(later.taken_in);
        self.brought_back.extend(later.brought_back);
        self.dropped.extend(later.dropped);
    }

    pub(crate) fn record_return(&mut self, host: HostId) {
        if let Some(entry) = self.absent.remove(&host) {
            self.unheard.retain(|line| *line != entry);
        }
    }

    pub(crate) fn log(&self) {
        for name in &self.demoted {
            tracing::info!("recovery: {name} is no longer a manager");
        }
        for line in &self.taken_in {
            tracing::info!("recovery: taken in: {line}");
        }
        for line in &self.brought_back {
            tracing::info!("recovery: brought back: {line}");
        }
        for line in &self.dropped {
            tracing::warn!("recovery: dropped: {line}");
        }
        for line in &self.unheard {
            tracing::warn!("recovery: not heard: {line}");
        }
    }
}

/// The result of a takeover.
pub struct Outcome {
    pub report: RecoveryReport,
    /// Whether hosts may use addresses that the new state doesn't lease to them.
    pub leases_unknown: bool,
}
