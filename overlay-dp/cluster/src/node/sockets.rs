//! A host's QUIC sockets.

use std::net::SocketAddr;
use std::sync::Arc;

use overlay_core::model::HostId;
use quinn::{ClientConfig, Connecting, Connection, Endpoint};

use super::Node;
use crate::addresses::private;
use crate::error::Error;
use crate::identity::pki::Identity;
use crate::identity::protocol::{AT_RELAYS, CONTROL, GOSSIP, ON_PATHS, PATH, SESSION, SURVEY};
use crate::transport::{self, StreamError};
use crate::{control, gossip, paths, recovery};

/// All are `None` after a shutdown. `control` is also `None` on workers.
#[derive(Default)]
pub struct Sockets {
    pub gossip: Option<Endpoint>,
    pub control: Option<Endpoint>,
    /// For other hosts at their path addresses. This and `strangers` come with NAT traversal.
    pub members: Option<Endpoint>,
    /// For relays, and for those who call this one.
    pub strangers: Option<Endpoint>,
    /// Whether `strangers` accepts connections.
    is_relay: bool,
}

impl Sockets {
    /// Uses this certificate for new connections.
    pub fn certify(&self, identity: &Identity) -> Result<(), Error> {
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
        if let Some(strangers) = &self.strangers {
            let config = transport::control_server(identity.server(AT_RELAYS, true)?);
            strangers.set_server_config(self.is_relay.then_some(config));
        }
        Ok(())
    }

    /// Closes all sockets and their connections.
    pub async fn close(self) {
        let close = |socket: Option<Endpoint>| async {
            if let Some(socket) = socket {
                transport::close(socket).await;
            }
        };
        tokio::join!(
            close(self.gossip),
            close(self.control),
            close(self.members),
            close(self.strangers)
        );
    }
}

impl Node {
    /// Serves QUIC on paths, unless that is so already.
    pub fn open_paths(self: &Arc<Self>, is_relay: bool) -> Result<(), Error> {
        let identity = self.identity(Identity::clone);
        let mut sockets = self.sockets.lock();
        if sockets.members.is_some() && sockets.is_relay == is_relay || self.tasks.is_stopped() {
            return Ok(());
        }
        if sockets.members.is_none() {
            let failed = |error: std::io::Error| Error::Crypto(error.to_string());
            let members = self.paths.member_endpoint().map_err(failed)?;
            let strangers = self.paths.stranger_endpoint().map_err(failed)?;
            for endpoint in [&members, &strangers] {
                let served = self.clone();
                let serve = move |connection| served.serve(connection);
                self.tasks
                    .spawn(transport::accept(endpoint.clone(), serve, |_, _| ()));
            }
            (sockets.members, sockets.strangers) = (Some(members), Some(strangers));
        }
        sockets.is_relay = is_relay;
        sockets.certify(&identity)
    }

    /// Serves a connection by its protocol, which its socket has accepted.
    pub(super) fn serve(self: &Arc<Self>, connection: Connection) {
        let accepted = match () {
            () if SURVEY.is_of(&connection) => recovery::accepted,
            () if PATH.is_of(&connection) => private::accepted,
            () if SESSION.is_of(&connection) => paths::accepted,
            () if CONTROL.is_of(&connection) => control::accepted,
            () => gossip::accepted,
        };
        accepted(self, connection);
    }

    /// Connects to an address, which may be a path address.
    pub fn connect(
        &self,
        config: ClientConfig,
        addr: SocketAddr,
        name: &str,
    ) -> Result<Connecting, StreamError> {
        let sockets = self.sockets.lock();
        let (socket, addr) = match HostId::of_path_addr(addr.ip()) {
            Some(host) => (sockets.members.clone(), paths::quic::member_addr(host)),
            None => (sockets.gossip.clone(), addr),
        };
        drop(sockets);
        let socket = socket.ok_or(StreamError::Protocol("this host has no socket for it"))?;
        control::connect(&socket, config, addr, name)
    }
}

pub fn certify_gossip(socket: &Endpoint, identity: &Identity) -> Result<(), Error> {
    let crypto = identity.server(GOSSIP, false)?;
    socket.set_server_config(Some(transport::gossip_server(crypto)));
    Ok(())
}

pub fn certify_control(socket: &Endpoint, identity: &Identity) -> Result<(), Error> {
    let crypto = identity.server(CONTROL, true)?;
    socket.set_server_config(Some(transport::control_server(crypto)));
    Ok(())
}
