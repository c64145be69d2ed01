//! Passes each incoming connection to the part that serves its protocol.

use std::sync::Arc;

use tokio::sync::mpsc;

use crate::control::server::ControlServer;
use crate::gossip::connections::Connections;
use crate::identity::protocol::{CONTROL, PATH, SESSION, SURVEY};
use crate::members::Members;
use crate::nat_paths::handshake::Handshakes;
use crate::peer_addresses::private::PrivateAddresses;
use crate::recovery::foreign::{Call, ForeignAgents};
use crate::recovery::witness::SurveyResponder;
use crate::transport::sockets::Arrival;

/// The parts that serve connections.
pub struct Dispatcher {
    pub responder: Arc<SurveyResponder>,
    pub private: Arc<PrivateAddresses>,
    pub handshakes: Arc<Handshakes>,
    pub server: Arc<ControlServer>,
    pub connections: Arc<Connections>,
    pub foreign: Arc<ForeignAgents>,
    pub members: Arc<Members>,
}

impl Dispatcher {
    /// Runs for as long as the host does.
    pub async fn run(self, mut arrivals: mpsc::UnboundedReceiver<Arrival>) {
        while let Some(arrival) = arrivals.recv().await {
            match arrival {
                Arrival::Connection(it, _) if SURVEY.is_of(&it) => self.responder.accepted(it),
                Arrival::Connection(it, _) if PATH.is_of(&it) => self.private.accepted(it),
                Arrival::Connection(it, _) if SESSION.is_of(&it) => self.handshakes.accepted(it),
                Arrival::Connection(it, entrance) if CONTROL.is_of(&it) => {
                    self.server.accepted(it, entrance)
                }
                Arrival::Connection(it, _) => self.connections.accepted(it),
                Arrival::Outdated(outdated) => self.members.record_outdated(outdated),
                Arrival::RejectedCa { from, expected } => {
                    self.foreign.record(from, Call::Incoming(expected));
                }
            }
        }
    }
}
