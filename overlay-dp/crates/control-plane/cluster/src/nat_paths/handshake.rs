//! Gives two hosts a session key: a short QUIC connection on which both show their certificates, and
//! from which both export the key (RFC 8446 section 7.5).

use std::sync::Arc;

use overlay_core::format::Format;
use overlay_core::model::HostId;
use overlay_path::{DuplicateHost, Keying, Remote, Target};
use quinn::{ClientConfig, Connection, ConnectionError};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::history::History;
use crate::identity::pki::{MANAGER_NAME, host_name};
use crate::managers::RaftSlot;
use crate::refusals::Refusals;
use crate::state::events::Events;
use crate::state::replica::Replica;
use crate::tasks::Tasks;
use crate::transport::framing::{StreamError, decode, receive, send};
use crate::transport::paths::{PathLayer, quic, streams};
use crate::transport::request::exchange_on;
use crate::transport::sockets::Sockets;
use crate::transport::tls::Tls;
use crate::transport::wire::{Request, RequestEnvelope, Response};
use crate::transport::{self, CloseReason, REQUEST_TIMEOUT};

/// The maximum size of a message, in bytes.
const MAX_SIZE: usize = 64;
const LABEL: &[u8] = b"EXPORTER-overlay-dp-session";

/// The server's response to the client's instance.
#[derive(Debug, Serialize, Deserialize)]
enum SessionResponse {
    /// The server's own instance.
    Keyed(u64),
    /// Another machine with the client's certificate was there first.
    Duplicate,
}

/// Negotiates the session keys of paths.
pub struct Handshakes {
    pub tasks: Arc<Tasks>,
    pub refusals: Arc<Refusals>,
    pub events: Arc<Events>,
    pub replica: Arc<Replica>,
    pub tls: Arc<Tls>,
    pub paths: Arc<PathLayer>,
    pub sockets: Arc<Sockets>,
    pub raft: Arc<RaftSlot>,
    pub history: Arc<History>,
}

impl Handshakes {
    /// Runs a handshake as the client. Returns an error if this host is a clone.
    pub(super) async fn initiate(self: Arc<Self>, target: Target) -> Result<(), DuplicateHost> {
        match timeout(REQUEST_TIMEOUT, self.exchange(target)).await {
            Ok(Ok(SessionResponse::Duplicate)) => return Err(DuplicateHost),
            Ok(Err(error)) => tracing::debug!(?target, %error, "no session"),
            Ok(Ok(SessionResponse::Keyed(_))) | Err(_) => {}
        }
        Ok(())
    }

    async fn exchange(&self, target: Target) -> Result<SessionResponse, StreamError> {
        let (connection, called) = match target {
            Target::Host(host) => {
                let (config, addr) = (self.tls.session_client(), quic::member_addr(host));
                (
                    self.sockets
                        .connect(config, addr, &host_name(host))?
                        .await?,
                    None,
                )
            }
            Target::Relay(remote) => (
                self.connect_to_relay(self.tls.session_client(), remote)
                    .await?,
                Some(remote),
            ),
        };
        let response = self.get_session(&connection, called).await;
        if let (Some(remote), Some(ConnectionError::ApplicationClosed(close))) =
            (called, connection.close_reason())
            && close.error_code == CloseReason::NotAMember.code()
        {
            self.check_membership(remote).await?;
        }
        response
    }

    async fn connect_to_relay(
        &self,
        config: ClientConfig,
        remote: Remote,
    ) -> Result<Connection, StreamError> {
        let endpoint = self.sockets.unauthenticated();
        let endpoint = endpoint.ok_or(StreamError::Protocol("this host has shut down"))?;
        self.sockets
            .connect_from(&endpoint, config, quic::addr_of(remote), MANAGER_NAME)?
            .await
    }

