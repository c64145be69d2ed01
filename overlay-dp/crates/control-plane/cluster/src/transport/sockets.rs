//! A host's QUIC sockets.

use std::net::SocketAddr;
use std::sync::Arc;

use overlay_core::model::HostId;
use parking_lot::Mutex;
use quinn::{ClientConfig, Connection, Endpoint};
use tokio::sync::mpsc;

use super::framing::StreamError;
use super::outdated::{self, Outdated};
use super::paths::{self, PathLayer};
use super::tls::{Tls, TlsConfigs};
use crate::error::Error;
use crate::identity::pki::Identity;
use crate::identity::protocol::{AT_RELAYS, CONTROL, GOSSIP, ON_PATHS};
use crate::tasks::Tasks;
use crate::transport;

/// The outcome of a handshake that another host has started, or of any with an outdated host.
pub enum Arrival {
    /// It has succeeded, with a protocol that the socket serves.
    Connection(Connection, Entrance),
    /// The other side was refused, whichever side has called.
    Outdated(Outdated),
    /// A client of the gossip socket has rejected this host's CA.
    RejectedCa {
        /// The client's address.
        from: SocketAddr,
        /// The host that it has expected here.
        expected: HostId,
    },
}

/// The endpoint that has accepted a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Entrance {
    /// The gossip socket.
    Gossip,
    /// The control socket.
    Control,
    /// The endpoint for other hosts at their path addresses.
    Paths,
    /// The endpoint for those who call this host as their relay.
    Relay,
}

/// Owns the QUIC endpoints, and accepts their connections.
pub struct Sockets {
    tls: Arc<Tls>,
    paths: Arc<PathLayer>,
    tasks: Arc<Tasks>,
    endpoints: Mutex<Endpoints>,
    arrivals: mpsc::UnboundedSender<Arrival>,
}

impl Sockets {
    /// Starts without endpoints. The receiver must handle each arrival without waiting.
    pub fn new(
        tls: &Arc<Tls>,
        paths: &Arc<PathLayer>,
        tasks: &Arc<Tasks>,
    ) -> (Arc<Sockets>, mpsc::UnboundedReceiver<Arrival>) {
        let (arrivals, receiver) = mpsc::unbounded_channel();
        let sockets = Sockets {
            tls: tls.clone(),
            paths: paths.clone(),
            tasks: tasks.clone(),
            endpoints: Mutex::default(),
            arrivals,
        };
        (Arc::new(sockets), receiver)
    }

    /// Uses another certificate for new connections. Existing ones stay open, unless their CA is no
    /// longer trusted.
    pub fn set_identity(&self, configs: TlsConfigs) -> Result<(), Error> {
        self.endpoints.lock().certify(&configs.identity)?;
        if self.tls.replace(configs) {
            self.paths.rekey();
        }
        Ok(())
    }

    /// The gossip socket, from which all outgoing connections are made, except for those on paths.
    pub fn gossip(&self) -> Option<Endpoint> {
        self.endpoints.lock().gossip.clone()
    }

    /// The endpoint from which relays are reached without a session.
    pub fn unauthenticated(&self) -> Option<Endpoint> {
        self.endpoints.lock().unauthenticated.clone()
    }

    /// Serves a gossip socket in place of the previous one, which is returned.
    pub fn open_gossip(&self, socket: Endpoint) -> Result<Option<Endpoint>, Error> {
        self.tls
            .identity(|identity| certify_gossip(&socket, identity))?;
        let previous = self.endpoints.lock().gossip.replace(socket.clone());
        self.accept(socket, Entrance::Gossip);
        Ok(previous)
    }

    /// Serves a control socket in place of the previous one, which is returned.
    pub fn open_control(&self, socket: Endpoint) -> Result<Option<Endpoint>, Error> {
        self.tls
            .identity(|identity| certify_control(&socket, identity))?;
        let previous = self.endpoints.lock().control.replace(socket.clone());
        self.accept(socket, Entrance::Control);
        Ok(previous)
    }

    /// Closes the control socket.
    pub async fn close_control(&self) {
        let socket = self.endpoints.lock().control.take();
        if let Some(socket) = socket {
            transport::close(socket).await;
        }
    }

    /// Closes all sockets and their connections, including those of paths.
    pub async fn close(&self) {
        let endpoints = std::mem::take(&mut *self.endpoints.lock());
        endpoints.close().await;
        self.paths.close();
    }

