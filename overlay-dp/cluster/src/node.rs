//! The state that all tasks of a running host share. Locks are only held for computations, never
//! across an await.

use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use overlay_core::cluster_state::{ClusterState, StateId, Version};
use overlay_core::format::Format;
use overlay_core::model::{Host, HostId};
use overlay_raft::Raft;
use parking_lot::Mutex;
use quinn::{ClientConfig, Endpoint};
use tokio::sync::{Semaphore, mpsc, watch};

use crate::addresses::Addresses;
use crate::api::{Counters, Event};
use crate::error::Error;
use crate::foreign::{self, Call, Sightings};
use crate::gossip::Gossip;
use crate::identity::pki::Identity;
use crate::identity::protocol::{CONTROL, GOSSIP, PATH, RELAY, SESSION};
use crate::identity::token::ca_name;
use crate::paths::PathLayer;
use crate::recovery::Recovery;
use crate::state::{Store, Unsaved};
use crate::transport::{self, Sender};
use crate::wire::HostInfo;
use crate::{control, managers, peers};

mod sockets;
mod trust;

pub use sockets::Sockets;

/// Maximum number of events that may wait for the agent. Beyond that, nothing more is read from
/// other hosts.
const MAX_BACKLOG: usize = 100_000;
/// Maximum number of concurrent requests without a certificate.
const JOINS: usize = 16;

pub struct Node {
    pub me: HostId,
    /// The state directory.
    pub dir: PathBuf,
    /// The name, address and ports that this host announces.
    info: Mutex<HostInfo>,
    /// The address that its sockets are bound to.
    local: Mutex<IpAddr>,
    store: Store,
    tls: Mutex<Tls>,
    retired_cas: watch::Sender<u64>,
    pub sockets: Mutex<Sockets>,
    /// Only set on managers.
    raft: Mutex<Option<Raft>>,
    /// The manager that last carried out what only the leader can.
    leader: Mutex<Option<HostId>>,
    /// Held while `raft` is opened, closed or replaced.
    pub role: tokio::sync::Mutex<()>,
    /// Held by the leader from the check of a change of membership until that is applied.
    pub membership: tokio::sync::Mutex<()>,
    pub recovery: Recovery,
    pub foreign: Sightings,
    pub gossip: Gossip,
    pub addresses: Addresses,
    pub paths: Arc<PathLayer>,
    /// Questions from other hosts' agents to this one's.
    pub peers: peers::PeerRequests,
    /// Signals that the cluster state or this host's own info has changed.
    pub changed: watch::Sender<()>,
    pub counted: Counted,
    /// Slots for requests without a certificate.
    pub joins: Semaphore,
    events: mpsc::UnboundedSender<Event>,
    backlog: Arc<AtomicUsize>,
    expelled: AtomicBool,
    leaves: AtomicBool,
    /// How many more answers from managers to drop, for tests.
    #[cfg(test)]
    pub lost: AtomicUsize,
    stop: watch::Sender<bool>,
}

/// This host's certificate, and the client settings made from it.
struct Tls {
    identity: Identity,
    gossip: ClientConfig,
    control: ClientConfig,
    path: ClientConfig,
    session: ClientConfig,
    relay_client: Arc<rustls::ClientConfig>,
    relay_server: Arc<rustls::ServerConfig>,
}

impl Tls {
    fn new(identity: Identity) -> Result<Tls, Error> {
        Ok(Tls {
            gossip: transport::gossip_client(identity.client(GOSSIP)?),
            control: transport::control_client(identity.client(CONTROL)?),
            path: transport::gossip_client(identity.client(PATH)?),
            session: transport::control_client(identity.client(SESSION)?),
            relay_client: Arc::new(identity.tls_client(RELAY)?),
            relay_server: Arc::new(identity.tls_server(RELAY, true)?),
            identity,
        })
    }
}

