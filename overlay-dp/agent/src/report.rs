//! Collects what `verify` finds.

use overlay_api::admin::Finding;
use overlay_cluster::Cluster;
use overlay_core::model::Vni;

/// The differences found so far.
#[derive(Default)]
pub struct Report {
    /// In the order in which they were found.
    pub findings: Vec<Finding>,
}

impl Report {
    /// Adds a difference. `place` is the layer that is wrong, such as `maps` or `kernel`.
    pub fn add(&mut self, place: &str, subject: impl ToString, problem: impl Into<String>) {
        self.findings.push(Finding {
            place: place.to_owned(),
            subject: subject.to_string(),
            problem: problem.into(),
            repaired: false,
        });
    }
}

/// The name of a network, or its VNI if it no longer exists.
pub fn network_name(cluster: &Cluster, vni: Vni) -> String {
    let name = cluster.state(|state| Some(state.network(vni)?.name.clone()));
    name.unwrap_or_else(|| vni.to_string())
}

/// Logs a repair that has failed. The next check finds what is left.
pub fn log_repair(what: &str, result: Result<impl Sized, impl Into<anyhow::Error>>) {
    if let Err(error) = result {
        tracing::warn!("can't repair {what}: {:#}", error.into());
    }
}