    /// Starts the QUIC listeners for NAT paths. Idempotent.
    pub fn open_paths(&self, is_relay: bool) -> Result<(), Error> {
        let identity = self.tls.identity(Identity::clone);
        let mut sockets = self.endpoints.lock();
        if sockets.members.is_some() && sockets.is_relay == is_relay || self.tasks.is_stopped() {
            return Ok(());
        }
        if sockets.members.is_none() {
            let failed = |error: std::io::Error| Error::Crypto(error.to_string());
            let members = self.paths.member_endpoint().map_err(failed)?;
            let unauthenticated = self.paths.unauthenticated_endpoint().map_err(failed)?;
            self.accept(members.clone(), Entrance::Paths);
            self.accept(unauthenticated.clone(), Entrance::Relay);
            (sockets.members, sockets.unauthenticated) = (Some(members), Some(unauthenticated));
        }
        sockets.is_relay = is_relay;
        sockets.certify(&identity)
    }

    /// Connects to an address, which may be a path address.
    pub fn connect(
        &self,
        config: ClientConfig,
        addr: SocketAddr,
        name: &str,
    ) -> Result<impl Future<Output = Result<Connection, StreamError>> + use<>, StreamError> {
        let sockets = self.endpoints.lock();
        let (socket, addr) = match HostId::of_path_addr(addr.ip()) {
            Some(host) => (sockets.members.clone(), paths::quic::member_addr(host)),
            None => (sockets.gossip.clone(), addr),
        };
        drop(sockets);
        let socket = socket.ok_or(StreamError::Protocol("this host has no socket for it"))?;
        self.connect_from(&socket, config, addr, name)
    }

    /// Same as [`transport::connect`], but also reports an outdated host.
    pub fn connect_from(
        &self,
        socket: &Endpoint,
        config: ClientConfig,
        addr: SocketAddr,
        name: &str,
    ) -> Result<impl Future<Output = Result<Connection, StreamError>> + use<>, StreamError> {
        let connecting = transport::connect(socket, config, addr, name)?;
        let arrivals = self.arrivals.clone();
        Ok(async move {
            let connected = connecting.await;
            if let Err(StreamError::Outdated(outdated)) = &connected {
                let _ = arrivals.send(Arrival::Outdated(*outdated));
            }
            connected
        })
    }

    fn accept(&self, endpoint: Endpoint, entrance: Entrance) {
        // Sending only fails after the shutdown.
        let arrivals = self.arrivals.clone();
        let serve = move |connection| {
            let _ = arrivals.send(match outdated::check(connection) {
                Ok(connection) => Arrival::Connection(connection, entrance),
                Err(outdated) => Arrival::Outdated(outdated),
            });
        };
        let arrivals = self.arrivals.clone();
        let rejected = move |from, expected| {
            if entrance == Entrance::Gossip {
                let _ = arrivals.send(Arrival::RejectedCa { from, expected });
            }
        };
        self.tasks
            .spawn(transport::accept(endpoint, serve, rejected));
    }
}

/// All are `None` after a shutdown. `control` is also `None` on workers.
#[derive(Default)]
struct Endpoints {
    gossip: Option<Endpoint>,
    control: Option<Endpoint>,
    /// For other hosts at their path addresses. This and `unauthenticated` come with NAT traversal.
    members: Option<Endpoint>,
    /// For relays, and for those who call this one.
    unauthenticated: Option<Endpoint>,
    /// Whether `unauthenticated` accepts connections.
    is_relay: bool,
}

impl Endpoints {
    /// Uses this certificate for new connections.
    fn certify(&self, identity: &Identity) -> Result<(), Error> {
        if let Some(gossip) = &self.gossip {
            certify_gossip(gossip, identity)?;
        }
        if let Some(control) = &self.control {
            certify_control(control, identity)?;
        }
        if let Some(members) = &self.members {
            let crypto = identity.server(ON_PATHS, false)?;
            members.set_server_config(Some(transport::gossip_server(crypto)));
        }
        if let Some(unauthenticated) = &self.unauthenticated {
            let config = transport::control_server(identity.server(AT_RELAYS, true)?);
            unauthenticated.set_server_config(self.is_relay.then_some(config));
        }
        Ok(())
    }

    /// Closes all sockets and their connections.
    async fn close(self) {
        let close = |socket: Option<Endpoint>| async {
            if let Some(socket) = socket {
                transport::close(socket).await;
            }
        };
        tokio::join!(
            close(self.gossip),
            close(self.control),
            close(self.members),
            close(self.unauthenticated)
        );
    }
}

fn certify_gossip(socket: &Endpoint, identity: &Identity) -> Result<(), Error> {
    let crypto = identity.server(GOSSIP, false)?;
    socket.set_server_config(Some(transport::gossip_server(crypto)));
    Ok(())
}

fn certify_control(socket: &Endpoint, identity: &Identity) -> Result<(), Error> {
    let crypto = identity.server(CONTROL, true)?;
    socket.set_server_config(Some(transport::control_server(crypto)));
    Ok(())
}
