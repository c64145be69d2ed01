//! Watches the interfaces inside containers for one connection's handshake.

use std::io::{self, Read as _};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::Result;
use etherparse::{LaxNetSlice, LaxSlicedPacket, TransportSlice};
use nix::libc::{
    BPF_ABS, BPF_ALU, BPF_B, BPF_H, BPF_IMM, BPF_IND, BPF_JA, BPF_JEQ, BPF_JMP, BPF_JSET, BPF_LD,
    BPF_LDX, BPF_MSH, BPF_OR, BPF_RET, ETH_P_ALL,
};
use overlay_agent::peer;
use overlay_core::model::{HostId, Vni};
use overlay_host::Netlink;
use serde::{Deserialize, Serialize};
use socket2::{Domain, SockFilter, Socket, Type};

use super::PATIENCE;
use crate::ctx::Ctx;
use crate::peers::Question;

/// The longest watch that another host can ask for.
const MAX_TIME: Duration = Duration::from_secs(4);
/// How many bytes of a packet are read: enough for its headers.
const HEAD_LEN: usize = 128;
/// The most packets that are read in one container.
const MAX_PACKETS: usize = 256;

/// A request to watch containers of one host.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Watch {
    /// Their network.
    pub vni: Vni,
    /// Their names.
    pub containers: Vec<String>,
    /// The client's end of the connection.
    pub client: SocketAddr,
    /// For how long.
    pub time: Duration,
}

/// What has passed a container's interfaces, in either direction.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Sighting {
    /// Its name.
    pub container: String,
    /// Whether the client's SYN has.
    pub has_syn: bool,
    /// Whether a segment to the client has.
    pub has_answer: bool,
}

impl Watch {
    /// Has a host watch.
    pub async fn run(self, ctx: &Ctx, host: HostId) -> Result<Vec<Sighting>> {
        if host == ctx.cluster.me().id {
            return self.run_here(ctx).await;
        }
        peer::request(&ctx.cluster, host, &Question::Watch(self), PATIENCE).await
    }

    /// Watches those of the containers that are on this host.
    pub async fn run_here(self, ctx: &Ctx) -> Result<Vec<Sighting>> {
        let (netlink, mut taps) = (Netlink::new()?, Vec::new());
        for port in ctx.ports().await? {
            if port.endpoint.vni == self.vni && self.containers.contains(&port.endpoint.name) {
                let netns = port.open_container(&netlink).await?;
                taps.push((port.endpoint.name, netns.run(|| open(self.client.port()))??));
            }
        }
        tokio::time::sleep(self.time.min(MAX_TIME)).await;
        Ok(taps
            .into_iter()
            .map(|(name, tap)| self.read(name, tap))
            .collect())
    }

    fn read(&self, container: String, mut tap: Socket) -> Sighting {
        let mut sighting = Sighting {
            container,
            has_syn: false,
            has_answer: false,
        };
        let mut packet = [0; HEAD_LEN];
        for _ in 0..MAX_PACKETS {
            let Ok(len) = tap.read(&mut packet) else {
                break;
            };
            if let Some((from, to)) = ends(&packet[..len]) {
                sighting.has_syn |= is_same_client(from, self.client);
                sighting.has_answer |= is_same_client(to, self.client);
            }
        }
        sighting
    }
}

/// Behind a VIP, a task sees the port next to the client's.
fn is_same_client(one: SocketAddr, other: SocketAddr) -> bool {
    one.ip() == other.ip() && one.port() | 1 == other.port() | 1
}

/// Opens a socket for the IP packets with this port, or the one next to it, on all interfaces of the thread's namespace.
fn open(port: u16) -> io::Result<Socket> {
    let protocol = i32::from((ETH_P_ALL as u16).to_be());
    let socket = Socket::new(
        Domain::PACKET,
        Type::DGRAM.nonblocking(),
        Some(protocol.into()),
    )?;
    let filter = [
        // X becomes the length of the IP header. IPv6 has this bit in its version, and IPv4 doesn't.
        (BPF_LD | BPF_B | BPF_ABS, 0, 0, 0),
        (BPF_JMP | BPF_JSET, 2, 0, 0x20),
        (BPF_LDX | BPF_B | BPF_MSH, 0, 0, 0),
        (BPF_JMP | BPF_JA, 0, 0, 1),
        (BPF_LDX | BPF_IMM, 0, 0, 40),
        (BPF_LD | BPF_H | BPF_IND, 0, 0, 0),
        (BPF_ALU | BPF_OR, 0, 0, 1),
        (BPF_JMP | BPF_JEQ, 3, 0, (port | 1).into()),
        (BPF_LD | BPF_H | BPF_IND, 0, 0, 2),
        (BPF_ALU | BPF_OR, 0, 0, 1),
        (BPF_JMP | BPF_JEQ, 0, 1, (port | 1).into()),
        (BPF_RET, 0, 0, HEAD_LEN as u32),
        (BPF_RET, 0, 0, 0),
    ];
    socket.attach_filter(&filter.map(|(code, then, otherwise, value)| {
        SockFilter::new(code as u16, then, otherwise, value)
    }))?;
    Ok(socket)
}

/// The source and the destination of a TCP segment.
fn ends(packet: &[u8]) -> Option<(SocketAddr, SocketAddr)> {
    let packet = LaxSlicedPacket::from_ip(packet).ok()?;
    let TransportSlice::Tcp(tcp) = packet.transport? else {
        return None;
    };
    let (from, to): (IpAddr, IpAddr) = match packet.net? {
        LaxNetSlice::Ipv4(ip) => (
            ip.header().source().into(),
            ip.header().destination().into(),
        ),
        LaxNetSlice::Ipv6(ip) => (
            ip.header().source().into(),
            ip.header().destination().into(),
        ),
        LaxNetSlice::Arp(_) => return None,
    };
    Some((
        (from, tcp.source_port()).into(),
        (to, tcp.destination_port()).into(),
    ))
}
