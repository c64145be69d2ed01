//! Reports why encrypted networks carry no traffic.

use overlay_cluster::Cluster;
use overlay_core::model::{Encryption as Step, Host};
use overlay_dataplane::SharedTables;

use super::Encryption;
use crate::reachability::PeerStatus;

impl Encryption {
    /// The faults, each with its host: this one if its crypt workers don't run, and each live host
    /// that shares an encrypted network with it while ESP packets between the two are lost.
    pub fn faults(&self, cluster: &Cluster, tables: &SharedTables) -> Vec<(Host, String)> {
        let me = cluster.me();
        if let Some(problem) = &self.problem {
            return vec![(me, format!("encrypted networks don't work: {problem}"))];
        }
        let fault = |peer: PeerStatus| {
            let problem = peer.esp_fault(&me)?;
            let is_used = tables.read().shared_with(peer.host.vtep).any(Step::seals);
            is_used.then_some((peer.host, problem))
        };
        self.keys
            .peers
            .statuses()
            .into_iter()
            .filter_map(fault)
            .collect()
    }
}