/// See [`Counters`].
#[derive(Default)]
pub struct Counted {
    pub joins_refused: AtomicU64,
    pub packets_refused: AtomicU64,
    pub messages_refused: AtomicU64,
    pub strangers_refused: AtomicU64,
}

pub fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

/// What a [`Node`] is made from.
pub struct Parts {
    pub me: HostId,
    pub dir: PathBuf,
    pub info: HostInfo,
    pub local: IpAddr,
    pub identity: Identity,
    pub store: Store,
    pub gossip: Gossip,
    pub addresses: Addresses,
    pub events: mpsc::UnboundedSender<Event>,
    pub backlog: Arc<AtomicUsize>,
}

impl Node {
    pub fn new(parts: Parts) -> Result<Arc<Node>, Error> {
        Ok(Arc::new(Node {
            me: parts.me,
            dir: parts.dir,
            info: Mutex::new(parts.info),
            local: Mutex::new(parts.local),
            store: parts.store,
            tls: Mutex::new(Tls::new(parts.identity)?),
            retired_cas: watch::Sender::new(0),
            sockets: Mutex::default(),
            raft: Mutex::default(),
            leader: Mutex::new(None),
            role: tokio::sync::Mutex::default(),
            membership: tokio::sync::Mutex::default(),
            recovery: Recovery::default(),
            foreign: Sightings::default(),
            gossip: parts.gossip,
            addresses: parts.addresses,
            paths: PathLayer::new(parts.me, SocketAddr::new(parts.local, 0)),
            peers: peers::PeerRequests::default(),
            changed: watch::Sender::new(()),
            counted: Counted::default(),
            joins: Semaphore::new(JOINS),
            events: parts.events,
            backlog: parts.backlog,
            expelled: AtomicBool::new(false),
            leaves: AtomicBool::new(false),
            #[cfg(test)]
            lost: AtomicUsize::new(0),
            stop: watch::Sender::new(false),
        }))
    }

    /// Runs a task until [`Node::shut_down`] or its end.
    pub fn spawn(self: &Arc<Self>, task: impl Future<Output = ()> + Send + 'static) {
        let mut stop = self.stop.subscribe();
        tokio::spawn(async move {
            tokio::select! {
                _ = stop.wait_for(|stop| *stop) => {}
                () = task => {}
            }
        });
    }

    /// Ends all tasks, closes the sockets and saves the cluster state.
    pub async fn shut_down(&self) {
        self.stop.send_replace(true);
        let raft = self.raft.lock().take();
        if let Some(raft) = raft {
            raft.shutdown().await;
        }
        self.gossip.clear();
        let sockets = std::mem::take(&mut *self.sockets.lock());
        sockets.close().await;
        self.paths.close();
        if let Err(error) = self.save_addresses().await {
            tracing::debug!(%error, "can't save the addresses of other hosts");
        }
        // This fails after leaving, when the state file is gone.
        if let Err(error) = self.keep_whole_state().await {
            tracing::debug!(%error, "can't save the cluster state");
        }
    }

    pub fn is_shut_down(&self) -> bool {
        *self.stop.borrow()
    }

