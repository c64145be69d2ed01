//! Plays both ends of a connection with real packets, and sees which of them arrive.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use etherparse::{IpNumber, NetSlice, PacketBuilder, SlicedPacket, TransportSlice};
use overlay_lab::{Ns, PacketSocket};
use overlay_netfilter::firewall::{Connection, Endpoint, Nat, Publisher, Route, Stage};
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, ipproto, recv, sendto,
    socket_with,
};
use rustix::thread::{CpuSet, sched_getaffinity, sched_getcpu, sched_setaffinity};

use super::bed::{AGENTS_TTL, LINKS, MAC};

const ETHERNET_LEN: usize = 14;

/// A packet's source and destination.
type Ends = [SocketAddr; 2];

/// The other ends of the host's links, and raw sockets on the host itself.
pub struct Wire {
    links: HashMap<&'static str, PacketSocket>,
    loopback: PacketSocket,
    receivers: [[OwnedFd; 2]; 2],
    /// For IPv4 and for IPv6.
    senders: [OwnedFd; 2],
    /// The number of packets sent, which is also the payload of the last one.
    pub packets: u32,
}

impl Wire {
    /// The calling thread must be in the host's namespace.
    pub fn open(wire: &Ns) -> Result<Wire> {
        let raw = |protocol| {
            let open = |family| {
                socket_with(
                    family,
                    SocketType::RAW,
                    SocketFlags::CLOEXEC,
                    Some(protocol),
                )
            };
            anyhow::Ok([open(AddressFamily::INET)?, open(AddressFamily::INET6)?])
        };
        let links = LINKS
            .iter()
            .map(|(name, _)| Ok((*name, PacketSocket::open(wire, name)?)));
        Ok(Wire {
            links: links.collect::<Result<_>>()?,
            loopback: PacketSocket::open(wire, "lo")?,
            receivers: [raw(ipproto::TCP)?, raw(ipproto::UDP)?],
            senders: raw(ipproto::RAW)?,
            packets: 0,
        })
    }

    /// Gives a connection a new client port, and returns the first of its packets that is lost.
    pub fn first_loss(&mut self, connection: &mut Connection) -> Result<Option<Stage>> {
        connection.client = connection
            .client
            .clone()
            .with_port(40_000 + self.packets as u16);
        let address = |end: &Endpoint| SocketAddr::new(end.addresses.ip(), *end.ports.start());
        let (client, server) = (address(&connection.client), address(&connection.server));
        let addressed = match connection.nat {
            Nat::Published { address, port, .. } => address.zip(port).context("no port")?.into(),
            Nat::None | Nat::Masquerade | Nat::ByRules | Nat::Proxied => server,
        };
        let input = connection.input.as_ref().map(|input| &*input.name);
        let (input, output) = match &connection.route {
            Route::Forward(output) => (input, output.as_ref().map(|output| &*output.name)),
            Route::Local => (input, None),
            Route::Loop => (None, None),
            Route::Output(output) => (None, Some(&*output.name)),
        };
        let mut seen_client = client;
        for stage in Stage::ALL {
            let (from, to, ends, receiver) = if stage.is_reply() {
                (output, input, [server, seen_client], client)
            } else {
                (input, output, [client, addressed], server)
            };
            self.packets += 1;
            self.send(from, &self.frame(connection, stage, ends)?, ends[1].ip())?;
            match self.receive(to, ends)? {
                // Nobody outside can reply to the task's own address.
                Some([source, _]) if source == client && connection.nat == Nat::Masquerade => {
                    return Ok(Some(stage));
                }
                Some([source, destination]) if destination == receiver && stage == Stage::First => {
                    seen_client = source
                }
                // A client ignores a reply from another address.
                Some(ends) if ends == [addressed, client] || ends == [seen_client, server] => {}
                _ => return Ok(Some(stage)),
            }
        }
        Ok(None)
    }

