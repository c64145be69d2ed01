//! Passes queries on to Docker's resolver in a container, and returns its responses unchanged.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, bail};
use overlay_dns::{Transport, exchange_tcp, receive_udp};
use parking_lot::Mutex;
use rustix::net::SocketType;
use tokio::net::{TcpSocket, UdpSocket};
use tokio::time::{Instant, sleep};

use super::sockets;
use crate::dns::resolver::PORT;

/// How long Docker's resolver may take. It asks other resolvers one after the other.
const TIMEOUT: Duration = Duration::from_secs(15);
/// The same while the container runs out of slots. Docker has probably dropped the query then, or its servers are silent.
const OVERLOAD_TIMEOUT: Duration = Duration::from_secs(1);
/// The most sockets that are kept for a container's next queries.
const MAX_IDLE: usize = 32;

/// A container's network namespace.
pub struct Sandbox {
    netns: OwnedFd,
    /// The sockets whose last query was answered, each with its peer. A new one also costs a conntrack entry.
    idle: Mutex<Vec<(SocketAddr, UdpSocket)>>,
    /// How often a query has found few slots left, or none.
    overloads: AtomicU64,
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
    pub fn new(netns: OwnedFd) -> Sandbox {
        Sandbox {
            netns,
            idle: Mutex::default(),
            overloads: AtomicU64::new(0),
        }
    }

    /// Closes the sockets that no query uses.
    pub fn close_idle_sockets(&self) {
        drop(std::mem::take(&mut *self.idle.lock()));
    }

    /// Returns when a query that is sent now has waited too long.
    async fn query_timeout(&self) {
        let (sent, overloads) = (Instant::now(), self.overloads.load(Ordering::Relaxed));
        while sent.elapsed() < TIMEOUT && self.overloads.load(Ordering::Relaxed) == overloads {
            sleep(OVERLOAD_TIMEOUT).await;
        }
    }

    fn take_idle(&self, peer: SocketAddr) -> Option<UdpSocket> {
        let mut idle = self.idle.lock();
        let index = idle.iter().rposition(|(other, _)| *other == peer)?;
        Some(idle.remove(index).1)
    }

    fn keep_idle(&self, peer: SocketAddr, socket: UdpSocket) {
        let mut idle = self.idle.lock();
        if idle.len() == MAX_IDLE {
            idle.remove(0);
        }
        idle.push((peer, socket));
    }
}

impl DockerResolver {
    /// Makes the queries that wait now give up their slots within a second.
    pub fn shed_queries(&self) {
        self.sandbox.overloads.fetch_add(1, Ordering::Relaxed);
    }

    /// The same resolver at port 53. Docker translates that to one port for UDP, and another for TCP.
    pub(super) fn for_any_transport(&self) -> DockerResolver {
        DockerResolver {
            address: (self.address.ip(), PORT).into(),
            ..self.clone()
        }
    }

    /// Returns the response to a query. The container can forge it with CAP_NET_RAW.
    ///
    /// # Errors
    /// Returns an error if the resolver is silent, or gone, as during a restart of Docker.
    pub async fn ask(&self, query: &[u8], transport: Transport) -> Result<Vec<u8>> {
        let asking = async {
            let open = |kind| sockets::to_docker(&self.sandbox.netns, kind);
            if transport == Transport::Tcp {
                let socket = TcpSocket::from_std_stream(open(SocketType::STREAM)?.into());
                return exchange_tcp(socket.connect(self.address).await?, query).await;
            }
            // After a restart of Docker, conntrack leads an old socket to a closed port.
            if let Some(socket) = self.sandbox.take_idle(self.address)
                && let Ok(response) = self.exchange(socket, query).await
            {
                return Ok(response);
            }
            let socket = std::net::UdpSocket::from(open(SocketType::DGRAM)?);
            socket.connect(self.address)?;
            self.exchange(UdpSocket::from_std(socket)?, query).await
        };
        tokio::select! {
            response = asking => Ok(response?),
            () = self.sandbox.query_timeout() => bail!("Docker's resolver does not respond"),
        }
    }

    async fn exchange(&self, socket: UdpSocket, query: &[u8]) -> io::Result<Vec<u8>> {
        socket.send(query).await?;
        loop {
            let response = receive_udp(&socket).await?;
            // Another id belongs to a second response to the socket's previous query.
            if response.get(..2) == query.get(..2) {
                self.sandbox.keep_idle(self.address, socket);
                return Ok(response);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_queries_before_an_overload_time_out_early() {
        let docker = DockerResolver {
            sandbox: Arc::new(Sandbox::new(
                std::fs::File::open("/dev/null").unwrap().into(),
            )),
            address: ([127, 0, 0, 11], PORT).into(),
        };
        let started = Instant::now();
        tokio::join!(docker.sandbox.query_timeout(), async {
            docker.shed_queries()
        });
        assert_eq!(started.elapsed(), OVERLOAD_TIMEOUT);
        docker.sandbox.query_timeout().await;
        assert_eq!(started.elapsed(), OVERLOAD_TIMEOUT + TIMEOUT);
    }
}
