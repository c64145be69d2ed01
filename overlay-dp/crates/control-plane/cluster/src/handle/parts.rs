//! Creates the lower parts of a running host, and shuts them down.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use overlay_core::model::HostId;
use tokio::sync::mpsc;

use crate::api::{Config, Event, Incarnations};
use crate::error::Error;
use crate::gossip::agent_requests::AgentRequests;
use crate::history::History;
use crate::managers::RaftSlot;
use crate::managers::connector::Connector;
use crate::members::Members;
use crate::members::links::Links;
use crate::members::releases::file::ReleaseFile;
use crate::peer_addresses::dial::Dialer;
use crate::peer_addresses::{AddressBook, SavedPeers};
use crate::refusals::Refusals;
use crate::state::events::Events;
use crate::state::own_host::OwnHost;
use crate::state::replica::{EventRewriter, Replica};
use crate::state::saver::Saver;
use crate::state::{Store, Stored};
use crate::tasks::Tasks;
use crate::transport::paths::PathLayer;
use crate::transport::sockets::{Arrival, Sockets};
use crate::transport::tls::Tls;

/// The parts that hold this host's state and sockets. Only the handle sees them all.
pub struct Parts {
    pub me: HostId,
    pub dir: PathBuf,
    pub tasks: Arc<Tasks>,
    pub refusals: Arc<Refusals>,
    pub own: Arc<OwnHost>,
    pub events: Arc<Events>,
    pub addresses: Arc<AddressBook>,
    pub replica: Arc<Replica>,
    pub saver: Arc<Saver>,
    pub tls: Arc<Tls>,
    pub paths: Arc<PathLayer>,
    pub sockets: Arc<Sockets>,
    pub dialer: Arc<Dialer>,
    pub links: Arc<Links>,
    pub members: Arc<Members>,
    pub release_file: Arc<ReleaseFile>,
    pub raft: Arc<RaftSlot>,
    pub connector: Arc<Connector>,
    pub history: Arc<History>,
    pub agent_requests: Arc<AgentRequests>,
}

/// What the parts produce.
pub struct Outputs {
    /// The events for the agent.
    pub events: mpsc::Receiver<Event>,
    /// The incoming connections.
    pub arrivals: mpsc::UnboundedReceiver<Arrival>,
}

impl Parts {
    /// Creates the parts from what is on disk. No socket is open yet.
    pub fn new(
        config: &Config,
        stored: Stored,
        store: Store,
        incarnations: Incarnations,
        saved: SavedPeers,
    ) -> Result<(Arc<Parts>, Outputs), Error> {
        let (me, dir) = (stored.id, config.state_dir.clone());
        let tls = Arc::new(Tls::new(stored.identity.clone())?);
        let (tasks, refusals) = (Arc::<Tasks>::default(), Arc::<Refusals>::default());
        let own = Arc::new(OwnHost::new(config, &stored));
        let (events, receiver) = Events::start(&tasks);
        let addresses = Arc::new(AddressBook::new(&dir, &own, &events, saved, &stored.state));
        let book = addresses.clone();
        let rewrite: EventRewriter = Box::new(move |view, event| book.rewrite_event(view, event));
        let replica = Replica::new(stored, config.retention, &own, &events, rewrite);
        let saver = Saver::new(store, &replica);
        let paths = PathLayer::new(me, SocketAddr::new(config.local, 0));
        let (sockets, arrivals) = Sockets::new(&tls, &paths, &tasks);
        let dialer = Arc::new(Dialer {
            addresses: addresses.clone(),
            replica: replica.clone(),
            paths: paths.clone(),
            sockets: sockets.clone(),
            unannounced_since: None.into(),
        });
        let links = Arc::<Links>::default();
        let members = Members::new(me, incarnations, &refusals, &replica, &paths, &links);
        let release_file = ReleaseFile::open(&dir, &members);
        let raft = Arc::<RaftSlot>::default();
        let connector = Arc::new(Connector {
            tls: tls.clone(),
            dialer: dialer.clone(),
            links: links.clone(),
            members: members.clone(),
        });
        let history = History::new(me, &replica, &members, &raft);
        let agent_requests = Arc::<AgentRequests>::default();
        let parts = Parts {
            me,
            dir,
            tasks,
            refusals,
            own,
            events,
            addresses,
            replica,
            saver,
            tls,
            paths,
            sockets,
            dialer,
            links,
            members,
            release_file,
            raft,
            connector,
            history,
            agent_requests,
        };
        let events = receiver;
        Ok((Arc::new(parts), Outputs { events, arrivals }))
    }

    /// Ends all tasks, closes the sockets and saves the cluster state.
    pub async fn shut_down(&self) {
        self.tasks.stop();
        if let Some(raft) = self.raft.replace(None) {
            raft.shutdown().await;
        }
        self.links.clear();
        self.sockets.close().await;
        if let Err(error) = self.addresses.save().await {
            tracing::debug!(%error, "can't save the addresses of other hosts");
        }
        if let Err(error) = self.release_file.save().await {
            tracing::debug!(%error, "can't save the releases of other hosts");
        }
        // This fails after leaving, when the state file is gone.
        if let Err(error) = self.saver.save_snapshot().await {
            tracing::debug!(%error, "can't save the cluster state");
        }
    }
}
