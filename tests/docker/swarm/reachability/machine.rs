//! The sockets in one network namespace. Sending needs only `CAP_NET_RAW`, which Docker gives to each container.
//!
//! Each packet carries a token, which survives NAT: in the payload, or as the sequence number of a SYN. A packet has
//! arrived when a raw socket gets it, which is after the namespace's own firewall.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, UdpSocket};
use std::os::fd::OwnedFd;

use anyhow::{Context as _, Result};
use etherparse::{Icmpv4Type, PacketBuilder, SlicedPacket, TransportSlice};
use ipnetwork::Ipv4Network;
use overlay_frames::{ETH_IPV4, Mac, eth};
use overlay_lab::{Ns, PacketSocket, parse_mac};
use rustix::io::Errno;
use rustix::net::{
    self, AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, ipproto, sockopt,
};
use serde_json::Value;

use crate::docker::swarm::generated::observe::text;

/// Each machine listens on these, with TCP and UDP.
const PORTS: [u16; 5] = [80, 443, 8000, 8001, 8002];
/// Precede the token in a payload. An echo reply has that of the request.
const REQUEST: &[u8] = b"request";
const REPLY: &[u8] = b"reply";
/// Tells our SYNs from those of other programs.
const WINDOW: u16 = 24_301;
/// So large that no socket drops anything, in bytes.
const BUFFER_SIZE: usize = 16 << 20;

#[derive(Clone, Copy, Hash, PartialEq, Eq)]
pub enum Protocol {
    Tcp,
    Udp,
    Icmp,
}

/// A protocol and a destination port, which is 0 for ICMP.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Kind {
    pub protocol: Protocol,
    pub port: u16,
}

/// A task, a node, the router or the machine outside.
pub struct Machine {
    /// A task has its service's name.
    pub name: String,
    pub ns: Ns,
    /// One for each IPv4 address.
    pub interfaces: Vec<Interface>,
    /// The MAC addresses of all interfaces, by their names.
    pub macs: BTreeMap<String, Mac>,
    sender: OwnedFd,
    receivers: Vec<OwnedFd>,
    udp_servers: Vec<UdpSocket>,
    _tcp_servers: Vec<TcpListener>,
}

pub struct Interface {
    pub name: String,
    pub address: Ipv4Network,
    pub mac: Mac,
    socket: OnceCell<PacketSocket>,
}

/// A SYN, a datagram or an echo request.
#[derive(Clone, Copy)]
pub struct Packet<'a> {
    pub source: Ipv4Addr,
    pub destination: Ipv4Addr,
    pub kind: Kind,
    /// `None` for a raw IP socket, whose packets are routed.
    pub frame: Option<Frame<'a>>,
}

/// How a packet socket sends a packet.
#[derive(Clone, Copy)]
pub struct Frame<'a> {
    pub interface: &'a Interface,
    pub source: Mac,
    pub destination: Mac,
}

/// What a machine has received, with its token.
pub enum Received {
    Request { token: u32, port: u16 },
    Reply { token: u32 },
}

impl Protocol {
    pub const ALL: [Protocol; 3] = [Protocol::Tcp, Protocol::Udp, Protocol::Icmp];

    pub fn name(self) -> &'static str {
        match self {
            Protocol::Tcp => "tcp",
            Protocol::Udp => "udp",
            Protocol::Icmp => "icmp",
        }
    }
}

impl Kind {
    /// All that a machine answers.
    pub fn all() -> impl Iterator<Item = Kind> {
        let with_ports = [Protocol::Tcp, Protocol::Udp].into_iter();
        let with_ports = with_ports.flat_map(|protocol| PORTS.map(|port| Kind { protocol, port }));
        with_ports.chain([Kind {
            protocol: Protocol::Icmp,
            port: 0,
        }])
    }
}