    /// Asks a relay that has refused a session for the cluster state, which takes no path. This host
    /// has been removed, or the relay was restored and learns from the request that it lacks something.
    async fn check_membership(&self, remote: Remote) -> Result<(), StreamError> {
        let connection = self
            .connect_to_relay(self.tls.control_client(), remote)
            .await?;
        let request = RequestEnvelope::new(self.replica.state_id(), Request::ClusterState);
        if self.authorized_peer(&connection).is_some()
            && let Response::NotAMember(_) = exchange_on(&connection, &request).await?
        {
            self.events.expel();
        }
        Ok(())
    }

    async fn get_session(
        &self,
        connection: &Connection,
        called: Option<Remote>,
    ) -> Result<SessionResponse, StreamError> {
        let host = self
            .authorized_peer(connection)
            .ok_or(StreamError::Protocol("it is no member"))?;
        let format = transport::format(connection);
        let (mut out, mut recv) = connection.open_bi().await?;
        send(&mut out, format, &self.paths.instance, MAX_SIZE).await?;
        let response = receive(&mut recv, format, MAX_SIZE).await?;
        if let SessionResponse::Keyed(instance) = response {
            let keying = keying(connection, instance)?;
            let keyed =
                |paths: &mut overlay_path::Paths, now| paths.keyed(host, &keying, called, now);
            if self.paths.change(keyed).is_err() {
                tracing::debug!(%host, "its clone has answered");
            }
        }
        CloseReason::Done.close(connection);
        Ok(response)
    }

    /// Serves a handshake that another host has started.
    pub fn accepted(self: &Arc<Self>, connection: Connection) {
        let Some(host) = self.authorized_peer(&connection) else {
            self.refusals.non_members.increment();
            return CloseReason::NotAMember.close(&connection);
        };
        let this = self.clone();
        self.tasks.spawn(async move {
            if let Ok(Err(error)) = timeout(REQUEST_TIMEOUT, this.serve(host, &connection)).await {
                tracing::debug!(%host, %error, "no session");
            }
            CloseReason::Done.close(&connection);
        });
    }

    async fn serve(&self, host: HostId, connection: &Connection) -> Result<(), StreamError> {
        let format = transport::format(connection);
        let (mut out, mut recv) = connection.accept_bi().await?;
        let keying = keying(connection, receive(&mut recv, format, MAX_SIZE).await?)?;
        let keyed = |paths: &mut overlay_path::Paths, now| paths.keyed(host, &keying, None, now);
        let response = match self.paths.change(keyed) {
            Ok(()) => SessionResponse::Keyed(self.paths.instance),
            Err(DuplicateHost) => SessionResponse::Duplicate,
        };
        send(&mut out, format, &response, MAX_SIZE).await?;
        connection.closed().await;
        Ok(())
    }

    /// The host at the other end, if it is a member. A client also takes a manager that it doesn't know
    /// yet, because it has no other way to hear of it. A restored manager takes a host whose state it needs.
    fn authorized_peer(&self, connection: &Connection) -> Option<HostId> {
        let host = transport::peer(connection).filter(|_| self.tls.trusts(connection))?;
        let is_new_relay = || {
            connection.side().is_client()
                && transport::is_manager(connection)
                && !self
                    .replica
                    .view(|view| view.removed().any(|removed| removed == host))
        };
        let is_returning = || {
            self.raft
                .get()
                .is_some_and(|raft| self.history.claims.has_mergeable(host, &raft))
        };
        (self.replica.state(|state| state.host(host).is_some()) || is_new_relay() || is_returning())
            .then_some(host)
    }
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

/// Parses the bytes as a server's response, and as a TCP stream.
pub fn parse_for_fuzzer(bytes: &[u8]) {
    let _ = decode::<SessionResponse>(Format::LATEST, bytes);
    let mut bytes = bytes.to_vec();
    let mut frames = streams::framing::Frames::new(&mut bytes);
    frames.by_ref().for_each(drop);
    let _ = frames.left();
}
