//! The enforcement of policies, those in labels, and the record of audit mode.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use futures_util::future::OptionFuture;
use overlay_api::policies::PolicyInfo;
use overlay_core::model::{Network, Vni};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::{Agent, AgentHandle};
use crate::dns::Verdict;
use crate::local::ContainerPort;
use crate::policies::{AuditDue, AuditRecord, label_policies, unfiltered_networks};

/// How often the audited connections are collected.
const COLLECT_INTERVAL: Duration = Duration::from_secs(2);
/// How long to wait for nftables. Docker gives a plugin's call 30 s.
const LOAD_TIMEOUT: Duration = Duration::from_secs(15);

/// How a connection leaves a container through an interface that Docker has added.
pub struct DockerExit {
    /// The container's address on that interface.
    pub source: IpAddr,
    /// The name of the network, unless it is the gateway bridge.
    pub network: Option<String>,
    /// Whether policies apply to the connection.
    pub is_filtered: bool,
    /// Why they deny it, if they do.
    pub denial: Option<String>,
}

/// What `policy ls` needs to know about containers.
#[derive(serde::Serialize, serde::Deserialize)]
pub struct ContainerPolicies {
    /// The policies in their labels.
    pub labels: Vec<PolicyInfo>,
    /// The names of policies, each with a network of another driver that one of its containers is on.
    pub unfiltered_networks: BTreeSet<(String, String)>,
}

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

    /// What only this host knows about its containers' policies.
    pub async fn container_policies(&self) -> Result<ContainerPolicies> {
        self.call(|agent| ContainerPolicies {
            labels: label_policies(agent.reconciler.desired(), &agent.cluster),
            unfiltered_networks: unfiltered_networks(agent.reconciler.desired()),
        })
        .await
    }

    /// Finds out what happens to a new connection from a port's container to a server outside its network.
    /// Returns `None` unless it leaves through an interface that Docker has added.
    pub async fn trace_docker_exit(
        &self,
        port: &ContainerPort,
        server: SocketAddr,
        protocol: u8,
    ) -> Result<Option<DockerExit>> {
        if port.other_ips().next().is_none() {
            return Ok(None);
        }
        let source = port.source_for(server.ip()).await?;
        let Some(source) = port.other_ips().find(|ip| source == Some(*ip)) else {
            return Ok(None);
        };
        let (ifindex, foreign) = (
            port.ifindex(),
            port.labels
                .foreign_networks()
                .find(|network| network.contains(source))
                .cloned(),
        );
        self.call(
            move |Agent {
                      parts, reconciler, ..
                  }| {
                let ports = &reconciler.desired().ports;
                let applies = |sibling: &&u32| {
                    ports.get(sibling).is_some_and(|port| match &foreign {
                        Some(network) => {
                            port.governs_outside()
                                && (network.is_lan
                                    || !network.contains(server.ip())
                                    || network.gateways.contains(&server.ip()))
                        }
                        None => port.port.bridge.is_some(),
                    })
                };
                let filtering =
                    Vec::from_iter(ports.get(&ifindex)?.siblings.iter().filter(applies));
                let tables = parts.datapath.tables().read();
                Some(DockerExit {
                    source,
                    is_filtered: !filtering.is_empty(),
                    denial: filtering
                        .iter()
                        .find_map(|ifindex| tables.outside_denial(**ifindex, server, protocol)),
                    network: foreign.map(|network| network.name),
                })
            },
        )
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

    /// The records of all networks that have one, as of the last collection.
    pub async fn audit_records(&self) -> Result<Vec<(Vni, AuditRecord)>> {
        self.call(|Agent { parts, cluster, .. }| {
            let records = cluster
                .networks()
                .into_iter()
                .map(|network| (network.vni, parts.audit.record(&network)));
            records
                .filter(|(_, record)| *record != AuditRecord::default())
                .collect()
        })
        .await
    }

    /// Whether the egress policies of the container with these ports refuse its queries for an outside name.
    pub async fn refuses_name(&self, ports: Vec<u32>, name: String) -> Result<bool> {
        self.call(move |agent| {
            agent.parts.domains.watch().verdict(&ports, &name) == Verdict::Refused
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
            (
                has_any.then(|| parts.egress.firewall().take_audited()),
                parts.egress.sandboxes.take_audited(),
            )
        });
        let (on_host, add_inside) = bridged.await?;
        let on_host = OptionFuture::from(on_host)
            .await
            .transpose()?
            .unwrap_or_default();
        let bridged = spawn_blocking(|| add_inside(on_host)).await?;
        self.call(move |Agent { parts, .. }| {
            parts
                .audit
                .collect(&bridged, &mut parts.datapath, &parts.domains);
        })
        .await
    }
}
