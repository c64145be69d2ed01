//! TCP at the gateways. Segments are relayed between the slow path and a [`PrivateStack`], where an
//! ordinary socket listens on port 53, and the kernel resets connections to other ports.
//!
//! ```text
//!   container ── slow path ── NAT ── packet socket ═veth═ private stack ── listener ── resolver
//! ```

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Duration;

use etherparse::{EtherType, Ethernet2Header, IpNumber, Ipv4Header, NetSlice, SlicedPacket};
use overlay_dataplane::{DnsReply, DnsRequest, count};
use overlay_gso::offload::{Checksum, OFFLOAD_LEN, Offload};
use overlay_gso::socket::PacketSocket;
use overlay_host::PrivateStack;
use tokio::net::{TcpListener, UdpSocket};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::Shared;
use crate::dns::listener::{RETRY_INTERVAL, accept, listen};
use crate::dns::resolver::{PORT, Upstream};

/// How long to wait after the private stack could not be created.
const CREATE_INTERVAL: Duration = Duration::from_secs(5);
/// Room for a frame of the private stack, whose MTU is 1500.
const FRAME: usize = 2048;
/// The offset of the checksum in a TCP header.
const TCP_CHECKSUM: u16 = 16;

/// The sockets in the private stack, which keep it alive.
struct Stack {
    /// A packet socket. Tokio has no type for that, but `send` and `recv` are the same for all.
    frames: UdpSocket,
    listener: TcpListener,
}

/// Serves all gateways. Most hosts never need TCP, so the first segment creates the stack.
pub(super) async fn serve(shared: Arc<Shared>) {
    while let Some(first) = shared.queue.next_segment().await {
        match Stack::create().await {
            Ok(stack) => {
                let inbound = stack.relay_inbound(&shared, first);
                tokio::join!(
                    inbound,
                    stack.relay_outbound(&shared),
                    stack.accept(&shared)
                );
            }
            Err(error) => {
                tracing::warn!(%error, "no DNS over TCP: can't create a network namespace for it");
                sleep(CREATE_INTERVAL).await;
            }
        }
    }
}

impl Stack {
    async fn create() -> io::Result<Stack> {
        let open = |ifindex| {
            let socket = PacketSocket::open(ifindex)?;
            let listener = listen((PrivateStack::IP, PORT).into())?;
            Ok((socket.as_fd().try_clone_to_owned()?, listener))
        };
        let (frames, listener) = spawn_blocking(move || PrivateStack::create(open)).await??;
        Ok(Stack {
            frames: UdpSocket::from_std(frames.into())?,
            listener: TcpListener::from_std(listener)?,
        })
    }

    async fn relay_inbound(&self, shared: &Shared, first: DnsRequest) {
        let mut next = Some(first);
        while let Some((from, segment)) = next {
            let ifindex = from.ifindex();
            shared.await_restored(ifindex).await;
            // The lock keeps the port from being removed meanwhile, which would leak its address.
            let translate = |_| shared.nat.lock().address_of(ifindex, from);
            let source = shared.clients.read().get(&ifindex).map(translate);
            if let Some(frame) = source.and_then(|source| frame_to_stack(source.octets(), &segment))
                && self.frames.send(&frame).await.is_err()
            {
                count(&shared.queue.overflowed);
            }
            next = shared.queue.next_segment().await;
        }
    }

    async fn relay_outbound(&self, shared: &Shared) {
        let mut frame = [0; FRAME];
        loop {
            let Ok(len) = self.frames.recv(&mut frame).await else {
                sleep(RETRY_INTERVAL).await;
                continue;
            };
            if let Some((destination, segment)) = segment_from_stack(&frame[..len])
                && let Some(to) = shared.nat.lock().client_at(destination.into())
            {
                shared
                    .queue
                    .push_reply(to, DnsReply::Segment(segment.to_vec()));
            }
        }
    }

    async fn accept(&self, shared: &Shared) {
        let client_at = |peer: SocketAddr| match peer.ip() {
            IpAddr::V4(ip) => {
                let from = shared.nat.lock().client_at(ip)?;
                shared.client(from.ifindex())
            }
            IpAddr::V6(_) => None,
        };
        loop {
            let (stream, peer) = accept(&self.listener).await;
            if let Some(client) = client_at(peer) {
                let upstream = Upstream::Host { search: true };
                shared.resolver.serve_connection(stream, client, upstream);
            }
        }
    }
}

/// Wraps a segment for the packet socket. The slow path has verified its checksum, which no longer
/// fits the addresses. The stack doesn't look at one that is marked as yet to be computed.
fn frame_to_stack(source: [u8; 4], segment: &[u8]) -> Option<Vec<u8>> {
    let len = u16::try_from(segment.len()).ok()?;
    let mut ip = Ipv4Header::new(len, 64, IpNumber::TCP, source, PrivateStack::IP.octets()).ok()?;
    ip.header_checksum = ip.calc_header_checksum();
    let ethernet = Ethernet2Header {
        source: [2, 0, 0, 0, 0, 0],
        destination: PrivateStack::MAC,
        ether_type: EtherType::IPV4,
    };
    let offload = Offload {
        checksum: Some(Checksum {
            start: (Ethernet2Header::LEN + Ipv4Header::MIN_LEN) as u16,
            offset: TCP_CHECKSUM,
        }),
        segments: None,
    };
    let (offload, ethernet, ip) = (offload.write(0), ethernet.to_bytes(), ip.to_bytes());
    Some([&offload[..], &ethernet, &ip, segment].concat())
}

/// The destination and the TCP segment of a frame from the packet socket.
fn segment_from_stack(frame: &[u8]) -> Option<([u8; 4], &[u8])> {
    let packet = SlicedPacket::from_ethernet(frame.get(OFFLOAD_LEN..)?).ok()?;
    let NetSlice::Ipv4(ip) = packet.net? else {
        return None;
    };
    let payload = ip.payload();
    (payload.ip_number == IpNumber::TCP).then_some((ip.header().destination(), payload.payload))
}
