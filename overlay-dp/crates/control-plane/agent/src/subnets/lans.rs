//! The LANs of all hosts, which new networks avoid.
//!
//! Each host reports its own to the managers, which keep them in `lans.json`, so that a host counts
//! while it is down. They are not in the cluster state: a laptop's moves would go to all hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures_util::future::join_all;
use ipnetwork::IpNetwork;
use overlay_cluster::{Cluster, Event};
use overlay_core::backoff::Backoff;
use overlay_core::model::{Host, HostId, Network, overlap};
use overlay_storage::JsonFile;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use crate::peer::{self, AgentRequest};

/// The number of subnets that count for one host.
const MAX_LANS: usize = 64;
/// How long a new network waits for a manager's list.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// The delays before a report is repeated.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(300));
/// The shortest time between two writes of the file.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// This host's LANs, and on a manager those of the others.
pub struct ClusterLans {
    cluster: Cluster,
    me: HostId,
    hosts: Mutex<BTreeMap<HostId, Vec<IpNetwork>>>,
    file: JsonFile<Vec<(HostId, Vec<IpNetwork>)>>,
    /// Signals that a manager may lack this host's list.
    unreported: Notify,
    unsaved: Notify,
}

impl ClusterLans {
    /// Reads the file, and starts the tasks that report and save.
    ///
    /// # Errors
    /// Returns an error if `dir` can't be created.
    pub fn start(dir: &Path, cluster: &Cluster) -> Result<Arc<ClusterLans>> {
        let (file, me) = (JsonFile::<Vec<_>>::new(dir, "lans.json")?, cluster.me().id);
        // The hosts report again what a damaged file had.
        let mut hosts = BTreeMap::from_iter(file.load().unwrap_or_default());
        hosts.retain(|id, _| *id != me && cluster.state(|state| state.host(*id).is_some()));
        let this = Arc::new(ClusterLans {
            cluster: cluster.clone(),
            me,
            hosts: hosts.into(),
            file,
            unreported: Notify::new(),
            unsaved: Notify::new(),
        });
        tokio::spawn(Arc::clone(&this).report());
        tokio::spawn(Arc::clone(&this).save());
        Ok(this)
    }

    /// Sets the subnets that a host is in.
    pub fn set(&self, host: HostId, lans: impl IntoIterator<Item = IpNetwork>) {
        let private = lans.into_iter().filter(|lan| super::is_private(*lan));
        let lans: Vec<IpNetwork> = private.take(MAX_LANS).collect();
        if self.hosts.lock().insert(host, lans.clone()) != Some(lans) {
            match host == self.me {
                true => self.unreported.notify_one(),
                false => self.unsaved.notify_one(),
            }
        }
    }

    /// Handles an event of the cluster.
    pub fn on_cluster(&self, event: &Event) {
        match event {
            Event::MemberUp(host) if host.manager => self.unreported.notify_one(),
            Event::MemberLeft(host) => drop(self.hosts.lock().remove(host)),
            _ => {}
        }
    }

    /// The subnets that are known here.
    pub fn known(&self) -> BTreeSet<IpNetwork> {
        self.hosts.lock().values().flatten().copied().collect()
    }

    /// The subnets of all hosts. A worker asks the managers, and goes without if none responds.
    pub async fn all(&self) -> BTreeSet<IpNetwork> {
        let managers = peer::other_managers(&self.cluster);
        if self.cluster.me().manager || managers.is_empty() {
            return self.known();
        }
        match peer::request_any(&self.cluster, managers, &AgentRequest::Lans, QUERY_TIMEOUT).await {
            Ok(lans) => lans,
            Err(error) => {
                tracing::warn!("can't keep a new network clear of other hosts' LANs: {error:#}");
                BTreeSet::new()
            }
        }
    }

    /// On a manager, the other hosts whose LANs overlap a network, each with the remedy.
    pub fn collisions(&self) -> Vec<(HostId, String)> {
        if !self.cluster.me().manager {
            return Vec::new();
        }
        let (networks, mut hosts) = (self.cluster.networks(), self.hosts.lock().clone());
        hosts.remove(&self.me);
        let all = hosts.iter().flat_map(|(host, lans)| {
            networks
                .iter()
                .filter(|network| !network.internal)
                .filter_map(|network| Some((*host, network, collision(network, lans)?)))
        });
        // The uplink of a host that isn't behind NAT is in no network, and its bridges only matter to its
        // own containers.
        let all = all.filter(|(host, network, _)| {
            self.cluster.state(|state| {
                state.host(*host).is_some_and(Host::is_behind_nat)
                    || state.grants(*host, network.vni).next().is_some()
            })
        });
        all.map(|(host, _, problem)| (host, problem)).collect()
    }

    async fn report(self: Arc<Self>) {
        let mut backoff = BACKOFF;
        loop {
            let (managers, own) = (
                peer::other_managers(&self.cluster),
                self.hosts.lock().get(&self.me).cloned(),
            );
            let mut delay = Duration::MAX;
            if let Some(request) = own.map(AgentRequest::ReportLans) {
                let send =
                    |id: &HostId| peer::request::<()>(&self.cluster, *id, &request, peer::TIMEOUT);
                match join_all(managers.iter().map(send))
                    .await
                    .iter()
                    .all(Result::is_ok)
                {
                    true => backoff.reset(),
                    false => delay = backoff.next_delay(),
                }
            }
            let _ = timeout(delay, self.unreported.notified()).await;
        }
    }

    async fn save(self: Arc<Self>) {
        loop {
            self.unsaved.notified().await;
            let (file, all) = (self.file.clone(), Vec::from_iter(self.hosts.lock().clone()));
            if let Ok(Err(error)) = spawn_blocking(move || file.save(&all)).await {
                tracing::warn!("{error:#}");
            }
            sleep(SAVE_INTERVAL).await;
        }
    }
}

fn collision(network: &Network, lans: &[IpNetwork]) -> Option<String> {
    let lan = lans.iter().find(|lan| {
        network
            .routed_subnets()
            .any(|subnet| overlap(**lan, subnet))
    })?;
    Some(format!(
        "its LAN {lan} overlaps network '{}', so containers there can't reach the LAN: renumber \
         the LAN, or create the network with another --subnet",
        network.name
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_releases_since_0_4_0_wrote_is_read() {
        for (dir, index, worker) in [
            ("16816d0b/h1", 1, 0xa44a_010d_70b6_f75b),
            ("7095364b/h1", 0, 0x9f1b_ee10_38ee_98b9),
        ] {
            let hosts: Vec<(HostId, Vec<IpNetwork>)> = crate::samples::load(dir, "lans.json");
            assert_eq!(hosts[index].0, HostId(worker));
            assert_eq!(hosts[index].1[0].to_string(), "192.168.1.0/24");
        }
    }
}
