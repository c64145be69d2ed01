//! Gives two hosts a session key: a short QUIC connection on which both show their certificates, and
//! from which both export the key (RFC 8446 section 7.5).

use std::sync::Arc;

use overlay_core::format::Format;
use overlay_core::model::HostId;
use overlay_path::{DuplicateHost, Keying, Remote, Target};
use quinn::{ClientConfig, Connection, ConnectionError};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::identity::pki::{MANAGER_NAME, host_name};
use crate::node::Node;
use crate::transport::framing::{StreamError, decode, receive, send};
use crate::transport::paths::{quic, streams};
use crate::transport::request::exchange_on;
use crate::transport::wire::{Request, RequestEnvelope, Response};
use crate::transport::{self, CloseReason, PATIENCE};

/// The maximum size of a message, in bytes.
const MAX_SIZE: usize = 64;
const LABEL: &[u8] = b"EXPORTER-overlay-dp-session";

/// The server's answer to the client's instance.
#[derive(Debug, Serialize, Deserialize)]
enum Answer {
    /// The server's own instance.
    Keyed(u64),
    /// Another machine with the client's certificate was there first.
    Duplicate,
}

/// Does the client's side. Returns an error if this host is a clone.
pub(super) async fn call(node: Arc<Node>, target: Target) -> Result<(), DuplicateHost> {
    match timeout(PATIENCE, exchange(&node, target)).await {
        Ok(Ok(Answer::Duplicate)) => return Err(DuplicateHost),
        Ok(Err(error)) => tracing::debug!(?target, %error, "no session"),
        Ok(Ok(Answer::Keyed(_))) | Err(_) => {}
    }
    Ok(())
}

async fn exchange(node: &Node, target: Target) -> Result<Answer, StreamError> {
    let (connection, called) = match target {
        Target::Host(host) => {
            let (config, addr) = (node.tls.session_client(), quic::member_addr(host));
            (
                node.sockets
                    .connect(config, addr, &host_name(host))?
                    .await?,
                None,
            )
        }
        Target::Relay(remote) => (
            call_relay(node, node.tls.session_client(), remote).await?,
            Some(remote),
        ),
    };
    let answer = get_session(node, &connection, called).await;
    if let (Some(remote), Some(ConnectionError::ApplicationClosed(close))) =
        (called, connection.close_reason())
        && close.error_code == CloseReason::NotAMember.code()
    {
        ask_membership(node, remote).await?;
    }
    answer
}

async fn call_relay(
    node: &Node,
    config: ClientConfig,
    remote: Remote,
) -> Result<Connection, StreamError> {
    let endpoint = node.sockets.strangers();
    let endpoint = endpoint.ok_or(StreamError::Protocol("this host has shut down"))?;
    Ok(transport::connect(&endpoint, config, quic::addr_of(remote), MANAGER_NAME)?.await?)
}

/// Asks a relay that has refused a session for the cluster state, which takes no path. This host
/// has been removed, or the relay was restored and learns from the request that it lacks something.
async fn ask_membership(node: &Node, remote: Remote) -> Result<(), StreamError> {
    let connection = call_relay(node, node.tls.control_client(), remote).await?;
    let request = RequestEnvelope::new(node.replica.state_id(), Request::ClusterState);
    if member(node, &connection).is_some()
        && let Response::NotAMember(_) = exchange_on(&connection, &request).await?
    {
        node.events.expel();
    }
    Ok(())
}

async fn get_session(
    node: &Node,
    connection: &Connection,
    called: Option<Remote>,
) -> Result<Answer, StreamError> {
    let host = member(node, connection).ok_or(StreamError::Protocol("it is no member"))?;
    let format = transport::format(connection);
    let (mut out, mut inward) = connection.open_bi().await?;
    send(&mut out, format, &node.paths.instance, MAX_SIZE).await?;
    let answer = receive(&mut inward, format, MAX_SIZE).await?;
    if let Answer::Keyed(instance) = answer {
        let keying = keying(connection, instance)?;
        let keyed = |paths: &mut overlay_path::Paths, now| paths.keyed(host, &keying, called, now);
        if node.paths.change(keyed).is_err() {
            tracing::debug!(%host, "its clone has answered");
        }
    }
    CloseReason::Done.say(connection);
    Ok(answer)
}

/// Does the server's side.
pub fn accepted(node: &Arc<Node>, connection: Connection) {
    let Some(host) = member(node, &connection) else {
        node.refusals.non_members.increment();
        return CloseReason::NotAMember.say(&connection);
    };
    let served = node.clone();
    node.tasks.spawn(async move {
        if let Ok(Err(error)) = timeout(PATIENCE, serve(&served, host, &connection)).await {
            tracing::debug!(%host, %error, "no session");
        }
        CloseReason::Done.say(&connection);
    });
}

async fn serve(node: &Node, host: HostId, connection: &Connection) -> Result<(), StreamError> {
    let format = transport::format(connection);
    let (mut out, mut inward) = connection.accept_bi().await?;
    let keying = keying(connection, receive(&mut inward, format, MAX_SIZE).await?)?;
    let keyed = |paths: &mut overlay_path::Paths, now| paths.keyed(host, &keying, None, now);
    let answer = match node.paths.change(keyed) {
        Ok(()) => Answer::Keyed(node.paths.instance),
        Err(DuplicateHost) => Answer::Duplicate,
    };
    send(&mut out, format, &answer, MAX_SIZE).await?;
    connection.closed().await;
    Ok(())
}

/// The host at the other end, if it is a member. A client also takes a manager that it doesn't know
/// yet, because it has no other way to hear of it. A restored manager takes a host whose state it needs.
fn member(node: &Node, connection: &Connection) -> Option<HostId> {
    let host = transport::peer(connection).filter(|_| node.tls.trusts(connection))?;
    let is_new_relay = || {
        connection.side().is_client()
            && transport::is_manager(connection)
            && !node
                .replica
                .view(|view| view.removed().any(|removed| removed == host))
    };
    let is_returning = || {
        node.raft
            .get()
            .is_some_and(|raft| node.history.claims.has_mergeable(host, &raft))
    };
    (node.replica.state(|state| state.host(host).is_some()) || is_new_relay() || is_returning())
        .then_some(host)
}

fn keying(connection: &Connection, instance: u64) -> Result<Keying, StreamError> {
    let mut key = [0; 32];
    let exported = connection.export_keying_material(&mut key, LABEL, &[]);
    exported.map_err(|_| StreamError::Protocol("TLS exports no key"))?;
    Ok(Keying {
        key,
        instance,
        is_confirmed: connection.side().is_client(),
    })
}

/// Parses the bytes as a server's answer, and as a TCP stream.
pub fn parse_for_fuzzer(bytes: &[u8]) {
    let _ = decode::<Answer>(Format::LATEST, bytes);
    let mut bytes = bytes.to_vec();
    let mut frames = streams::framing::Frames::new(&mut bytes);
    frames.by_ref().for_each(drop);
    let _ = frames.left();
}