impl Machine {
    /// Opens the sockets. A task's UDP servers are bound to no address, as most are. Other machines bind each of
    /// theirs, because they would otherwise reply from the wrong one.
    pub fn open(name: &str, ns: &Ns, is_task: bool) -> Result<Machine> {
        let links: Vec<Value> = serde_json::from_str(&ns.run("ip -json address")?)?;
        let (mut interfaces, mut macs) = (Vec::new(), BTreeMap::new());
        for link in links.iter().filter(|link| link["link_type"] == "ether") {
            let (name, mac) = (text(&link["ifname"]), parse_mac(text(&link["address"]))?);
            macs.insert(name.to_owned(), mac);
            let addresses = link["addr_info"].as_array().into_iter().flatten();
            for address in addresses.filter(|address| address["family"] == "inet") {
                interfaces.push(Interface {
                    name: name.to_owned(),
                    address: format!("{}/{}", text(&address["local"]), address["prefixlen"])
                        .parse()?,
                    mac,
                    socket: OnceCell::new(),
                });
            }
        }
        let bound = if is_task {
            vec![Ipv4Addr::UNSPECIFIED]
        } else {
            interfaces.iter().map(Interface::ip).collect()
        };
        ns.within(move || {
            let (mut udp_servers, mut tcp_servers) = (Vec::new(), Vec::new());
            for port in PORTS {
                tcp_servers.push(TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))?);
                for ip in &bound {
                    let server = UdpSocket::bind((*ip, port))?;
                    server.set_nonblocking(true)?;
                    udp_servers.push(server);
                }
            }
            let receivers = [ipproto::TCP, ipproto::UDP, ipproto::ICMP].map(raw_socket);
            Ok(Machine {
                name: name.to_owned(),
                ns: ns.clone(),
                interfaces,
                macs,
                sender: raw_socket(ipproto::RAW)?,
                receivers: receivers.into_iter().collect::<Result<_>>()?,
                udp_servers,
                _tcp_servers: tcp_servers,
            })
        })
        .with_context(|| format!("the sockets of {name}"))
    }

    /// The interface with this name.
    pub fn interface(&self, name: &str) -> Option<&Interface> {
        self.interfaces
            .iter()
            .find(|interface| interface.name == name)
    }

    /// Sends a packet, unless the machine's own routes or firewall refuse it.
    pub fn send(&self, packet: &Packet<'_>, token: u32) -> Result<()> {
        let bytes = packet.bytes(token)?;
        let Some(Frame {
            interface,
            source,
            destination,
        }) = packet.frame
        else {
            let to = SocketAddrV4::new(packet.destination, 0);
            return match net::sendto(&self.sender, &bytes, SendFlags::empty(), &to) {
                Ok(_) | Err(Errno::PERM | Errno::NETUNREACH | Errno::HOSTUNREACH) => Ok(()),
                Err(error) => Err(error).with_context(|| format!("{} sends to {to}", self.name)),
            };
        };
        let socket = match interface.socket.get() {
            Some(socket) => socket,
            None => {
                let opened = PacketSocket::open(&self.ns, &interface.name)?;
                interface.socket.get_or_init(|| opened)
            }
        };
        let sent = socket.try_send(&eth(destination, source, ETH_IPV4, &bytes));
        sent.map(drop)
            .with_context(|| format!("{} sends on {}", self.name, interface.name))
    }

    /// Returns what has arrived since the last call, and answers the datagrams. The kernel answers the rest.
    pub fn receive(&self) -> Result<Vec<Received>> {
        let (mut buffer, mut all) = ([0; 128], Vec::new());
        for server in &self.udp_servers {
            while let Ok((len, client)) = server.recv_from(&mut buffer) {
                if let Some(token) = buffer[..len].strip_prefix(REQUEST) {
                    // A forged source may have no route. For an honest one, the missing reply is reported.
                    let _ = server.send_to(&[REPLY, token].concat(), client);
                }
            }
        }
        for receiver in &self.receivers {
            loop {
                match net::recv(receiver, &mut buffer, RecvFlags::empty()) {
                    Ok((len, _)) => all.extend(Received::parse(&buffer[..len])),
                    Err(Errno::AGAIN) => break,
                    Err(error) => return Err(error.into()),
                }
            }
        }
        Ok(all)
    }
}

fn raw_socket(protocol: net::Protocol) -> Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = net::socket_with(AddressFamily::INET, SocketType::RAW, flags, Some(protocol))?;
    sockopt::set_socket_recv_buffer_size_force(&socket, BUFFER_SIZE)?;
    sockopt::set_socket_send_buffer_size_force(&socket, BUFFER_SIZE)?;
    Ok(socket)
}

impl Interface {
    pub fn ip(&self) -> Ipv4Addr {
        self.address.ip()
    }
}

impl Packet<'_> {
    fn bytes(&self, token: u32) -> Result<Vec<u8>> {
        // Each packet begins a new flow, from one of Linux's ephemeral ports.
        let source_port = 32_768 + (token % 28_219) as u16;
        let ip = PacketBuilder::ipv4(self.source.octets(), self.destination.octets(), 64);
        let (payload, mut bytes) = ([REQUEST, &token.to_be_bytes()].concat(), Vec::new());
        match self.kind.protocol {
            Protocol::Tcp => ip
                .tcp(source_port, self.kind.port, token, WINDOW)
                .syn()
                .write(&mut bytes, &[]),
            Protocol::Udp => ip
                .udp(source_port, self.kind.port)
                .write(&mut bytes, &payload),
            Protocol::Icmp => ip
                .icmpv4_echo_request(source_port, 1)
                .write(&mut bytes, &payload),
        }?;
        Ok(bytes)
    }
}

impl Received {
    fn parse(packet: &[u8]) -> Option<Received> {
        let token = |payload: &[u8], prefix: &[u8]| {
            Some(u32::from_be_bytes(
                payload.strip_prefix(prefix)?.try_into().ok()?,
            ))
        };
        let request = |token, port| Received::Request { token, port };
        let reply = |token| Received::Reply { token };
        match SlicedPacket::from_ip(packet).ok()?.transport? {
            TransportSlice::Tcp(tcp) if tcp.syn() && tcp.ack() => {
                Some(reply(tcp.acknowledgment_number().wrapping_sub(1)))
            }
            TransportSlice::Tcp(tcp) if tcp.syn() && tcp.window_size() == WINDOW => {
                Some(request(tcp.sequence_number(), tcp.destination_port()))
            }
            TransportSlice::Udp(udp) => match token(udp.payload(), REQUEST) {
                Some(token) => Some(request(token, udp.destination_port())),
                None => token(udp.payload(), REPLY).map(reply),
            },
            TransportSlice::Icmpv4(icmp) => {
                let token = token(icmp.payload(), REQUEST)?;
                let is_request = matches!(icmp.icmp_type(), Icmpv4Type::EchoRequest(_));
                Some(if is_request {
                    request(token, 0)
                } else {
                    reply(token)
                })
            }
            _ => None,
        }
    }
}