    /// Sends an event to the agent.
    pub fn tell(&self, event: Event) {
        self.backlog.fetch_add(1, Ordering::Relaxed);
        if self.events.send(event).is_err() {
            // The agent no longer listens, so the event is dropped.
            self.backlog.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Waits while too many events are queued for the agent, so that other hosts can't exhaust the
    /// memory.
    pub async fn room(&self) {
        while self.backlog.load(Ordering::Relaxed) > MAX_BACKLOG {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// This host, as it announces itself, but in the role that the cluster state gives it.
    pub fn host(&self) -> Host {
        let manager = self.state(|state| state.host(self.me).is_some_and(|me| me.manager));
        self.info().host(self.me, manager)
    }

    pub fn info(&self) -> HostInfo {
        let mut info = self.info.lock().clone();
        if self.addresses.is_behind_nat() {
            info.vtep = self.me.path_addr();
        }
        info
    }

    pub fn local(&self) -> IpAddr {
        *self.local.lock()
    }

    pub fn set_addresses(&self, vtep: IpAddr, local: IpAddr) {
        *self.local.lock() = local;
        self.info.lock().vtep = vtep;
        self.changed.send_replace(());
    }

    /// This host's own info, if the cluster state has something else.
    pub fn unknown_info(&self) -> Option<HostInfo> {
        let info = self.info();
        let known = self.state(|state| {
            let me = state.host(self.me);
            me.is_none_or(|me| *me == info.host(self.me, me.manager))
        });
        (!known).then_some(info)
    }

    /// Reads this host's copy of the cluster state.
    pub fn state<R>(&self, look: impl FnOnce(&ClusterState) -> R) -> R {
        self.gossip.state(look)
    }

    pub fn version(&self) -> Version {
        self.state(ClusterState::version)
    }

    /// The identity of this host's copy of the cluster state.
    pub fn state_id(&self) -> StateId {
        self.gossip.state_id()
    }

    pub fn is_manager(&self, host: HostId) -> bool {
        self.state(|state| state.host(host).is_some_and(|host| host.manager))
    }

    /// Saves what has changed in this host's copy of the cluster state.
    pub async fn keep_state(&self) -> Result<(), Error> {
        self.store.keep(|have| self.state_since(have)).await
    }

    /// Same, for moments after which another version of overlay-dp may start.
    pub async fn keep_whole_state(&self) -> Result<(), Error> {
        self.store.keep_whole(|have| self.state_since(have)).await
    }

    fn state_since(&self, have: StateId) -> Unsaved {
        self.gossip.state_since(have)
    }

    pub fn identity<R>(&self, look: impl FnOnce(&Identity) -> R) -> R {
        look(&self.tls.lock().identity)
    }

    /// Saves another certificate, then uses it for new connections. Existing ones stay open, unless
    /// their CA is no longer trusted.
    pub async fn set_identity(&self, identity: Identity) -> Result<(), Error> {
        let identity = self.identity(|previous| identity.after(previous));
        let tls = Tls::new(identity.clone())?;
        let kept = identity.clone();
        self.store
            .certify(kept, |have| self.state_since(have))
            .await?;
        self.sockets.lock().certify(&identity)?;
        let before = std::mem::replace(&mut *self.tls.lock(), tls).identity;
        if !before.cas().eq(identity.cas()) {
            let cas: Vec<String> = identity.cas().map(ca_name).collect();
            tracing::info!(
                trusted = cas.join(","),
                "changed the CAs; the first has certified this host"
            );
        }
        if before.cas().any(|ca| identity.cas().all(|own| own != ca)) {
            self.retired_cas.send_modify(|count| *count += 1);
            self.paths.rekey();
        }
        Ok(())
    }

    pub fn gossip_client(&self) -> ClientConfig {
        self.tls.lock().gossip.clone()
    }

    pub fn control_client(&self) -> ClientConfig {
        self.tls.lock().control.clone()
    }

    pub fn path_client(&self) -> ClientConfig {
        self.tls.lock().path.clone()
    }

    pub fn session_client(&self) -> ClientConfig {
        self.tls.lock().session.clone()
    }

    pub fn relay_client(&self) -> Arc<rustls::ClientConfig> {
        self.tls.lock().relay_client.clone()
    }

    pub fn relay_server(&self) -> Arc<rustls::ServerConfig> {
        self.tls.lock().relay_server.clone()
    }

    /// The gossip socket, from which all outgoing connections are made, except for those on paths.
    pub fn gossip_socket(&self) -> Option<Endpoint> {
        self.sockets.lock().gossip.clone()
    }

    pub fn control_addr(&self) -> SocketAddr {
        SocketAddr::new(self.local(), self.info.lock().control_port)
    }

    /// This host as the sender of a request to itself.
    pub fn as_sender(&self) -> Sender {
        Sender {
            host: self.me,
            addr: SocketAddr::new(self.local(), self.info.lock().gossip_port),
            format: Format::LATEST,
        }
    }

    /// Serves a gossip socket in place of the previous one, which is returned.
    pub fn open_gossip(self: &Arc<Self>, socket: Endpoint) -> Result<Option<Endpoint>, Error> {
        self.identity(|identity| sockets::certify_gossip(&socket, identity))?;
        let before = self.sockets.lock().gossip.replace(socket.clone());
        let served = self.clone();
        let serve = move |connection| served.serve(connection);
        let called = self.clone();
        let distrusted = move |from, host| foreign::record(&called, from, Call::Incoming(host));
        self.spawn(transport::accept(socket, serve, distrusted));
        Ok(before)
    }

    /// Serves a control socket in place of the previous one, which is returned.
    pub fn open_control(self: &Arc<Self>, socket: Endpoint) -> Result<Option<Endpoint>, Error> {
        self.identity(|identity| sockets::certify_control(&socket, identity))?;
        let before = self.sockets.lock().control.replace(socket.clone());
        let served = self.clone();
        let serve = move |connection| control::accepted(&served, connection);
        self.spawn(transport::accept(socket, serve, |_, _| ()));
        Ok(before)
    }

    /// Closes the control socket.
    pub async fn close_control(&self) {
        let socket = self.sockets.lock().control.take();
        if let Some(socket) = socket {
            transport::close(socket).await;
        }
    }

    pub fn raft(&self) -> Option<Raft> {
        self.raft.lock().clone()
    }

    pub fn set_raft(self: &Arc<Self>, raft: Option<Raft>) {
        if let Some(raft) = raft.clone() {
            self.spawn(managers::follow(self.clone(), raft));
        }
        // The previous one may close its file when it is dropped, so the lock goes first.
        let previous = std::mem::replace(&mut *self.raft.lock(), raft);
        drop(previous);
    }

    pub fn leader(&self) -> Option<HostId> {
        *self.leader.lock()
    }

    pub fn set_leader(&self, host: Option<HostId>) {
        *self.leader.lock() = host;
    }

    /// Notes that this host leaves the cluster on its own, so that its removal isn't reported.
    pub fn leaves(&self) {
        self.leaves.store(true, Ordering::Relaxed);
    }

    /// Notes that this host was removed from the cluster, and tells the agent.
    pub fn expel(&self) {
        if !self.expelled.swap(true, Ordering::Relaxed) && !self.leaves.load(Ordering::Relaxed) {
            tracing::warn!("this host was removed from its cluster");
            self.tell(Event::Expelled);
        }
    }

    pub fn is_expelled(&self) -> bool {
        self.expelled.load(Ordering::Relaxed)
    }

    #[cfg(test)]
    pub fn loses_an_answer(&self) -> bool {
        let less = |lost: usize| lost.checked_sub(1);
        self.lost
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, less)
            .is_ok()
    }

    pub async fn forget_all(&self) -> Result<(), Error> {
        self.store.delete().await
    }

    pub fn counters(&self) -> Counters {
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Counters {
            joins_refused: get(&self.counted.joins_refused),
            packets_refused: get(&self.counted.packets_refused),
            messages_refused: get(&self.counted.messages_refused),
            strangers_refused: get(&self.counted.strangers_refused),
            records_refused: self.gossip.refused(),
        }
    }
}

/// Saves the cluster state when it has changed, at most once a second.
pub async fn keep(node: Arc<Node>) {
    let mut changed = node.changed.subscribe();
    loop {
        if let Err(error) = node.keep_state().await {
            tracing::warn!(%error, "can't save updates from the managers");
            tokio::time::sleep(Duration::from_secs(10)).await;
            continue;
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        if changed.changed().await.is_err() {
            return;
        }
    }
}
