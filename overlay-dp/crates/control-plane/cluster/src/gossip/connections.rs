//! Opens and serves connections with other hosts.

use std::net::SocketAddr;
use std::sync::Arc;

use overlay_core::cluster_state::StateUpdate;
use overlay_core::model::HostId;
use quinn::{Connection, ConnectionError};
use tokio::time::timeout;

use super::neighbours::MaintainedHosts;
use super::stream::{self, GossipStreams};
use crate::control::client::ControlClient;
use crate::members::Members;
use crate::members::links::Links;
use crate::peer_addresses::AddressBook;
use crate::peer_addresses::dial::Dialer;
use crate::peer_addresses::private::PrivateAddresses;
use crate::recovery::foreign::{Call, ForeignAgents};
use crate::refusals::Refusals;
use crate::state::events::Events;
use crate::state::replica::Replica;
use crate::tasks::Tasks;
use crate::transport::tls::Tls;
use crate::transport::wire::{Request, Response};
use crate::transport::{self, CloseReason, REQUEST_TIMEOUT, peer};

/// Opens, serves and closes gossip connections.
pub struct Connections {
    pub me: HostId,
    pub tasks: Arc<Tasks>,
    pub refusals: Arc<Refusals>,
    pub events: Arc<Events>,
    pub addresses: Arc<AddressBook>,
    pub replica: Arc<Replica>,
    pub tls: Arc<Tls>,
    pub dialer: Arc<Dialer>,
    pub private: Arc<PrivateAddresses>,
    pub links: Arc<Links>,
    pub members: Arc<Members>,
    pub client: Arc<ControlClient>,
    pub foreign: Arc<ForeignAgents>,
    pub streams: Arc<GossipStreams>,
    pub maintained: MaintainedHosts,
}

impl Connections {
    /// Serves a connection that another host opened.
    pub fn accepted(self: &Arc<Self>, connection: Connection) {
        let from = peer(&connection);
        match from {
            Some(host) if host == self.me => {
                let addr = connection.remote_address().ip();
                tracing::warn!("{addr} has a copy of this host's state directory, and was refused");
                CloseReason::NotAMember.close(&connection);
            }
            Some(host) if self.replica.is_peer(host) => {
                self.dialer
                    .record_address(host, connection.remote_address().ip());
                self.serve(connection, host);
            }
            Some(host) if transport::is_manager(&connection) => {
                let this = self.clone();
                self.tasks.spawn(async move {
                    let handled = this.clone().serve_unknown_manager(connection.clone(), host);
                    this.tls.while_trusted(&connection, handled).await;
                });
            }
            _ => {
                self.refusals.non_members.increment();
                CloseReason::NotAMember.close(&connection);
            }
        }
    }

    /// Handles a manager that has a certificate from this cluster's CA but isn't in this host's cluster
    /// state. The cluster may have been restored from a backup, which starts a new epoch.
    async fn serve_unknown_manager(self: Arc<Self>, connection: Connection, host: HostId) {
        let have = self.replica.state_id();
        let epoch = have.version.epoch;
        // An unsigned update doesn't say that it was made for this host's state.
        let is_restore = |update: &StateUpdate| {
            matches!(update, StateUpdate::Snapshot(state) if state.version().epoch > epoch
            && state.host(host).is_some_and(|host| host.manager))
        };
        match timeout(REQUEST_TIMEOUT, stream::request_state(&connection, have)).await {
            Ok(Ok(Response::Done { news, .. }))
                if news.proof.is_some() || is_restore(&news.update) =>
            {
                self.members.apply_update(news);
            }
            Ok(Ok(Response::NotAMember(version))) if version.epoch > epoch => self.events.expel(),
            _ => {}
        }
        if self.replica.is_peer(host) {
            self.serve(connection, host);
        } else {
            self.refusals.non_members.increment();
            CloseReason::NotAMember.close(&connection);
        }
    }

    /// Connects to a host. `None` if it doesn't answer.
    pub async fn connect(self: &Arc<Self>, host: HostId) -> Option<Connection> {
        let connection = self.dial(host).await;
        if connection.is_none() {
            self.members.on_disconnected(host);
        }
        connection
    }

    async fn dial(self: &Arc<Self>, host: HostId) -> Option<Connection> {
        let addr = self.replica.state(|state| {
            let host = state.host(host)?;
            Some(SocketAddr::new(host.vtep, host.gossip_port))
        })?;
        let connection = timeout(
            REQUEST_TIMEOUT,
            self.dialer.dial(host, addr, self.tls.gossip_client()),
        )
        .await
        .ok()?
        .inspect_err(|error| {
            tracing::debug!(%host, %error, "can't call");
            if error.is_unknown_ca() {
                self.foreign.record(addr, Call::Outgoing(host));
            }
        })
        .ok()?;
        self.serve(connection, host);
        // That may be the other host's call instead.
        self.links.get(host)
    }

    /// Serves a connection with a member.
    fn serve(self: &Arc<Self>, connection: Connection, host: HostId) {
        self.links.add(self.me, host, &connection);
        if self.tasks.is_stopped() {
            // No task would remove the link, and it would keep the socket bound.
            return self.links.remove(host, &connection);
        }
        if !self.replica.is_peer(host) {
            // It was removed just now.
            CloseReason::NotAMember.close(&connection);
        }
        self.tasks.spawn(self.clone().run(connection, host));
    }

    /// Runs all tasks of a connection, until it ends.
    async fn run(self: Arc<Self>, connection: Connection, host: HostId) {
        let negotiate = async {
            self.private.negotiate(&connection, host).await;
            connection.closed().await
        };
        let ended = tokio::select! {
            () = self.tls.distrusted(&connection) => {
                CloseReason::Done.close(&connection);
                ConnectionError::LocallyClosed
            }
            ended = negotiate => ended,
            ended = connection.closed() => ended,
            ended = self.members.receive_datagrams(&connection, host) => ended,
            ended = self.streams.serve(&connection, host) => ended,
            ended = self.streams.follow(&connection, host) => ended,
            ended = self.streams.sync_releases(&connection, host) => ended,
            () = self.wait_until_unneeded(&connection, host) => {
                CloseReason::Done.close(&connection);
                ConnectionError::LocallyClosed
            }
        };
        tracing::debug!(%host, reason = %ended, "connection ended");
        self.links.remove(host, &connection);
        self.members.on_disconnected(host);
        if let ConnectionError::ApplicationClosed(close) = &ended
            && close.error_code == CloseReason::NotAMember.code()
            && self.replica.is_peer(host)
        {
            // That host may be wrong, or may not know this one yet. Ask the managers: if it is right,
            // their response expels this host.
            let asked = self.client.exchange(Request::ClusterState).await;
            if let Err(error) = asked {
                tracing::debug!(%error, "can't find out whether this host is still a member");
            }
        }
    }
}
