//! Creates the upper parts of a running host, each with only the lower ones that it uses.

use std::sync::Arc;

use tokio::sync::Semaphore;

use super::parts::Parts;
use crate::admission::admit::Admission;
use crate::control::client::ControlClient;
use crate::control::server::{ControlServer, MAX_JOINS};
use crate::gossip::connections::Connections;
use crate::gossip::neighbours::MaintainedHosts;
use crate::gossip::stream::GossipStreams;
use crate::managers::backups::Backups;
use crate::managers::guard::QuorumGuard;
use crate::nat_paths::driver::NatPaths;
use crate::nat_paths::handshake::Handshakes;
use crate::peer_addresses::private::PrivateAddresses;
use crate::recovery::contact::ManagerSearch;
use crate::recovery::foreign::ForeignAgents;
use crate::recovery::survey::Surveys;
use crate::recovery::takeover::Recovery;
use crate::recovery::witness::{MAX_SURVEYS, SurveyResponder};
use crate::roles::Roles;
use crate::transport::paths::streams::RelayStreams;

impl Parts {
    /// The proofs of private addresses.
    pub(super) fn private_addresses(&self) -> Arc<PrivateAddresses> {
        Arc::new(PrivateAddresses {
            me: self.me,
            tasks: self.tasks.clone(),
            refusals: self.refusals.clone(),
            own: self.own.clone(),
            addresses: self.addresses.clone(),
            replica: self.replica.clone(),
            tls: self.tls.clone(),
            sockets: self.sockets.clone(),
        })
    }

    /// A manager's side of the control port.
    pub(super) fn control_server(&self) -> Arc<ControlServer> {
        let guard = QuorumGuard::new(&self.members);
        let admission = Arc::new(Admission {
            me: self.me,
            own: self.own.clone(),
            replica: self.replica.clone(),
            members: self.members.clone(),
            history: self.history.clone(),
        });
        Arc::new(ControlServer {
            tasks: self.tasks.clone(),
            refusals: self.refusals.clone(),
            addresses: self.addresses.clone(),
            replica: self.replica.clone(),
            tls: self.tls.clone(),
            dialer: self.dialer.clone(),
            raft: self.raft.clone(),
            connector: self.connector.clone(),
            admission,
            members: self.members.clone(),
            guard,
            history: self.history.clone(),
            joins: Semaphore::new(MAX_JOINS),
        })
    }

    /// The other side. On a manager, it calls `server` directly.
    pub(super) fn control_client(&self, server: &Arc<ControlServer>) -> Arc<ControlClient> {
        Arc::new(ControlClient {
            me: self.me,
            own: self.own.clone(),
            events: self.events.clone(),
            replica: self.replica.clone(),
            tls: self.tls.clone(),
            links: self.links.clone(),
            members: self.members.clone(),
            raft: self.raft.clone(),
            connector: self.connector.clone(),
            server: server.clone(),
            last_leader: None.into(),
            silent: Default::default(),
            #[cfg(test)]
            lost: 0.into(),
        })
    }

    /// The changes of this host's role and certificate.
    pub(super) fn roles(&self, client: &Arc<ControlClient>) -> Arc<Roles> {
        Arc::new(Roles {
            me: self.me,
            dir: self.dir.clone(),
            tasks: self.tasks.clone(),
            own: self.own.clone(),
            events: self.events.clone(),
            replica: self.replica.clone(),
            saver: self.saver.clone(),
            tls: self.tls.clone(),
            sockets: self.sockets.clone(),
            members: self.members.clone(),
            raft: self.raft.clone(),
            connector: self.connector.clone(),
            history: self.history.clone(),
            client: client.clone(),
        })
    }

    /// The regular backups.
    pub(super) fn backups(&self) -> Arc<Backups> {
        Arc::new(Backups {
            me: self.me,
            dir: self.dir.clone(),
            replica: self.replica.clone(),
            raft: self.raft.clone(),
        })
    }

    /// The responses to surveys.
    pub(super) fn survey_responder(&self) -> Arc<SurveyResponder> {
        Arc::new(SurveyResponder {
            tasks: self.tasks.clone(),
            refusals: self.refusals.clone(),
            replica: self.replica.clone(),
            tls: self.tls.clone(),
            surveys: Semaphore::new(MAX_SURVEYS),
        })
    }

