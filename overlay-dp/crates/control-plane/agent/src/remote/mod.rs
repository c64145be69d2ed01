//! Makes the view of other hosts' endpoints outlive the agent.
//!
//! The maps forward to these endpoints while no agent runs. The next one needs their names and
//! services too, for policies, backends and DNS, and their hosts' agents may be down by then. So each
//! change is in a [journal] before it is in the maps. An endpoint that is only in the maps is
//! [inherited] without its name.

mod inherited;
mod journal;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::time::Duration;

use anyhow::Result;
use futures_util::FutureExt as _;
use overlay_api::Instance;
use overlay_api::findings::Code;
use overlay_cluster::{Announcements, Cluster, Event};
use overlay_common::layout::{FdbEntry, FdbKey};
use overlay_common::wire::{Ip16, ip16};
use overlay_core::model::{Endpoint, HostId, MacAddr, Vni};
use overlay_dataplane::tables::MapContents;
use tokio::time::{Instant, sleep};

use journal::Journal;

use crate::local::LocalState;
use crate::report::Report;

/// The journal's directory, beside the API's socket.
const DIR: &str = "endpoints";
/// How long a start waits for other hosts to explain entries of the maps. These keep forwarding.
const EXPLAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// How often to check whether they have.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The saved part of the view.
pub struct Remote {
    cluster: Cluster,
    journal: Journal,
}

impl Remote {
    /// Opens the journal. Call this as soon as the cluster has started. `has_maps` says whether an
    /// earlier agent has left a data path.
    ///
    /// # Errors
    /// Returns an error if the journal's directory can't be written.
    pub fn open(instance: &Instance, cluster: &Cluster, has_maps: bool) -> Result<Remote> {
        let incarnations = cluster.incarnations();
        let previous = has_maps.then_some(incarnations.previous);
        let dir = instance.run_dir().join(DIR);
        Ok(Remote {
            cluster: cluster.clone(),
            journal: Journal::open(dir, previous, incarnations.current)?,
        })
    }

    /// Puts what the last agent knew into the view, and starts to follow the networks of `local`.
    /// Returns the events for all that is in the view.
    pub async fn restore(&mut self, maps: &MapContents, local: &LocalState) -> Vec<Event> {
        let cluster = self.cluster.clone();
        let subscribe = |vni| cluster.subscribe(vni);
        let _subscriptions: Vec<_> = local.networks().map(subscribe).collect();
        let saved = self.journal.read();
        self.restore_all(&saved);
        let mut leftovers = maps.fdb.iter().map(|(key, it)| (*key, *it)).collect();
        self.remove_explained(&mut leftovers, local);
        if leftovers.iter().any(|(_, entry)| !entry.is_unreachable()) {
            self.wait_for_hosts(&mut leftovers, local).await;
            // The cluster state may allow more of them now.
            self.restore_all(&saved);
            self.remove_explained(&mut leftovers, local);
        }
        let dead = self.inherit(&leftovers, maps, local);
        let events = cluster.start_interest(local.networks().collect(), &dead);
        let hosts: BTreeSet<HostId> = events.iter().filter_map(journal::host_of).collect();
        for host in saved.keys().filter(|host| !hosts.contains(host)) {
            self.journal.remove(*host);
        }
        for host in hosts {
            self.journal.rewrite(host, cluster.announcements(host));
        }
        events
    }

    /// Records an event. Call this before it changes the tables.
    pub fn on_cluster(&mut self, event: &Event) {
        let cluster = &self.cluster;
        self.journal.add(event, |host| cluster.announcements(host));
    }

    /// Writes again what has failed.
    pub fn retry(&mut self) {
        for host in self.journal.failed_hosts() {
            self.journal.rewrite(host, self.cluster.announcements(host));
        }
    }

    /// Reports a journal that is incomplete.
    pub fn check(&self, report: &mut Report) {
        if let Some(problem) = self.journal.problem() {
            report.add(Code::StateNotSaved, "other hosts' endpoints", problem);
        }
    }

    fn restore_all(&self, hosts: &BTreeMap<HostId, Announcements>) {
        for (host, known) in hosts {
            self.cluster.restore(*host, known);
        }
    }

