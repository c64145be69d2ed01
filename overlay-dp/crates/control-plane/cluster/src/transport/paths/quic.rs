//! QUIC endpoints whose datagrams travel on paths. To quinn, a host is always at its path address,
//! so connections don't notice a change of path.

use std::collections::VecDeque;
use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};

use overlay_core::model::{HostId, is_path_addr};
use overlay_path::wire::{Channel, Header};
use overlay_path::{Link, Remote, StreamId};
use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Endpoint, EndpointConfig, UdpPoller};

use super::PathLayer;

/// One endpoint serves all protocols, so there is one port.
const PORT: u16 = 1;
/// The first half of the addresses that stand for TCP connections: 100:0:0:1::/64 (RFC 9780).
const STREAM_PREFIX: u64 = 0x0100_0000_0000_0001;
/// The number of datagrams that may wait for an endpoint.
const MAX_WAITING: usize = 512;
/// The largest datagram. Paths have no MTU discovery by QUIC, which then sends 1200 bytes.
const MAX_DATAGRAM: usize = 1472;

/// Where quinn reaches a host.
pub fn member_addr(host: HostId) -> SocketAddr {
    SocketAddr::new(host.path_addr(), PORT)
}

/// Where quinn reaches someone without a session.
pub fn addr_of(remote: Remote) -> SocketAddr {
    match remote {
        Remote::Udp(SocketAddr::V4(addr)) => (addr.ip().to_ipv6_mapped(), addr.port()).into(),
        Remote::Udp(addr) => addr,
        Remote::Stream(StreamId(id)) => {
            let ip = Ipv6Addr::from_bits(u128::from(STREAM_PREFIX) << 64 | u128::from(id));
            (ip, PORT).into()
        }
    }
}

/// The inverse of [`addr_of`].
fn remote_at(addr: SocketAddr) -> Remote {
    match addr.ip().to_canonical() {
        IpAddr::V6(ip) if !is_socket_address(addr) => Remote::Stream(StreamId(ip.to_bits() as u64)),
        ip => Remote::Udp(SocketAddr::new(ip, addr.port())),
    }
}

/// Whether an address is none of those that only stand for a host or a connection.
pub fn is_socket_address(addr: SocketAddr) -> bool {
    !is_path_addr(addr.ip())
}

/// The datagrams that wait for an endpoint.
#[derive(Default)]
pub struct Inbox(Mutex<Waiting>);

#[derive(Default)]
struct Waiting {
    datagrams: VecDeque<(RecvMeta, Vec<u8>)>,
    reader: Option<Waker>,
}

impl Inbox {
    /// Returns false if there is no room.
    pub fn push(&self, from: SocketAddr, to: Option<IpAddr>, datagram: &[u8]) -> bool {
        let mut waiting = self.0.lock();
        if waiting.datagrams.len() >= MAX_WAITING || !(1..=MAX_DATAGRAM).contains(&datagram.len()) {
            return false;
        }
        let meta = RecvMeta {
            addr: from,
            len: datagram.len(),
            stride: datagram.len(),
            ecn: None,
            dst_ip: to,
        };
        waiting.datagrams.push_back((meta, datagram.to_vec()));
        if let Some(reader) = waiting.reader.take() {
            reader.wake();
        }
        true
    }
}

impl PathLayer {
    /// An endpoint for other hosts, at their [`member_addr`].
    pub(crate) fn member_endpoint(self: &Arc<Self>) -> io::Result<Endpoint> {
        let layer = Arc::downgrade(self);
        endpoint(self.receivers.members.clone(), move |transmit| {
            let host = HostId::of_path_addr(transmit.destination.ip());
            let Some((layer, host)) = Weak::upgrade(&layer).zip(host) else {
                return;
            };
            // QUIC's keep-alives keep the path for as long as a connection needs it.
            layer.want(host);
            let hops = layer.paths.read().quic_hops(host);
            for hop in hops {
                let datagram = hop.header.datagram(transmit.contents);
                layer.transmit(hop.link, Channel::Quic, &datagram, datagram.len());
            }
        })
    }

    /// An endpoint for those without a session, at [`addr_of`].
    pub(crate) fn unauthenticated_endpoint(self: &Arc<Self>) -> io::Result<Endpoint> {
        let layer = Arc::downgrade(self);
        endpoint(self.receivers.unauthenticated.clone(), move |transmit| {
            let link = Link {
                remote: remote_at(transmit.destination),
                local: transmit.src_ip,
            };
            let datagram = Header::Handshake.datagram(transmit.contents);
            if let Some(layer) = layer.upgrade() {
                layer.transmit(link, Channel::Quic, &datagram, datagram.len());
            }
        })
    }
}

/// An endpoint that reads `inbox`, and gives its datagrams to `send`, which must not block.
pub fn endpoint(
    inbox: Arc<Inbox>,
    send: impl Fn(&Transmit<'_>) + Send + Sync + 'static,
) -> io::Result<Endpoint> {
    let socket = Arc::new(Socket { inbox, send });
    let runtime = Arc::new(quinn::TokioRuntime);
    Endpoint::new_with_abstract_socket(EndpointConfig::default(), None, socket, runtime)
}

struct Socket<F> {
    inbox: Arc<Inbox>,
    send: F,
}

impl<F> fmt::Debug for Socket<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Socket(..)")
    }
}

impl<F: Fn(&Transmit<'_>) + Send + Sync + 'static> AsyncUdpSocket for Socket<F> {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        (self.send)(transmit);
        Ok(())
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let (mut waiting, mut count) = (self.inbox.0.lock(), 0);
        for (buffer, meta) in buffers.iter_mut().zip(metas) {
            let Some((its, datagram)) = waiting.datagrams.pop_front() else {
                break;
            };
            let room = buffer.get_mut(..datagram.len());
            room.ok_or(io::ErrorKind::InvalidInput)?
                .copy_from_slice(&datagram);
            (*meta, count) = (its, count + 1);
        }
        if count == 0 {
            waiting.reader = Some(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(Ok(count))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok((Ipv6Addr::UNSPECIFIED, PORT).into())
    }
}

/// A datagram that can't be sent is dropped, and QUIC takes that for congestion.
#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