    fn frame(&self, connection: &Connection, stage: Stage, [from, to]: Ends) -> Result<Vec<u8>> {
        let ttl = if connection.publisher() == Some(Publisher::Agent) {
            AGENTS_TTL
        } else {
            64
        };
        let ethernet = PacketBuilder::ethernet2([2; 6], MAC);
        let ip = match (from.ip(), to.ip()) {
            (IpAddr::V4(from), IpAddr::V4(to)) => ethernet.ipv4(from.octets(), to.octets(), ttl),
            (IpAddr::V6(from), IpAddr::V6(to)) => ethernet.ipv6(from.octets(), to.octets(), ttl),
            _ => anyhow::bail!("{from} can't reach {to}"),
        };
        let (mut frame, payload) = (Vec::new(), self.payload());
        if connection.protocol == IpNumber::UDP.0 {
            ip.udp(from.port(), to.port()).write(&mut frame, &payload)?;
            return Ok(frame);
        }
        let (tcp, next) = (
            |sequence| ip.tcp(from.port(), to.port(), sequence, 9999),
            2 + payload.len() as u32,
        );
        match stage {
            Stage::First => tcp(1).syn(),
            Stage::FirstReply => tcp(1).syn().ack(next),
            Stage::Later | Stage::LaterReply => tcp(next).ack(next),
        }
        .write(&mut frame, &payload)?;
        Ok(frame)
    }

    fn payload(&self) -> Vec<u8> {
        [*b"test", self.packets.to_be_bytes()].concat()
    }

    /// Sends a frame to a link or from the host, and returns when the kernel is done with it.
    fn send(&self, link: Option<&str>, frame: &[u8], to: IpAddr) -> Result<()> {
        let (allowed, mut current) = (sched_getaffinity(None)?, CpuSet::new());
        current.set(sched_getcpu());
        sched_setaffinity(None, &current)?;
        match link {
            Some(name) => self.links[name].send(frame)?,
            None => match sendto(
                &self.senders[usize::from(to.is_ipv6())],
                &frame[ETHERNET_LEN..],
                SendFlags::empty(),
                &SocketAddr::new(to, 0),
            ) {
                // This is how the kernel reports a drop.
                Ok(_) | Err(rustix::io::Errno::PERM) => {}
                Err(error) => return Err(error.into()),
            },
        }
        // All of these links share the CPU's queue, which the frame passes twice. So no timeout is needed
        // to tell a lost frame from a late one.
        for _ in 0..2 {
            self.loopback.send(&[0; 60])?;
            self.loopback
                .receive(Instant::now() + Duration::from_secs(60))?
                .context("the queue is stuck")?;
        }
        Ok(sched_setaffinity(None, &allowed)?)
    }

    /// The ends that the last packet has on a link or on the host, if it has arrived there.
    fn receive(&self, link: Option<&str>, sent: Ends) -> Result<Option<Ends>> {
        let payload = self.payload();
        if let Some(name) = link {
            let frames =
                self.links[name].collect(1, Duration::ZERO, |frame| frame.ends_with(&payload))?;
            return Ok(frames
                .first()
                .and_then(|frame| ends_of(&frame[ETHERNET_LEN..])));
        }
        let mut buffer = [0; 128];
        for socket in self.receivers.as_flattened() {
            while let Ok((len, _)) = recv(socket, &mut buffer, RecvFlags::DONTWAIT) {
                if buffer[..len].ends_with(&payload) {
                    // Only IPv4 sockets return the header, and only IPv4 packets arrive translated.
                    return Ok(if sent[0].is_ipv4() {
                        ends_of(&buffer[..len])
                    } else {
                        Some(sent)
                    });
                }
            }
        }
        Ok(None)
    }
}

fn ends_of(packet: &[u8]) -> Option<Ends> {
    let packet = SlicedPacket::from_ip(packet).ok()?;
    let (from, to): (IpAddr, IpAddr) = match packet.net? {
        NetSlice::Ipv4(ip) => (
            ip.header().source().into(),
            ip.header().destination().into(),
        ),
        NetSlice::Ipv6(ip) => (
            ip.header().source().into(),
            ip.header().destination().into(),
        ),
        NetSlice::Arp(_) => return None,
    };
    let ports = match packet.transport? {
        TransportSlice::Tcp(tcp) => (tcp.source_port(), tcp.destination_port()),
        TransportSlice::Udp(udp) => (udp.source_port(), udp.destination_port()),
        _ => return None,
    };
    Some([(from, ports.0).into(), (to, ports.1).into()])
}
