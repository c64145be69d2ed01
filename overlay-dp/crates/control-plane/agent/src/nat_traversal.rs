//! Changes the cluster's NAT traversal settings, by request or by `attach --nat-traversal`.

mod detection;
mod relay_port;

use std::time::Duration;

use anyhow::{Context as _, Result};
use overlay_api::nat_traversal::NatTraversalRequest;
use overlay_cluster::Cluster;
use overlay_core::model::NatTraversal;

pub use detection::detect_nat;
pub use relay_port::RelayPort;

use crate::options::Options;

/// The pause after a refusal.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// How long this host has to open its ports after a change.
const SETTLE_TIME: Duration = Duration::from_millis(200);

/// Turns NAT traversal on, changes it, or turns it off. When this returns, this host has had time to
/// open its ports, so their problems are known.
///
/// # Errors
/// See [`Cluster::set_nat_traversal`].
pub async fn configure_nat_traversal(
    cluster: &Cluster,
    request: NatTraversalRequest,
) -> Result<(), overlay_cluster::Error> {
    let current = cluster.state(|state| state.nat_traversal().cloned());
    cluster.set_nat_traversal(merge(current, request)).await?;
    tokio::time::sleep(SETTLE_TIME).await;
    Ok(())
}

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

/// Returns the settings after a request. `None` stands for off.
fn merge(current: Option<NatTraversal>, request: NatTraversalRequest) -> Option<NatTraversal> {
    let current = current.unwrap_or_default();
    request.on.then(|| NatTraversal {
        port: request.port.unwrap_or(current.port),
        tls_port: request
            .tls_port
            .or(current.tls_port)
            .filter(|port| *port != 0),
        relays: request.relays.unwrap_or(current.relays),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_changes_only_what_it_names() {
        let on = || NatTraversalRequest {
            on: true,
            ..NatTraversalRequest::default()
        };
        let custom = |tls_port| {
            Some(NatTraversal {
                port: 5000,
                tls_port,
                relays: vec!["relay.example".to_owned()],
            })
        };
        assert_eq!(merge(None, on()), Some(NatTraversal::default()));
        for (tls_port, expected) in [(None, Some(8443)), (Some(1), Some(1)), (Some(0), None)] {
            let request = NatTraversalRequest { tls_port, ..on() };
            assert_eq!(merge(custom(Some(8443)), request), custom(expected));
        }
        assert_eq!(merge(custom(None), NatTraversalRequest::default()), None);
    }
}