    /// Keeps the FDB entries of this host's networks that nothing known accounts for.
    fn remove_explained(&self, entries: &mut Vec<(FdbKey, FdbEntry)>, local: &LocalState) {
        let key = |vni: Vni, mac: MacAddr| FdbKey::new(vni.get(), mac.0);
        let statics = local.statics().map(|it| key(it.vni, it.mac));
        let endpoints = self.endpoints(local).map(|it| key(it.vni, it.mac));
        let mut known: HashSet<FdbKey> = statics.chain(endpoints).collect();
        let networks: BTreeSet<Vni> = local.networks().collect();
        self.cluster.state(|state| {
            known.extend(state.services().filter_map(|service| {
                let mac = state.network(service.vni)?.mac_at(service.vip?);
                Some(key(service.vni, mac))
            }));
            entries.retain(|(key, entry)| {
                let vni = Vni::new(key.vni()).filter(|vni| networks.contains(vni));
                vni.is_some_and(|vni| {
                    state.network(vni).is_none_or(|network| {
                        // Swarm's VIPs follow from its tasks.
                        let is_derived = entry.is_service() && network.is_swarm();
                        entry.port().is_none() && !is_derived && !known.contains(key)
                    })
                })
            });
        });
    }

    /// Waits until the leftovers are explained, or until the managers and the leftovers' hosts have
    /// said what they know. The saved cluster state may be older than the maps.
    async fn wait_for_hosts(&self, leftovers: &mut Vec<(FdbKey, FdbEntry)>, local: &LocalState) {
        // The other hosts may be waiting for this one in the same way.
        for port in local.ports() {
            let _ = self.cluster.publish(port.endpoint.clone());
        }
        let deadline = Instant::now() + EXPLAIN_TIMEOUT;
        let mut refresh = Box::pin(self.cluster.refresh().fuse());
        let mut is_refreshed = false;
        while Instant::now() < deadline {
            tokio::select! {
                // Without a quorum, gossip may still bring a newer state.
                _ = &mut refresh => is_refreshed = true,
                () = sleep(POLL_INTERVAL) => {}
            }
            self.remove_explained(leftovers, local);
            let incomplete = local.networks().flat_map(|it| self.cluster.incomplete(it));
            let silent = incomplete.filter_map(|host| self.cluster.vtep_of(host));
            let silent: HashSet<Ip16> = silent.map(ip16).collect();
            let is_awaited = |(_, entry): &(FdbKey, FdbEntry)| {
                !entry.is_unreachable() && (!is_refreshed || silent.contains(entry.vtep()))
            };
            if !leftovers.iter().any(is_awaited) {
                return;
            }
        }
    }

    /// Adds the leftovers to the view, without names. Returns the hosts that the last agent had found
    /// dead.
    fn inherit(
        &self,
        leftovers: &[(FdbKey, FdbEntry)],
        maps: &MapContents,
        local: &LocalState,
    ) -> BTreeSet<HostId> {
        let mut dead = BTreeSet::new();
        if leftovers.is_empty() {
            return dead;
        }
        let members = self.cluster.members().into_iter();
        let hosts: HashMap<Ip16, HostId> = members
            .map(|member| (ip16(member.host.vtep), member.host.id))
            .collect();
        let own = local.ports().map(|port| port.endpoint.clone());
        let known: Vec<Endpoint> = self.endpoints(local).chain(own).collect();
        let mut found: BTreeMap<HostId, Announcements> = BTreeMap::new();
        self.cluster.state(|state| {
            let reader = inherited::Reader::new(maps, state, &known);
            for (key, entry) in leftovers {
                if let Some(host) = hosts.get(entry.vtep()) {
                    let endpoints = &mut found.entry(*host).or_default().endpoints;
                    endpoints.extend(reader.endpoint(key, entry));
                    dead.extend(entry.is_unreachable().then_some(*host));
                }
            }
        });
        self.restore_all(&found);
        dead
    }

    /// The endpoints in this host's networks, on all hosts.
    fn endpoints(&self, local: &LocalState) -> impl Iterator<Item = Endpoint> {
        let all = local.networks().flat_map(|it| self.cluster.endpoints(it));
        all.map(|(_, endpoint)| endpoint)
    }
}
