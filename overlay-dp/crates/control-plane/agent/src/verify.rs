//! `verify`: checks whether the cluster state, gossip, the tables, the BPF maps and the kernel
//! agree. Every test ends with this check.
//!
//! The event loop only takes a [`Snapshot`]. Another thread compares it with the kernel.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Result;
use futures_util::future::BoxFuture;
use overlay_api::Instance;
use overlay_api::findings::{Code, Finding};
use overlay_cluster::Cluster;
use overlay_dataplane::SharedTables;
use overlay_dataplane::slowpath::MdbEntry;
use overlay_host::{HostEvent, LinkInfo, Netlink};
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;

use crate::local::ContainerPort;
use crate::reconciler::{Components, ExpectedConfig, Reconciler};
use crate::report::Report;
use crate::{findings, multicast, ports, underlay};

/// What the host should look like at one moment.
pub struct Snapshot {
    /// What the event loop has found by itself.
    report: Report,
    cluster: Cluster,
    cluster_dir: PathBuf,
    tables: SharedTables,
    datapath: overlay_dataplane::Inspector,
    ports: ports::Inspector,
    config: ExpectedConfig,
    groups: Option<Arc<[MdbEntry]>>,
    data_port: Option<String>,
    firewall: BoxFuture<'static, Vec<(Code, String)>>,
    sandboxes: Box<dyn Fn(&mut Report) + Send>,
}

/// What a check has found.
pub struct Checked {
    /// The differences.
    pub report: Report,
    /// The input of [`repair`].
    pub damage: Damage,
}

/// The objects that a check has found damaged.
pub struct Damage {
    datapath: overlay_dataplane::Damage,
    /// The ports whose interfaces differ from their records.
    pub ports: Vec<ContainerPort>,
}

impl Snapshot {
    /// Takes the snapshot, and checks what is only in the loop's memory.
    ///
    /// # Errors
    /// Returns an error if the BPF maps can't be opened.
    pub fn take(
        instance: &Instance,
        cluster: &Cluster,
        reconciler: &Reconciler,
        parts: &Components,
    ) -> Result<Snapshot> {
        let mut report = findings::known(cluster, reconciler, parts);
        report.findings.retain(Finding::is_fault);
        reconciler.check(parts, &mut report);
        Ok(Snapshot {
            datapath: parts.datapath.inspector()?,
            report,
            cluster: cluster.clone(),
            cluster_dir: instance.cluster_dir(),
            tables: Arc::clone(parts.datapath.tables()),
            ports: parts.ports.inspector(&parts.datapath),
            config: ExpectedConfig::new(instance, cluster, parts.ports.state()),
            groups: parts.datapath.slow().members(),
            data_port: parts.underlay.data_port_ifname(),
            firewall: Box::pin(parts.egress.firewall().differences()),
            sandboxes: Box::new(parts.egress.sandboxes.check()),
        })
    }

    /// Compares the snapshot with the host. What changes meanwhile may show as a difference.
    ///
    /// # Errors
    /// Returns an error if the kernel can't be queried.
    pub async fn check(self) -> Result<Checked> {
        spawn_blocking(|| Handle::current().block_on(self.check_here())).await?
    }

    async fn check_here(self) -> Result<Checked> {
        let (cluster, mut report) = (&self.cluster, self.report);
        if !self.cluster_dir.exists() {
            let problem = "this host's membership has been deleted, and ends with the agent: on a \
                           manager, run 'overlay-dp cluster backup' now; then join the host again";
            report.add(Code::MembershipDeleted, self.cluster_dir.display(), problem);
        }
        underlay::check_cluster(cluster, &self.tables, &mut report);
        multicast::check(cluster, &self.tables, self.groups.as_deref(), &mut report);
        let host = Netlink::new()?;
        let links = links(&host).await?;
        let (faults, datapath) = self.datapath.check(&links)?;
        faults.into_iter().for_each(|fault| report.add_fault(fault));
        let damage = Damage {
            datapath,
            ports: self.ports.check(&host, &links, &mut report).await?,
        };
        self.config.check(&host, &mut report).await?;
        if let Some(name) = self.data_port
            && !links.values().any(|link| link.name == name && link.up)
        {
            let problem = "the interface that holds the data port is down";
            report.add(Code::OwnInterface, name, problem);
        }
        for (code, problem) in self.firewall.await {
            report.push(Finding::new(code, "ways out", problem).about(cluster.me().id));
        }
        (self.sandboxes)(&mut report);
        Ok(Checked { report, damage })
    }
}

/// The host's interfaces by ifindex.
///
/// # Errors
/// Returns an error if the kernel can't be queried.
pub async fn links(host: &Netlink) -> Result<HashMap<u32, LinkInfo>> {
    let links = host.links().await?.into_iter();
    Ok(links.map(|link| (link.index, link)).collect())
}

/// The event loop's part of a repair: updates the maps from the tables, the tables from the cluster
/// state and gossip, and the host from all of these. Errors are logged, and the next check finds
/// what is left.
pub async fn repair(
    damage: Damage,
    cluster: &Cluster,
    reconciler: &mut Reconciler,
    parts: &mut Components,
) {
    parts.datapath.repair(damage.datapath);
    let (ports, datapath) = (&mut parts.ports, &mut parts.datapath);
    ports.on_host(&HostEvent::Overrun, datapath).await;
    ports.announce_all();
    multicast::announce_groups(cluster, datapath);
    parts.underlay.reload_tables(datapath).await;
    reconciler.repair(&damage.ports, parts).await;
}