    /// Surveys and merges.
    pub(super) fn recovery(
        &self,
        roles: &Arc<Roles>,
        responder: &Arc<SurveyResponder>,
    ) -> Arc<Recovery> {
        let surveys = Arc::new(Surveys {
            me: self.me,
            dir: self.dir.clone(),
            tls: self.tls.clone(),
            sockets: self.sockets.clone(),
            addresses: self.addresses.clone(),
            members: self.members.clone(),
            history: self.history.clone(),
            responder: responder.clone(),
        });
        Arc::new(Recovery {
            me: self.me,
            replica: self.replica.clone(),
            tls: self.tls.clone(),
            members: self.members.clone(),
            raft: self.raft.clone(),
            history: self.history.clone(),
            roles: roles.clone(),
            surveys,
        })
    }

    /// The search for managers.
    pub(super) fn manager_search(&self, client: &Arc<ControlClient>) -> Arc<ManagerSearch> {
        Arc::new(ManagerSearch {
            me: self.me,
            own: self.own.clone(),
            events: self.events.clone(),
            replica: self.replica.clone(),
            tls: self.tls.clone(),
            sockets: self.sockets.clone(),
            dialer: self.dialer.clone(),
            links: self.links.clone(),
            members: self.members.clone(),
            raft: self.raft.clone(),
            history: self.history.clone(),
            client: client.clone(),
        })
    }

    /// The reports of agents with another CA.
    pub(super) fn foreign_agents(&self) -> Arc<ForeignAgents> {
        Arc::new(ForeignAgents {
            me: self.me,
            tasks: self.tasks.clone(),
            replica: self.replica.clone(),
            tls: self.tls.clone(),
            sockets: self.sockets.clone(),
            links: self.links.clone(),
            sightings: Default::default(),
        })
    }

    /// The gossip driver.
    pub(super) fn gossip(
        &self,
        private: &Arc<PrivateAddresses>,
        server: &Arc<ControlServer>,
        client: &Arc<ControlClient>,
        search: &Arc<ManagerSearch>,
        foreign: &Arc<ForeignAgents>,
    ) -> Arc<Connections> {
        let streams = Arc::new(GossipStreams {
            me: self.me,
            refusals: self.refusals.clone(),
            events: self.events.clone(),
            replica: self.replica.clone(),
            private: private.clone(),
            members: self.members.clone(),
            raft: self.raft.clone(),
            history: self.history.clone(),
            server: server.clone(),
            search: search.clone(),
            agent_requests: self.agent_requests.clone(),
        });
        Arc::new(Connections {
            me: self.me,
            tasks: self.tasks.clone(),
            refusals: self.refusals.clone(),
            events: self.events.clone(),
            addresses: self.addresses.clone(),
            replica: self.replica.clone(),
            tls: self.tls.clone(),
            dialer: self.dialer.clone(),
            private: private.clone(),
            links: self.links.clone(),
            members: self.members.clone(),
            client: client.clone(),
            foreign: foreign.clone(),
            streams,
            maintained: MaintainedHosts::default(),
        })
    }

    /// The TCP connections of paths through NAT.
    pub(super) fn relay_streams(&self) -> Arc<RelayStreams> {
        Arc::new(RelayStreams {
            tasks: self.tasks.clone(),
            refusals: self.refusals.clone(),
            tls: self.tls.clone(),
            paths: self.paths.clone(),
        })
    }

    /// The driver of paths through NAT.
    pub(super) fn nat_paths(&self) -> Arc<NatPaths> {
        let handshakes = Arc::new(Handshakes {
            tasks: self.tasks.clone(),
            refusals: self.refusals.clone(),
            events: self.events.clone(),
            replica: self.replica.clone(),
            tls: self.tls.clone(),
            paths: self.paths.clone(),
            sockets: self.sockets.clone(),
            raft: self.raft.clone(),
            history: self.history.clone(),
        });
        Arc::new(NatPaths {
            addresses: self.addresses.clone(),
            own: self.own.clone(),
            replica: self.replica.clone(),
            paths: self.paths.clone(),
            sockets: self.sockets.clone(),
            relay_streams: self.relay_streams(),
            handshakes,
        })
    }
}
