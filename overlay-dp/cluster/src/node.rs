//! The state that all tasks of a running host share. Locks are only held for computations, never
//! across an await.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use overlay_core::model::HostId;
use overlay_raft::Raft;
use parking_lot::Mutex;
use quinn::{ClientConfig, Endpoint};
use tokio::sync::{Semaphore, mpsc, watch};

use crate::addresses::{Addresses, Kept};
use crate::api::{Config, Event, Incarnations};
use crate::error::Error;
use crate::foreign::{self, Call, Sightings};
use crate::gossip::Gossip;
use crate::identity::pki::Identity;
use crate::identity::protocol::{CONTROL, GOSSIP, PATH, RELAY, SESSION};
use crate::identity::token::ca_name;
use crate::paths::PathLayer;
use crate::recovery::Recovery;
use crate::refusals::Refusals;
use crate::state::events::Events;
use crate::state::own_host::OwnHost;
use crate::state::replica::{EventRewriter, Replica};
use crate::state::saver::Saver;
use crate::state::{Store, Stored};
use crate::tasks::Tasks;
use crate::{control, managers, peers, transport};

mod sockets;
mod trust;

pub use sockets::Sockets;

/// Maximum number of concurrent requests without a certificate.
const JOINS: usize = 16;

pub struct Node {
    pub me: HostId,
    /// The state directory.
    pub dir: PathBuf,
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
    pub paths: Arc<PathLayer>,
    /// Questions from other hosts' agents to this one's.
    pub peers: peers::PeerRequests,
    /// Slots for requests without a certificate.
    pub joins: Semaphore,
    /// How many more answers from managers to drop, for tests.
    #[cfg(test)]
    pub lost: std::sync::atomic::AtomicUsize,
    pub tasks: Arc<Tasks>,
    pub refusals: Arc<Refusals>,
    pub own: Arc<OwnHost>,
    pub events: Arc<Events>,
    pub addresses: Arc<Addresses>,
    pub replica: Arc<Replica>,
    pub saver: Arc<Saver>,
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

impl Node {
    /// Creates the parts, and returns them with the agent's events. `saved` has other hosts' addresses.
    pub fn new(
        config: &Config,
        stored: Stored,
        store: Store,
        incarnations: Incarnations,
        saved: Kept,
    ) -> Result<(Arc<Node>, mpsc::Receiver<Event>), Error> {
        let (me, dir) = (stored.id, config.state_dir.clone());
        let tls = Mutex::new(Tls::new(stored.identity.clone())?);
        let (tasks, refusals) = (Arc::<Tasks>::default(), Arc::<Refusals>::default());
        let own = Arc::new(OwnHost::new(config, &stored));
        let (events, receiver) = Events::start(&tasks);
        let addresses = Arc::new(Addresses::new(&own, &events, saved, &stored.state));
        let book = addresses.clone();
        let rewrite: EventRewriter = Box::new(move |view, event| book.rewrite_event(view, event));
        let replica = Replica::new(stored, config.retention, &own, &events, rewrite);
        let saver = Saver::new(store, &replica);
        let node = Arc::new(Node {
            me,
            dir,
            tls,
            retired_cas: watch::Sender::new(0),
            sockets: Mutex::default(),
            raft: Mutex::default(),
            leader: Mutex::new(None),
            role: tokio::sync::Mutex::default(),
            membership: tokio::sync::Mutex::default(),
            recovery: Recovery::default(),
            foreign: Sightings::default(),
            gossip: Gossip::new(me, incarnations, &replica),
            paths: PathLayer::new(me, SocketAddr::new(config.local, 0)),
            peers: peers::PeerRequests::default(),
            joins: Semaphore::new(JOINS),
            #[cfg(test)]
            lost: std::sync::atomic::AtomicUsize::new(0),
            tasks,
            refusals,
            own,
            events,
            addresses,
            replica,
            saver,
        });
        Ok((node, receiver))
    }

    /// Ends all tasks, closes the sockets and saves the cluster state.
    pub async fn shut_down(&self) {
        self.tasks.stop();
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
        if let Err(error) = self.saver.save_snapshot().await {
            tracing::debug!(%error, "can't save the cluster state");
        }
    }

    pub fn identity<R>(&self, look: impl FnOnce(&Identity) -> R) -> R {
        look(&self.tls.lock().identity)
    }

    /// Saves another certificate, then uses it for new connections. Existing ones stay open, unless
    /// their CA is no longer trusted.
    pub async fn set_identity(&self, identity: Identity) -> Result<(), Error> {
        let identity = self.identity(|previous| identity.after(previous));
        let tls = Tls::new(identity.clone())?;
        self.saver.save_identity(identity.clone()).await?;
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

    /// Serves a gossip socket in place of the previous one, which is returned.
    pub fn open_gossip(self: &Arc<Self>, socket: Endpoint) -> Result<Option<Endpoint>, Error> {
        self.identity(|identity| sockets::certify_gossip(&socket, identity))?;
        let before = self.sockets.lock().gossip.replace(socket.clone());
        let served = self.clone();
        let serve = move |connection| served.serve(connection);
        let called = self.clone();
        let distrusted = move |from, host| foreign::record(&called, from, Call::Incoming(host));
        self.tasks
            .spawn(transport::accept(socket, serve, distrusted));
        Ok(before)
    }

    /// Serves a control socket in place of the previous one, which is returned.
    pub fn open_control(self: &Arc<Self>, socket: Endpoint) -> Result<Option<Endpoint>, Error> {
        self.identity(|identity| sockets::certify_control(&socket, identity))?;
        let before = self.sockets.lock().control.replace(socket.clone());
        let served = self.clone();
        let serve = move |connection| control::accepted(&served, connection);
        self.tasks
            .spawn(transport::accept(socket, serve, |_, _| ()));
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
            self.tasks.spawn(managers::follow(self.clone(), raft));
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

    #[cfg(test)]
    pub fn loses_an_answer(&self) -> bool {
        use std::sync::atomic::Ordering::Relaxed;
        let less = |lost: usize| lost.checked_sub(1);
        self.lost.fetch_update(Relaxed, Relaxed, less).is_ok()
    }
}
