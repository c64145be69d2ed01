//! Where other hosts are reached. Certificates, gossip and Raft know a host by its id, and the
//! cluster state has the address that it advertises. This table has what differs from that.
//!
//! The agent gets each host with the address in use as its VTEP, so to the data path and the keys a
//! change here is the same as a host that has moved. If either of two hosts is behind NAT, they use
//! each other's path addresses, unless they have proven private ones.

pub mod dial;
mod file;
pub mod offer;
pub mod private;
mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use overlay_core::cluster_state::ClusterState;
use overlay_core::model::{Host, HostId, MacAddr};
use overlay_gossip::{ClusterView, Event};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::error::Error;
use crate::state::events::Events;
use crate::state::own_host::OwnHost;
use table::Table;

pub use file::SavedPeers;

/// The shortest time between two writes of the file.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// The table, and its file. The table's lock is never held while another one is taken.
pub struct AddressBook {
    me: HostId,
    dir: PathBuf,
    table: Mutex<Table>,
    own: Arc<OwnHost>,
    events: Arc<Events>,
    /// What the file has.
    saved: Arc<tokio::sync::Mutex<SavedPeers>>,
    /// Signals that the file lacks something.
    unsaved: Notify,
    /// Signals an addition to [`Table::unconnected`].
    unconnected: Notify,
}

impl AddressBook {
    /// Starts with the file's addresses, as far as the cluster state still allows them.
    pub fn new(
        dir: &Path,
        own: &Arc<OwnHost>,
        events: &Arc<Events>,
        saved: SavedPeers,
        state: &ClusterState,
    ) -> AddressBook {
        let mut table = Table::default();
        for (host, ip) in saved
            .in_use
            .iter()
            .filter(|(host, _)| state.host(*host).is_some() && !has_path(state, [own.id, *host]))
        {
            table.insert(*host, *ip, None);
        }
        for host in state.hosts() {
            table.evict(host.vtep.into(), Some(host.id));
        }
        for family in state.networks().flat_map(|network| network.subnets()) {
            table.evict(family.subnet, None);
        }
        table.relays.extend(saved.relays.iter().copied());
        table.unconnected = table.lasting().into_keys().collect();
        AddressBook {
            me: own.id,
            dir: dir.to_owned(),
            table: Mutex::new(table),
            own: own.clone(),
            events: events.clone(),
            saved: Arc::new(saved.into()),
            unsaved: Notify::new(),
            unconnected: Notify::new(),
        }
    }

    /// Saves the table whenever it has changed.
    pub async fn run(self: Arc<Self>) {
        loop {
            self.unsaved.notified().await;
            if let Err(error) = self.save().await {
                tracing::warn!(%error, "can't save the addresses of other hosts");
                self.unsaved.notify_one();
                sleep(10 * SAVE_INTERVAL).await;
            }
            sleep(SAVE_INTERVAL).await;
        }
    }

    /// Writes the table to its file, if it has changed.
    pub async fn save(&self) -> Result<(), Error> {
        let mut saved = self.saved.clone().lock_owned().await;
        let relays = self.relays().into_iter().collect();
        let new = SavedPeers {
            relays,
            in_use: self.table.lock().lasting().into_iter().collect(),
            ..saved.clone()
        };
        if new == *saved {
            return Ok(());
        }
        let dir = self.dir.clone();
        let written = spawn_blocking(move || new.save(&dir).map(|()| *saved = new));
        // It is only cancelled when the process ends.
        written.await.unwrap_or(Ok(()))
    }

    /// Waits for hosts whose private addresses have come into use, and so need a gossip connection.
    pub async fn next_unconnected(&self) -> BTreeSet<HostId> {
        loop {
            let hosts = std::mem::take(&mut self.table.lock().unconnected);
            if !hosts.is_empty() {
                return hosts;
            }
            self.unconnected.notified().await;
        }
    }

