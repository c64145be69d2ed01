//! Connects the relay's TCP port with the ports that containers and services publish.

use std::time::Duration;

use anyhow::Result;
use overlay_api::nat_traversal::RelayListener;
use tokio::time::sleep;

use super::AgentHandle;
use crate::egress::is_tcp_published;

/// The pause after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

impl AgentHandle {
    /// Sets this host's TCP port as a relay. 0 stands for none.
    pub async fn set_relay_port(&self, port: u16) -> Result<()> {
        let mut relay = self.relay_port.lock().await;
        relay.choose(port, self.is_published(port).await?).await
    }

    /// Applies the cluster's settings to that port. Returns it if this host is a relay, and its problem.
    pub async fn relay_port(&self) -> Result<(Option<RelayListener>, Option<String>)> {
        let mut relay = self.relay_port.lock().await;
        let wanted = relay.wanted();
        let is_published = match wanted {
            Some(port) => self.is_published(port).await?,
            None => false,
        };
        relay.reconcile(wanted, is_published).await;
        Ok((relay.status(), relay.problem()))
    }

    /// Keeps that port in line with the cluster state, until the agent stops.
    pub(crate) async fn watch_relay_port(self) -> Result<()> {
        loop {
            let changed = self.cluster.state_changed();
            match self.relay_port().await? {
                (_, Some(_problem)) => sleep(RETRY_INTERVAL).await,
                (_, None) => changed.await,
            }
        }
    }

    async fn is_published(&self, port: u16) -> Result<bool> {
        self.call(move |agent| {
            let local = agent.parts.ports.state();
            agent
                .cluster
                .state(|state| is_tcp_published(port, local, state))
        })
        .await
    }
}
