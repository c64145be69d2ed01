//! Where other hosts are reached. Certificates, gossip and Raft know a host by its id, and the
//! cluster state has the address that it advertises. This table has what differs from that.
//!
//! The agent gets each host with the address in use as its VTEP, so to the data path and the keys a
//! change here is the same as a host that has moved. If either of two hosts is behind NAT, they use
//! each other's path addresses, unless they have proven private ones.

mod file;
pub mod private;
mod table;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_core::cluster_state::ClusterState;
use overlay_core::model::{Host, HostId, is_path_addr};
use overlay_gossip::{ClusterView, Event};
use parking_lot::Mutex;
use quinn::{ClientConfig, Connection};
use tokio::sync::Notify;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};

use crate::error::Error;
use crate::gossip;
use crate::identity::pki::host_name;
use crate::node::Node;
use crate::state::events::Events;
use crate::state::own_host::OwnHost;
use crate::transport::framing::StreamError;
use table::{InUse, Table};

pub use file::Kept;

/// How long an address of a host has to answer before the next one is tried too (RFC 8305).
const HEAD_START: Duration = Duration::from_millis(250);
/// How often a call that isn't answered checks whether the host has another address by now.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often a call checks whether there is a path yet.
const PATH_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a host that has moved calls the managers in vain before it tries its path to them.
const PATH_FALLBACK: Duration = Duration::from_secs(5);
/// The shortest time between two writes of the file.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// The table, and its file. The table's lock is never held while another one is taken.
pub struct Addresses {
    me: HostId,
    table: Mutex<Table>,
    own: Arc<OwnHost>,
    events: Arc<Events>,
    /// Since when calls have found that the managers don't know this host's address.
    unannounced_since: Mutex<Option<Instant>>,
    /// The hosts whose private addresses pass gossip but no tunnel packets.
    unusable: Mutex<BTreeSet<HostId>>,
    /// What the file has.
    saved: Arc<tokio::sync::Mutex<Kept>>,
    /// Signals that the file lacks something.
    unsaved: Notify,
}

impl Addresses {
    /// Starts with the file's addresses, as far as the cluster state still allows them.
    pub fn new(
        own: &Arc<OwnHost>,
        events: &Arc<Events>,
        kept: Kept,
        state: &ClusterState,
    ) -> Addresses {
        let mut table = Table::default();
        for (host, ip) in kept
            .in_use
            .iter()
            .filter(|(host, _)| state.host(*host).is_some())
        {
            table.insert(*host, *ip);
        }
        for host in state.hosts() {
            table.evict(host.vtep.into(), Some(host.id));
        }
        for family in state.networks().flat_map(|network| network.subnets()) {
            table.evict(family.subnet, None);
        }
        Addresses {
            me: own.id,
            table: Mutex::new(table),
            own: own.clone(),
            events: events.clone(),
            unannounced_since: Mutex::default(),
            unusable: Mutex::default(),
            saved: Arc::new(kept.into()),
            unsaved: Notify::new(),
        }
    }

    /// Where managers that have moved were seen.
    pub fn seen(&self) -> Vec<(HostId, IpAddr)> {
        self.table.lock().seen.clone().into_iter().collect()
    }

