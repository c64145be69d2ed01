//! The state that all tasks of a running host share. Locks are only held for computations, never
//! across an await.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use overlay_core::model::HostId;
use tokio::sync::mpsc;

use crate::admission::admit::Admission;
use crate::api::{Config, Event, Incarnations};
use crate::control::client::{ControlClient, LastLeader};
use crate::control::member_requests::MemberRequests;
use crate::control::server::{ControlServer, JoinSlots};
use crate::error::Error;
use crate::gossip::agent_requests::AgentRequests;
use crate::gossip::connections::Connections;
use crate::gossip::neighbours::MaintainedHosts;
use crate::gossip::stream::GossipStreams;
use crate::history::History;
use crate::identity::protocol::{CONTROL, PATH, SESSION, SURVEY};
use crate::managers::RaftSlot;
use crate::managers::backups::Backups;
use crate::managers::connector::Connector;
use crate::managers::guard::QuorumGuard;
use crate::members::Members;
use crate::members::links::Links;
use crate::nat_paths::driver::NatPaths;
use crate::nat_paths::handshake::Handshakes;
use crate::nat_paths::relays::Relays;
use crate::peer_addresses::dial::Dialer;
use crate::peer_addresses::private::PrivateAddresses;
use crate::peer_addresses::{AddressBook, SavedPeers};
use crate::recovery::contact::ManagerSearch;
use crate::recovery::foreign::{Call, ForeignAgents};
use crate::recovery::survey::Surveys;
use crate::recovery::takeover::Recovery;
use crate::recovery::witness::SurveyResponder;
use crate::refusals::Refusals;
use crate::roles::Roles;
use crate::roles::announce::Announcer;
use crate::roles::certificate::Certificate;
use crate::state::events::Events;
use crate::state::own_host::OwnHost;
use crate::state::replica::{EventRewriter, Replica};
use crate::state::saver::Saver;
use crate::state::{Store, Stored};
use crate::tasks::Tasks;
use crate::transport::paths::PathLayer;
use crate::transport::paths::streams::RelayStreams;
use crate::transport::sockets::{Arrival, Sockets};
use crate::transport::tls::Tls;

pub struct Node {
    pub me: HostId,
    /// The state directory.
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
    pub private: Arc<PrivateAddresses>,
    pub links: Arc<Links>,
    pub members: Arc<Members>,
    pub raft: Arc<RaftSlot>,
    pub connector: Arc<Connector>,
    pub backups: Arc<Backups>,
    pub history: Arc<History>,
    pub server: Arc<ControlServer>,
    pub client: Arc<ControlClient>,
    pub announcer: Arc<Announcer>,
    pub roles: Arc<Roles>,
    pub foreign: Arc<ForeignAgents>,
    pub responder: Arc<SurveyResponder>,
    pub search: Arc<ManagerSearch>,
    pub recovery: Arc<Recovery>,
    pub agent_requests: Arc<AgentRequests>,
    pub connections: Arc<Connections>,
    pub handshakes: Arc<Handshakes>,
    pub relays: Arc<Relays>,
    pub nat_paths: Arc<NatPaths>,
}

