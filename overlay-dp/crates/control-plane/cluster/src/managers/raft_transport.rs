//! Carries Raft's messages between managers, each as a request on a long-lived connection to the
//! control port.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use overlay_core::cluster_state::Version;
use overlay_core::format::{EncodeError, Format};
use overlay_core::model::HostId;
use overlay_raft::{Transport, Unreachable};
use parking_lot::Mutex;
use quinn::Connection;
use tokio::sync::Notify;

use super::connector::Connector;
use crate::transport::request::{Pulse, call};
use crate::transport::wire::{Request, RequestEnvelope, Response};
use crate::transport::{self, CloseReason, MAX_FROM_MANAGER};

/// A connection without a response for this long is replaced, unless packets still arrive on it. The
/// manager may have restarted and no longer know it.
const STALE_TIMEOUT: Duration = Duration::from_secs(1);

/// Connections to the other managers.
#[derive(Default)]
pub struct RaftTransport {
    connector: OnceLock<Weak<Connector>>,
    peers: Mutex<BTreeMap<HostId, Arc<Peer>>>,
}

#[derive(Default)]
struct Peer {
    state: Mutex<State>,
    dialed: Notify,
}

#[derive(Default)]
struct State {
    connection: Option<Connection>,
    dialing: bool,
    /// See [`Tls::retired_cas`], as of the last check of the connection.
    retired_cas: u64,
    /// Since when requests have gone unanswered, or when the connection was last found alive.
    waiting: Option<(Instant, Pulse)>,
}

impl State {
    /// Whether the other end seems to be gone.
    fn is_stale(&mut self) -> bool {
        let Some((since, pulse)) = &mut self.waiting else {
            return false;
        };
        if since.elapsed() <= STALE_TIMEOUT {
            return false;
        }
        *since = Instant::now();
        !pulse.beats()
    }
}

impl RaftTransport {
    /// Can't reach anybody before [`RaftTransport::serve`].
    pub fn new() -> Arc<RaftTransport> {
        Arc::default()
    }

    /// Sets how connections are made.
    pub fn serve(&self, connector: &Arc<Connector>) {
        let _ = self.connector.set(Arc::downgrade(connector));
    }

    fn peer(&self, to: HostId) -> Arc<Peer> {
        self.peers.lock().entry(to).or_default().clone()
    }
}

impl Transport for RaftTransport {
    fn round_trip(&self, to: HostId) -> Duration {
        let connector = self.connector.get().and_then(Weak::upgrade);
        connector.map_or(Duration::ZERO, |connector| connector.links.round_trip(to))
    }

    async fn call(
        &self,
        to: HostId,
        request: impl Fn(Format) -> Result<Vec<u8>, EncodeError> + Send + Sync,
    ) -> Result<Vec<u8>, Unreachable> {
        let connector = self.connector.get().and_then(Weak::upgrade);
        let connector = connector.ok_or_else(|| unreachable("this host stops"))?;
        let peer = self.peer(to);
        let connection = peer
            .connection(&connector, to)
            .await
            .ok_or_else(|| unreachable("it can't be reached"))?;
        let format = transport::format(&connection);
        let request = request(format).map_err(|error| unreachable(&error.to_string()))?;
        let begin = || (Instant::now(), Pulse::of(&connection));
        peer.state.lock().waiting.get_or_insert_with(begin);
        let envelope = RequestEnvelope::new(Version::default(), Request::Raft(request));
        let limit = MAX_FROM_MANAGER;
        match call(&connection, None, &envelope, limit, limit).await {
            Ok(Response::Raft(reply)) => {
                peer.state.lock().waiting = None;
                Ok(reply)
            }
            Ok(_) => {
                // It currently doesn't run Raft.
                peer.state.lock().waiting = None;
                Err(unreachable("it is not a manager"))
            }
            Err(error) => {
                tracing::debug!(%to, %error, "raft");
                peer.give_up(&connection);
                Err(unreachable(&error.to_string()))
            }
        }
    }
}

fn unreachable(problem: &str) -> Unreachable {
    Unreachable(problem.to_owned())
}

impl Peer {
    /// Returns the existing connection, or a new one. Connecting continues in the background even
    /// if the caller gives up.
    async fn connection(
        self: &Arc<Self>,
        connector: &Arc<Connector>,
        to: HostId,
    ) -> Option<Connection> {
        let dialed = {
            let mut state = self.state.lock();
            let stale = state.is_stale();
            let retired = connector.tls.retired_cas();
            let may_be_distrusted = std::mem::replace(&mut state.retired_cas, retired) != retired;
            let live = |connection: &Connection| {
                connection.close_reason().is_none()
                    && (!may_be_distrusted || connector.tls.trusts(connection))
            };
            match state.connection.take() {
                Some(connection) if live(&connection) && !stale => {
                    state.connection = Some(connection.clone());
                    return Some(connection);
                }
                Some(connection) => CloseReason::Done.close(&connection),
                None => {}
            }
            state.waiting = None;
            let dialed = self.dialed.notified();
            if !std::mem::replace(&mut state.dialing, true) {
                let (peer, connector) = (self.clone(), connector.clone());
                tokio::spawn(async move {
                    let connection = connector.connect_for_raft(to).await;
                    let mut state = peer.state.lock();
                    (state.connection, state.dialing) = (connection, false);
                    drop(state);
                    peer.dialed.notify_waiters();
                });
            }
            dialed
        };
        dialed.await;
        self.state.lock().connection.clone()
    }

    fn give_up(&self, connection: &Connection) {
        let mut state = self.state.lock();
        let same = |own: &Connection| own.stable_id() == connection.stable_id();
        if state.connection.as_ref().is_some_and(same) {
            state.connection = None;
            state.waiting = None;
        }
    }
}