    /// See [`Table::get`].
    pub fn get(&self, host: HostId) -> Option<IpAddr> {
        self.table.lock().get(host)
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
            Event::MemberUp(host) => table.evict(host.vtep.into(), Some(host.id)),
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

/// Stays connected with the hosts that the table has at the start, and saves it when it changes.
pub async fn keep(node: Arc<Node>) {
    let hosts = node.addresses.table.lock().all();
    for host in hosts.into_keys() {
        gossip::keep(&node, host);
    }
    loop {
        node.addresses.unsaved.notified().await;
        if let Err(error) = node.save_addresses().await {
            tracing::warn!(%error, "can't save the addresses of other hosts");
            node.addresses.unsaved.notify_one();
            sleep(10 * SAVE_INTERVAL).await;
        }
        sleep(SAVE_INTERVAL).await;
    }
}

impl Node {
    /// Writes the table to its file, if it has changed.
    pub async fn save_addresses(&self) -> Result<(), Error> {
        let mut saved = self.addresses.saved.clone().lock_owned().await;
        let new = Kept {
            in_use: self.addresses.table.lock().all().into_iter().collect(),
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

    /// Uses an address at which a host has shown its certificate.
    fn use_private(self: &Arc<Self>, host: HostId, ip: IpAddr) -> InUse {
        let in_use = self.replica.view(|view| {
            let (in_use, changed) = self.addresses.table.lock().insert(host, ip);
            self.addresses.announce_address(view, changed);
            in_use
        });
        // Only over a connection do the two hosts find out that the address no longer works.
        gossip::keep(self, host);
        in_use
    }

    /// Goes back to the address that a host advertises.
    fn use_advertised(&self, host: HostId) {
        self.replica.view(|view| {
            let had_other = self.addresses.table.lock().remove(host);
            self.addresses
                .announce_address(view, had_other.then_some(host));
        });
    }

    /// Goes back to the path to a host, until the agent restarts. That ends the proof, so the other
    /// host follows.
    pub fn prefer_path(&self, host: HostId) {
        self.addresses.unusable.lock().insert(host);
        self.use_advertised(host);
    }

    /// Notes where a host has shown its certificate, to this host or to a manager.
    pub fn note_address(&self, host: HostId, ip: IpAddr) {
        let manager = self
            .replica
            .state(|state| Some(state.host(host).filter(|it| it.manager)?.vtep));
        let mut table = self.addresses.table.lock();
        match manager {
            Some(vtep) if vtep != ip && !is_path_addr(ip) => table.seen.insert(host, ip),
            _ => table.seen.remove(&host),
        };
    }

    /// Connects to a host that advertises `addr`, at whichever of its addresses answers first.
    /// That includes those which become known meanwhile.
    pub async fn dial(
        &self,
        host: HostId,
        addr: SocketAddr,
        config: ClientConfig,
    ) -> Result<Connection, StreamError> {
        const SHUT_DOWN: StreamError = StreamError::Protocol("this host has shut down");
        let (mut attempts, mut tried) = (JoinSet::new(), Vec::new());
        let mut failure = None;
        loop {
            let mut untried = self.candidates(host, addr.ip());
            untried.retain(|ip| !tried.contains(ip));
            // QUIC would only repeat a lost first packet after a second.
            let awaits_path = untried.contains(&host.path_addr()) && !self.paths.want(host);
            untried.retain(|ip| !(awaits_path && is_path_addr(*ip)));
            if let Some(&ip) = untried.first() {
                tried.push(ip);
                let to = SocketAddr::new(ip, addr.port());
                let connecting = self.sockets.connect(config.clone(), to, &host_name(host));
                attempts.spawn(async move { Ok(connecting?.await?) });
            }
            let pause = match untried.is_empty() {
                true if awaits_path => PATH_POLL_INTERVAL,
                true => POLL_INTERVAL,
                false => HEAD_START,
            };
            if awaits_path && attempts.is_empty() {
                sleep(pause).await;
                continue;
            }
            match timeout(pause, attempts.join_next()).await {
                Ok(Some(Ok(Ok(connection)))) => {
                    self.note_address(host, connection.remote_address().ip());
                    return Ok(connection);
                }
                Ok(Some(Ok(Err(error)))) => failure = Some(error),
                Ok(_) => return Err(failure.unwrap_or(SHUT_DOWN)),
                Err(_) => {}
            }
        }
    }

    /// The addresses at which to call a host that advertises `vtep`, the best one first.
    fn candidates(&self, host: HostId, vtep: IpAddr) -> Vec<IpAddr> {
        let default = |vtep| self.addresses.default_for(host, vtep);
        let mut all = self.addresses.table.lock().candidates(host, default(vtep));
        all.extend(
            self.replica
                .state(|state| state.host(host).map(|it| default(it.vtep))),
        );
        // The managers may not hear of a new address in any other way, if UDP is blocked there.
        let has_paths = self.replica.state(|state| state.nat_traversal().is_some());
        if has_paths && self.replica.is_manager(host) && self.is_long_unannounced() {
            all.push(host.path_addr());
        }
        all
    }

    fn is_long_unannounced(&self) -> bool {
        let is_unannounced = self.replica.unannounced_info().is_some();
        let mut since = self.addresses.unannounced_since.lock();
        *since = since.or(Some(Instant::now())).filter(|_| is_unannounced);
        since.is_some_and(|since| since.elapsed() >= PATH_FALLBACK)
    }
}