impl Node {
    /// Creates the parts, and returns them with the agent's events. `saved` has other hosts' addresses.
    pub fn new(
        config: &Config,
        stored: Stored,
        store: Store,
        incarnations: Incarnations,
        saved: SavedPeers,
    ) -> Result<(Arc<Node>, mpsc::Receiver<Event>), Error> {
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
        let relay_streams = Arc::new(RelayStreams {
            tasks: tasks.clone(),
            refusals: refusals.clone(),
            tls: tls.clone(),
            paths: paths.clone(),
        });
        let dialer = Dialer::new(&addresses, &replica, &paths, &sockets);
        let private = Arc::new(PrivateAddresses {
            me,
            tasks: tasks.clone(),
            refusals: refusals.clone(),
            own: own.clone(),
            addresses: addresses.clone(),
            replica: replica.clone(),
            tls: tls.clone(),
            sockets: sockets.clone(),
        });
        let links = Arc::<Links>::default();
        let members = Members::new(me, incarnations, &refusals, &replica, &paths, &links);
        let raft = Arc::<RaftSlot>::default();
        let connector = Arc::new(Connector {
            tls: tls.clone(),
            dialer: dialer.clone(),
            links: links.clone(),
            members: members.clone(),
        });
        let guard = QuorumGuard::new(&members);
        let backups = Arc::new(Backups {
            me,
            dir: dir.clone(),
            replica: replica.clone(),
            raft: raft.clone(),
        });
        let history = History::new(me, &replica, &members, &raft);
        let admission = Arc::new(Admission {
            me,
            own: own.clone(),
            replica: replica.clone(),
            members: members.clone(),
            history: history.clone(),
        });
        let member_requests = Arc::new(MemberRequests {
            refusals: refusals.clone(),
            replica: replica.clone(),
            members: members.clone(),
            guard: guard.clone(),
            history: history.clone(),
            admission: admission.clone(),
        });
        let server = Arc::new(ControlServer {
            tasks: tasks.clone(),
            refusals: refusals.clone(),
            addresses: addresses.clone(),
            replica: replica.clone(),
            tls: tls.clone(),
            dialer: dialer.clone(),
            raft: raft.clone(),
            connector: connector.clone(),
            admission: admission.clone(),
            member_requests: member_requests.clone(),
            joins: JoinSlots::default(),
        });
        let client = Arc::new(ControlClient {
            me,
            own: own.clone(),
            events: events.clone(),
            replica: replica.clone(),
            tls: tls.clone(),
            links: links.clone(),
            members: members.clone(),
            raft: raft.clone(),
            connector: connector.clone(),
            server: server.clone(),
            last_leader: LastLeader::default(),
            #[cfg(test)]
            lost: 0.into(),
        });
        let certificate = Arc::new(Certificate {
            me,
            replica: replica.clone(),
            saver: saver.clone(),
            tls: tls.clone(),
            sockets: sockets.clone(),
            raft: raft.clone(),
            client: client.clone(),
        });
        let announcer = Arc::new(Announcer {
            own: own.clone(),
            replica: replica.clone(),
            client: client.clone(),
        });
        let roles = Arc::new(Roles {
            me,
            dir: dir.clone(),
            tasks: tasks.clone(),
            own: own.clone(),
            events: events.clone(),
            replica: replica.clone(),
            saver: saver.clone(),
            tls: tls.clone(),
            sockets: sockets.clone(),
            members: members.clone(),
            raft: raft.clone(),
            connector: connector.clone(),
            history: history.clone(),
            client: client.clone(),
            certificate: certificate.clone(),
        });
        let foreign = ForeignAgents::new(me, &tasks, &replica, &tls, &sockets, &links);
        let responder = SurveyResponder::new(&tasks, &refusals, &replica, &tls);
        let surveys = Arc::new(Surveys {
            me,
            dir: dir.clone(),
            tls: tls.clone(),
            sockets: sockets.clone(),
            addresses: addresses.clone(),
            members: members.clone(),
            history: history.clone(),
            responder: responder.clone(),
        });
        let search = Arc::new(ManagerSearch {
            me,
            own: own.clone(),
            events: events.clone(),
            replica: replica.clone(),
            tls: tls.clone(),
            sockets: sockets.clone(),
            dialer: dialer.clone(),
            links: links.clone(),
            members: members.clone(),
            raft: raft.clone(),
            history: history.clone(),
            client: client.clone(),
        });
        let recovery = Arc::new(Recovery {
            me,
            replica: replica.clone(),
            tls: tls.clone(),
            members: members.clone(),
            raft: raft.clone(),
            history: history.clone(),
            roles: roles.clone(),
            surveys: surveys.clone(),
        });
        let agent_requests = Arc::<AgentRequests>::default();
        let streams = Arc::new(GossipStreams {
            me,
            refusals: refusals.clone(),
            events: events.clone(),
            replica: replica.clone(),
            private: private.clone(),
            members: members.clone(),
            raft: raft.clone(),
            history: history.clone(),
            server: server.clone(),
            search: search.clone(),
            agent_requests: agent_requests.clone(),
        });
        let connections = Arc::new(Connections {
            me,
            tasks: tasks.clone(),
            refusals: refusals.clone(),
            events: events.clone(),
            addresses: addresses.clone(),
            replica: replica.clone(),
            tls: tls.clone(),
            dialer: dialer.clone(),
            private: private.clone(),
            links: links.clone(),
            members: members.clone(),
            client: client.clone(),
            foreign: foreign.clone(),
            streams: streams.clone(),
            maintained: MaintainedHosts::default(),
        });
        let handshakes = Arc::new(Handshakes {
            tasks: tasks.clone(),
            refusals: refusals.clone(),
            events: events.clone(),
            replica: replica.clone(),
            tls: tls.clone(),
            paths: paths.clone(),
            sockets: sockets.clone(),
            raft: raft.clone(),
            history: history.clone(),
        });
        let relays = Arc::new(Relays {
            own: own.clone(),
            replica: replica.clone(),
            paths: paths.clone(),
        });
        let nat_paths = Arc::new(NatPaths {
            own: own.clone(),
            replica: replica.clone(),
            paths: paths.clone(),
            sockets: sockets.clone(),
            relay_streams: relay_streams.clone(),
            handshakes: handshakes.clone(),
        });
        let node = Arc::new(Node {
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
            private,
            links,
            members,
            raft,
            connector,
            backups,
            history,
            server,
            client,
            announcer,
            roles,
            foreign,
            responder,
            search,
            recovery,
            agent_requests,
            connections,
            handshakes,
            relays,
            nat_paths,
        });
        node.tasks.spawn(node.clone().dispatch(arrivals));
        Ok((node, receiver))
    }

    /// Passes each incoming connection to the part that serves its protocol.
    async fn dispatch(self: Arc<Self>, mut arrivals: mpsc::UnboundedReceiver<Arrival>) {
        let node = self;
        while let Some(arrival) = arrivals.recv().await {
            match arrival {
                Arrival::Connection(it) if SURVEY.is_of(&it) => node.responder.accepted(it),
                Arrival::Connection(it) if PATH.is_of(&it) => node.private.accepted(it),
                Arrival::Connection(it) if SESSION.is_of(&it) => node.handshakes.accepted(it),
                Arrival::Connection(it) if CONTROL.is_of(&it) => node.server.accepted(it),
                Arrival::Connection(it) => node.connections.accepted(it),
                Arrival::RejectedCa { from, expected } => {
                    node.foreign.record(from, Call::Incoming(expected));
                }
            }
        }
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
        // This fails after leaving, when the state file is gone.
        if let Err(error) = self.saver.save_snapshot().await {
            tracing::debug!(%error, "can't save the cluster state");
        }
    }
}
