//! Passes queries on to Docker's resolver in a container, and returns its responses unchanged.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use overlay_dns::{Transport, exchange_tcp, receive_udp};
use overlay_host::{Netns, NetnsRef};
use tokio::net::UdpSocket;
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::sockets;
use crate::dns::resolver::PORT;

/// How long Docker's resolver may take. It asks other resolvers one after the other.
const TIMEOUT: Duration = Duration::from_secs(15);

/// A container's network namespace.
pub struct Sandbox {
    /// It is entered through the descriptor below.
    netns: Netns,
    _descriptor: OwnedFd,
    /// Opening a socket takes a thread, and one container must not take them all.
    opening: Mutex<()>,
}

/// Docker's resolver in one container.
#[derive(Clone)]
pub struct DockerResolver {
    /// Where it runs.
    pub(super) sandbox: Arc<Sandbox>,
    /// Where the client has sent its query.
    pub(super) address: SocketAddr,
}

impl Sandbox {
    /// Takes the descriptor of the namespace.
    ///
    /// # Errors
    /// Returns an error if it can't be entered.
    pub fn new(descriptor: OwnedFd) -> Result<Sandbox> {
        let path = format!("/proc/self/fd/{}", descriptor.as_raw_fd());
        Ok(Sandbox {
            netns: Netns::open(&NetnsRef::Path(path.into()))?,
            _descriptor: descriptor,
            opening: Mutex::new(()),
        })
    }

    async fn open<T: Send + 'static>(self: &Arc<Self>, open: fn() -> io::Result<T>) -> Result<T> {
        let (this, _turn) = (Arc::clone(self), self.opening.lock().await);
        let opened = tokio::task::spawn_blocking(move || this.netns.run(open));
        Ok(opened.await???)
    }
}

impl DockerResolver {
    /// The same resolver at port 53. Docker translates that to one port for UDP, and another for TCP.
    pub fn for_any_transport(&self) -> DockerResolver {
        DockerResolver {
            address: (self.address.ip(), PORT).into(),
            ..self.clone()
        }
    }

    /// Uses a new socket for each query, so that its port can't be guessed (RFC 5452, section 9.2).
    ///
    /// # Errors
    /// Returns an error if the resolver is silent, or gone, as during a restart of Docker.
    pub async fn ask(&self, query: &[u8], transport: Transport) -> Result<Vec<u8>> {
        let asking = async {
            if transport == Transport::Tcp {
                let socket = self.sandbox.open(sockets::to_docker_by_tcp).await?;
                return Ok(exchange_tcp(socket.connect(self.address).await?, query).await?);
            }
            let socket = UdpSocket::from_std(self.sandbox.open(sockets::to_docker).await?)?;
            socket.connect(self.address).await?;
            socket.send(query).await?;
            Ok(receive_udp(&socket).await?)
        };
        timeout(TIMEOUT, asking).await?
    }
}
