//! What [`Paths`](crate::Paths) exchanges with its caller.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use overlay_core::model::HostId;

use crate::wire::{Channel, Header};

/// A TCP connection that carries datagrams. No id is used twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(pub u64);

/// Where a datagram comes from, or goes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Remote {
    /// A UDP address.
    Udp(SocketAddr),
    /// The other end of a TCP connection.
    Stream(StreamId),
}

/// Both ends of a datagram's way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Link {
    /// The other end.
    pub remote: Remote,
    /// This host's address. A NAT only admits replies from the address that was called.
    pub local: Option<IpAddr>,
}

impl From<Remote> for Link {
    fn from(remote: Remote) -> Link {
        Link {
            remote,
            local: None,
        }
    }
}

/// How another host is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    /// Without a third host.
    Direct(Remote),
    /// Through this relay.
    Relay(HostId),
}

/// How to send a payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hop {
    /// Where the datagram goes.
    pub link: Link,
    /// What it begins with.
    pub header: Header,
}

/// An address at which a relay may be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RelayAddr {
    /// Its address and UDP port.
    pub udp: SocketAddr,
    /// Its TCP port, if it has one.
    pub tcp_port: Option<u16>,
}

/// With whom to do a handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Target {
    /// This host, by [`Channel::Quic`].
    Host(HostId),
    /// Whichever manager is there, by [`Header::Handshake`].
    Relay(Remote),
}

/// What the caller has to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Send a datagram.
    Send(Link, Vec<u8>),
    /// Try a handshake, and call [`Paths::keyed`](crate::Paths::keyed) if it succeeds.
    Handshake(Target),
    /// Open a TCP connection, and call [`Paths::stream_opened`](crate::Paths::stream_opened) or
    /// [`Paths::stream_closed`](crate::Paths::stream_closed).
    Connect(StreamId, SocketAddr),
    /// Close that connection.
    Close(StreamId),
    /// Note that a host is reached in another way now, or in none.
    Changed(HostId, Option<Way>),
}

/// What a datagram is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Received {
    /// QUIC from someone who has no session yet.
    Handshake,
    /// A payload for this host.
    Local {
        /// The host that it claims to be from. Only the payload can prove that.
        from: HostId,
        /// The kind of payload.
        channel: Channel,
        /// The way that it came.
        way: Way,
    },
    /// A payload for another host.
    Forward(Hop),
}

/// Why a datagram is dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// It isn't of this protocol.
    Malformed,
    /// Its sender has no session, or hasn't proven its address.
    Unauthenticated,
    /// This host is no relay, or doesn't reach the destination.
    NoRoute,
}

/// Another machine with the same certificate was there first, and still answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DuplicateHost;

/// Why a path isn't direct UDP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// This host reaches no relay.
    NoRelay,
    /// The other host answers through no relay.
    Silent,
    /// This host reaches no relay by UDP.
    NoUdpHere,
    /// The other host reaches no relay by UDP.
    NoUdpThere,
    /// The first connectivity checks are under way.
    Checking,
    /// No connectivity check has passed.
    ChecksFailed,
}

/// The path to a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PathStatus {
    /// `None` while no route answers.
    pub way: Option<Way>,
    /// `None` if the way is direct UDP.
    pub obstacle: Option<Obstacle>,
    /// The last round trip on it.
    pub rtt: Option<Duration>,
}

/// This host's contact with one relay address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RelayStatus {
    /// The address.
    pub addr: RelayAddr,
    /// Who has answered there, if anyone ever has.
    pub host: Option<HostId>,
    /// How it is reached now.
    pub remote: Option<Remote>,
}
