//! Opens connections to managers' control ports.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use overlay_core::model::HostId;
use quinn::Connection;

use crate::members::Members;
use crate::members::links::Links;
use crate::peer_addresses::dial::Dialer;
use crate::transport::framing::StreamError;
use crate::transport::request::while_alive;
use crate::transport::tls::Tls;

/// How long to wait for a connection before trying the next manager, unless gossip says that this
/// one is alive.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Connects to managers, for requests and for Raft.
pub struct Connector {
    pub tls: Arc<Tls>,
    pub dialer: Arc<Dialer>,
    pub links: Arc<Links>,
    pub members: Arc<Members>,
}

impl Connector {
    /// Connects to a manager, and keeps trying while gossip says that it is alive. Each request gets a
    /// new connection, because an old one may lead to a process that has since restarted.
    pub async fn connect(&self, id: HostId, addr: SocketAddr) -> Result<Connection, StreamError> {
        let connecting = self.dialer.dial(id, addr, self.tls.control_client());
        let is_alive = || self.members.live().contains(&id);
        while_alive(CONNECT_TIMEOUT, is_alive, connecting).await?
    }

    /// Connects to another manager at the address in the cluster state.
    pub async fn connect_for_raft(&self, to: HostId) -> Option<Connection> {
        let addr = self.dialer.control_addr(to)?;
        let connection = self.connect(to, addr).await.ok()?;
        self.tls.trusts(&connection).then_some(connection)
    }
}