    /// Where managers that have moved were seen.
    pub fn seen(&self) -> Vec<(HostId, IpAddr)> {
        self.table.lock().seen.clone().into_iter().collect()
    }

    /// See [`Table::relays`].
    pub fn relays(&self) -> BTreeMap<HostId, IpAddr> {
        self.table.lock().relays.clone()
    }

    /// Replaces [`AddressBook::relays`].
    pub fn set_relays(&self, relays: BTreeMap<HostId, IpAddr>) {
        self.table.lock().relays = relays;
        self.unsaved.notify_one();
    }

    /// See [`Table::get`].
    pub fn get(&self, host: HostId) -> Option<IpAddr> {
        self.table.lock().get(host)
    }

    /// See [`Table::mac`].
    pub fn mac(&self, host: HostId) -> Option<MacAddr> {
        self.table.lock().mac(host)
    }

    /// A host as the agent gets it: with the address in use as its VTEP.
    pub fn resolve(&self, host: Host) -> Host {
        let vtep = self.get(host.id);
        let vtep = vtep.unwrap_or_else(|| self.default_for(host.id, host.vtep));
        Host { vtep, ..host }
    }

    /// Brings the table in line with an event of the view, and the event in line with the table.
    pub fn rewrite_event(&self, view: &ClusterView, event: Event) -> Event {
        if event == Event::StateChanged {
            self.follow_own_record(view);
        }
        let mut table = self.table.lock();
        let evicted = match &event {
            Event::MemberUp(host) => {
                // A proof from before its move behind NAT says nothing about a LAN.
                if host.is_behind_nat() && table.mac(host.id).is_none() && table.remove(host.id) {
                    self.unsaved.notify_one();
                }
                table.evict(host.vtep.into(), Some(host.id))
            }
            Event::NetworkAdded(network) => {
                let subnets = network.subnets();
                subnets
                    .flat_map(|it| table.evict(it.subnet, None))
                    .collect()
            }
            Event::MemberLeft(host) => {
                table.seen.remove(host);
                Vec::from_iter(table.remove(*host).then_some(*host))
            }
            _ => Vec::new(),
        };
        drop(table);
        self.announce_address(view, evicted);
        match event {
            Event::MemberUp(host) => Event::MemberUp(self.resolve(host)),
            event => event,
        }
    }

    /// When this host has moved behind NAT, all others have moved for its agent.
    fn follow_own_record(&self, view: &ClusterView) {
        let Some(is) = view.state().host(self.me).map(Host::is_behind_nat) else {
            return;
        };
        if self.own.set_behind_nat(is) {
            let mut table = self.table.lock();
            for host in table.lasting().into_keys() {
                table.remove(host);
            }
            drop(table);
            let hosts = view.state().hosts().map(|host| host.id);
            self.announce_address(view, hosts.filter(|id| *id != self.me));
        }
    }

    /// Tells the agent that other addresses are in use for these hosts. The view's lock keeps that in
    /// order with the other events.
    fn announce_address(&self, view: &ClusterView, hosts: impl IntoIterator<Item = HostId>) {
        for id in hosts {
            self.unsaved.notify_one();
            let Some(host) = view.state().host(id) else {
                continue;
            };
            self.events
                .send(Event::MemberUp(self.resolve(host.clone())));
            if !view.is_up(id) {
                self.events.send(Event::MemberDown(id));
            }
        }
    }

    /// The address of a host that advertises `vtep`, unless the table has one.
    pub fn default_for(&self, host: HostId, vtep: IpAddr) -> IpAddr {
        match self.own.is_behind_nat() && host != self.me {
            true => host.path_addr(),
            false => vtep,
        }
    }
}

/// Whether two hosts have a NAT path, because one of them is behind NAT.
fn has_path(state: &ClusterState, pair: [HostId; 2]) -> bool {
    pair.into_iter()
        .filter_map(|id| state.host(id))
        .any(Host::is_behind_nat)
}
