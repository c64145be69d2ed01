//! Opens and serves connections with other hosts.

use std::net::SocketAddr;
use std::sync::Arc;

use overlay_core::cluster_state::StateUpdate;
use overlay_core::format::Format;
use overlay_core::model::HostId;
use quinn::{Connection, ConnectionError};
use tokio::time::timeout;

use super::neighbours::{keep, unneeded};
use super::stream;
use crate::node::Node;
use crate::recovery::foreign::Call;
use crate::transport::wire::{Request, Response};
use crate::transport::{self, CloseReason, PATIENCE, peer};

/// Serves a connection that another host opened.
pub fn accepted(node: &Arc<Node>, connection: Connection) {
    let from = peer(&connection);
    match from {
        Some(host) if host == node.me => {
            let addr = connection.remote_address().ip();
            tracing::warn!("{addr} has a copy of this host's state directory, and was refused");
            CloseReason::NotAMember.say(&connection);
        }
        Some(host) if node.replica.is_peer(host) => {
            node.dialer
                .note_address(host, connection.remote_address().ip());
            serve(node, connection, host);
        }
        Some(host) if transport::is_manager(&connection) => {
            let served = node.clone();
            node.tasks.spawn(async move {
                let handled = unknown_manager(served.clone(), connection.clone(), host);
                served.tls.while_trusted(&connection, handled).await;
            });
        }
        _ => {
            node.refusals.non_members.increment();
            CloseReason::NotAMember.say(&connection);
        }
    }
}

/// Handles a manager that has a certificate from this cluster's CA but isn't in this host's cluster
/// state. The cluster may have been restored from a backup, which starts a new epoch.
async fn unknown_manager(node: Arc<Node>, connection: Connection, host: HostId) {
    let have = node.replica.state_id();
    let epoch = have.version.epoch;
    // An unsigned update doesn't say that it was made for this host's state.
    let is_restore = |update: &StateUpdate| {
        matches!(update, StateUpdate::Snapshot(state) if state.version().epoch > epoch
            && state.host(host).is_some_and(|host| host.manager))
    };
    match timeout(PATIENCE, stream::ask(&connection, have)).await {
        Ok(Ok(Response::Done { news, .. })) if news.proof.is_some() || is_restore(&news.update) => {
            node.members.apply_update(news);
        }
        Ok(Ok(Response::NotAMember(version))) if version.epoch > epoch => node.events.expel(),
        _ => {}
    }
    if node.replica.is_peer(host) {
        serve(&node, connection, host);
    } else {
        node.refusals.non_members.increment();
        CloseReason::NotAMember.say(&connection);
    }
}

/// Connects to a host. `None` if it doesn't answer.
pub async fn call(node: &Arc<Node>, host: HostId) -> Option<Connection> {
    let connection = connect(node, host).await;
    if connection.is_none() {
        node.members.on_disconnected(host);
    }
    connection
}

async fn connect(node: &Arc<Node>, host: HostId) -> Option<Connection> {
    let addr = node.replica.state(|state| {
        let host = state.host(host)?;
        Some(SocketAddr::new(host.vtep, host.gossip_port))
    })?;
    let connection = timeout(
        PATIENCE,
        node.dialer.dial(host, addr, node.tls.gossip_client()),
    )
    .await
    .ok()?
    .inspect_err(|error| {
        tracing::debug!(%host, %error, "can't call");
        if error.is_unknown_ca() {
            node.foreign.record(addr, Call::Outgoing(host));
        }
    })
    .ok()?;
    serve(node, connection, host);
    // That may be the other host's call instead.
    node.links.get(host)
}

/// Serves a connection with a member.
fn serve(node: &Arc<Node>, connection: Connection, host: HostId) {
    node.links.add(node.me, host, &connection);
    if node.tasks.is_stopped() {
        // No task would remove the link, and it would keep the socket bound.
        return node.links.remove(host, &connection);
    }
    if !node.replica.is_peer(host) {
        // It was removed just now.
        CloseReason::NotAMember.say(&connection);
    }
    if transport::format(&connection) == Format::FIRST {
        keep(node, host);
    }
    node.tasks.spawn(run(node.clone(), connection, host));
}

/// Runs all tasks of a connection, until it ends.
async fn run(node: Arc<Node>, connection: Connection, host: HostId) {
    let negotiate = async {
        node.private.negotiate(&connection, host).await;
        connection.closed().await
    };
    let ended = tokio::select! {
        () = node.tls.distrusted(&connection) => {
            CloseReason::Done.say(&connection);
            ConnectionError::LocallyClosed
        }
        ended = negotiate => ended,
        ended = connection.closed() => ended,
        ended = node.members.receive_datagrams(&connection, host) => ended,
        ended = stream::serve(&node, &connection, host) => ended,
        ended = stream::follow(&node, &connection, host) => ended,
        () = unneeded(&node, &connection, host) => {
            CloseReason::Done.say(&connection);
            ConnectionError::LocallyClosed
        }
    };
    tracing::debug!(%host, reason = %ended, "connection ended");
    node.links.remove(host, &connection);
    node.members.on_disconnected(host);
    if let ConnectionError::ApplicationClosed(close) = &ended
        && close.error_code == CloseReason::NotAMember.code()
        && node.replica.is_peer(host)
    {
        // That host may be wrong, or may not know this one yet. Ask the managers: if it is right,
        // their answer expels this host.
        let asked = node.client.exchange(Request::ClusterState).await;
        if let Err(error) = asked {
            tracing::debug!(%error, "can't find out whether this host is still a member");
        }
    }
}
