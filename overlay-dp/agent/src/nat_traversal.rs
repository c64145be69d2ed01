//! `attach --nat-traversal`.

use std::time::Duration;

use anyhow::{Context as _, Result};
use overlay_cluster::Cluster;
use overlay_core::model::NatTraversal;

use crate::options::Options;

/// The pause after a refusal.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Turns NAT traversal on if the options say so, and it is off. With other hosts, that waits until
/// this one is a manager, and all are upgraded.
///
/// # Errors
/// Returns an error if this host `is_alone`, and the ports are refused.
pub async fn apply_option(options: &Options, cluster: &Cluster, is_alone: bool) -> Result<()> {
    let is_off = |cluster: &Cluster| cluster.state(|state| state.nat_traversal().is_none());
    if !options.nat_traversal || !is_off(cluster) {
        return Ok(());
    }
    let defaults = NatTraversal::default();
    let settings = Some(NatTraversal {
        port: options.path_port.unwrap_or(defaults.port),
        tls_port: options.tls_port,
        ..defaults
    });
    if is_alone {
        return cluster
            .set_nat_traversal(settings)
            .await
            .context("--nat-traversal");
    }
    let cluster = cluster.clone();
    tokio::spawn(async move {
        let mut told = String::new();
        while is_off(&cluster)
            && let Err(error) = cluster.set_nat_traversal(settings.clone()).await
        {
            if std::mem::replace(&mut told, error.to_string()) != told {
                tracing::warn!("--nat-traversal has no effect yet: {told}");
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    });
    Ok(())
}
