//! The enforcement of policies, those in labels, and the record of audit mode.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use futures_util::future::OptionFuture;
use overlay_api::policies::PolicyInfo;
use overlay_core::model::{Network, Vni};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::{Agent, AgentHandle};
use crate::local::ContainerPort;
use crate::policies::{AuditDue, AuditRecord, label_policies};

/// How often the audited connections are collected.
const COLLECT_INTERVAL: Duration = Duration::from_secs(2);
/// How long to wait for nftables. Docker gives a plugin's call 30 s.
const LOAD_TIMEOUT: Duration = Duration::from_secs(15);

impl AgentHandle {
    /// Returns once a network's policies hold on all interfaces of its containers here.
    ///
    /// # Errors
    /// Returns why rules could not be loaded. The agent keeps trying.
    pub async fn enforce_policies(&self, vni: Vni) -> Result<()> {
        self.enforce(move |port| port.endpoint.vni == vni).await
    }

    /// Same as [`AgentHandle::enforce_policies`], for the selected ports.
    pub(super) async fn enforce(
        &self,
        is_selected: impl Fn(&ContainerPort) -> bool + Send + 'static,
    ) -> Result<()> {
        // nftables gets its rule sets from the tables, so these come first.
        self.sync().await?;
        let loaded = self.call(move |Agent { parts, .. }| {
            let ports = parts
                .ports
                .state()
                .containers()
                .filter(|port| is_selected(port));
            let mut ports: BTreeSet<u32> = ports.map(ContainerPort::ifindex).collect();
            let tables = parts.datapath.tables().read();
            ports.retain(|ifindex| tables.filter_entry(*ifindex).is_some());
            ensure!(
                ports.is_empty() || parts.datapath.bpf().are_policies_complete(),
                "the BPF maps have refused some rules: see the agent's log"
            );
            Ok(parts.egress.enforced(&ports))
        });
        match timeout(LOAD_TIMEOUT, loaded.await??).await {
            Ok(None) => Ok(()),
            Ok(Some(problem)) => bail!(problem),
            Err(_) => bail!("nftables has not loaded the rules within {LOAD_TIMEOUT:?}"),
        }
    }

    /// The policies in the labels of this host's containers.
    pub async fn label_policies(&self) -> Result<Vec<PolicyInfo>> {
        self.call(|it| label_policies(it.reconciler.desired(), &it.cluster))
            .await
    }

    /// The connections that this host has seen in a network in audit mode. With `reset`, it forgets them.
    pub async fn audit_record(&self, network: Network, reset: bool) -> Result<AuditRecord> {
        self.collect_once().await?;
        self.call(move |Agent { parts, .. }| {
            let record = parts.audit.record(&network);
            if reset {
                parts.audit.reset(network.vni);
            }
            record
        })
        .await
    }

    /// Collects and saves the audited connections, until the agent stops.
    pub(in crate::agent) async fn collect_audited(self) -> Result<()> {
        let mut due = self.call(|it| it.parts.audit.subscribe()).await?;
        loop {
            due.wait_for(|it| *it != AuditDue::Never).await?;
            let _ = timeout(COLLECT_INTERVAL, due.wait_for(|it| *it == AuditDue::Now)).await;
            self.collect_once().await?;
            if let Some(save) = self.call(|it| it.parts.audit.take_unsaved()).await?
                && let Err(error) = spawn_blocking(save).await?
            {
                tracing::warn!("can't save the audited connections: {error:#}");
            }
        }
    }

    async fn collect_once(&self) -> Result<()> {
        let bridged = self.call(|Agent { parts, .. }| {
            let has_any = parts.audit.has_bridged_ports();
            has_any.then(|| parts.egress.firewall().take_audited())
        });
        let bridged = OptionFuture::from(bridged.await?)
            .await
            .transpose()?
            .unwrap_or_default();
        self.call(move |Agent { parts, .. }| {
            parts
                .audit
                .collect(&bridged, &mut parts.datapath, &parts.domains);
        })
        .await
    }
}
