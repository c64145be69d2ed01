//! Describes the connections whose fate is predicted.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

use ipnetwork::IpNetwork;

use crate::nftables::Family;

/// The priorities of the agent's chains that change what other programs' chains see.
pub mod priority {
    /// Before routing, a container's address becomes its [alias](super::Endpoint::alias). This comes
    /// before the raw chains, which must see the same addresses as routing does.
    pub const ALIAS: i32 = -301;
    /// In the forward hook, aliases become real addresses, before the mangle and filter chains.
    pub const RESOLVE_ALIAS: i32 = -151;
    /// Published ports are translated just before iptables' `nat` table, in which Docker leads the
    /// ports of Swarm's services to its mesh. The first chain that translates a destination wins.
    pub const PUBLISH: i32 = -101;
}

/// A network interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interface {
    /// Its name.
    pub name: String,
    /// Its index.
    pub index: u32,
}

/// A connection that reaches the host from one of its interfaces, or that the host itself opens.
#[derive(Clone, Debug)]
pub struct Connection {
    /// The IP protocol number.
    pub protocol: u8,
    /// Where it comes in, if that is known.
    pub input: Option<Interface>,
    /// Where it goes.
    pub route: Route,
    /// The end that opens it.
    pub client: Endpoint,
    /// The end that accepts it, after any translation.
    pub server: Endpoint,
    /// How the host translates it.
    pub nat: Nat,
}

/// One end of a connection.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// Its address is any of these.
    pub addresses: IpNetwork,
    /// The same addresses as the host's routing and conntrack see them.
    pub alias: IpNetwork,
    /// Its port is any of these.
    pub ports: RangeInclusive<u16>,
}

/// Where the host routes a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Route {
    /// To itself.
    Local,
    /// Through an interface, which may be unknown.
    Forward(Option<Interface>),
    /// From one of its own programs through an interface, perhaps by way of a published port.
    Output(Interface),
    /// From one of its own programs to another.
    Loop,
}

/// How the host translates a connection. Other programs' NAT chains are only evaluated for
/// the last three, because Kubernetes may have tens of thousands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Nat {
    /// Not at all.
    None,
    /// It replaces the client's address by one of its own.
    Masquerade,
    /// As other programs' postrouting chains say.
    ByRules,
    /// Not at all, because `docker-proxy` is one of its ends. A rule that translates its destination may count as a drop.
    Proxied,
    /// It leads a port of its own to the server.
    Published {
        /// The host's address that the client connects to, if that is known.
        address: Option<IpAddr>,
        /// The host's port that leads to the first of the server's ports, if that is known.
        port: Option<u16>,
        /// Whose rule translates it.
        by: Publisher,
    },
}

/// Who publishes a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Publisher {
    /// Docker's ingress, in iptables' table `nat`.
    Docker,
    /// The agent, at [`priority::PUBLISH`].
    Agent,
}

/// The packets of a connection that rules can tell apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// The client's first packet.
    First,
    /// The server's first packet.
    FirstReply,
    /// The client's further packets.
    Later,
    /// The server's further packets.
    LaterReply,
}

/// Where clients from outside reach the host.
#[derive(Clone, Debug, Default)]
pub struct Outside {
    /// The host's addresses.
    pub entrances: Vec<Entrance>,
    /// The addresses that no such client has, such as those on containers' bridges.
    pub excluded: Vec<IpNetwork>,
}

/// An address of the host.
#[derive(Clone, Debug)]
pub struct Entrance {
    /// The interface that has it.
    pub input: Interface,
    /// The address.
    pub address: IpAddr,
}

impl Interface {
    /// The loopback interface, which is the first one in every network namespace.
    pub fn loopback() -> Interface {
        Interface {
            name: "lo".to_owned(),
            index: 1,
        }
    }
}

impl Connection {
    /// The IP version.
    pub fn family(&self) -> Family {
        Family::of(self.client.addresses.ip())
    }

    /// Who publishes the connection's port, if it is a published one.
    pub fn publisher(&self) -> Option<Publisher> {
        match self.nat {
            Nat::Published { by, .. } => Some(by),
            Nat::None | Nat::Masquerade | Nat::ByRules | Nat::Proxied => None,
        }
    }
}

impl Endpoint {
    /// A typical port of a client. It is an ephemeral one on all systems.
    pub const CLIENT_PORT: u16 = 54_321;

    /// Any port of an address or a subnet, without an alias.
    pub fn at(addresses: impl Into<IpNetwork>) -> Endpoint {
        let addresses = addresses.into();
        Endpoint {
            addresses,
            alias: addresses,
            ports: 0..=u16::MAX,
        }
    }

    /// Any address and port.
    pub fn any(family: Family) -> Endpoint {
        let first: IpAddr = match family {
            Family::Ipv4 => Ipv4Addr::UNSPECIFIED.into(),
            Family::Ipv6 => Ipv6Addr::UNSPECIFIED.into(),
        };
        Endpoint::at(IpNetwork::new(first, 0).unwrap_or(first.into()))
    }

    /// The same addresses with one port.
    #[must_use]
    pub fn with_port(self, port: u16) -> Endpoint {
        Endpoint {
            ports: port..=port,
            ..self
        }
    }

    /// The same addresses with an [alias](Endpoint::alias).
    #[must_use]
    pub fn with_alias(self, alias: impl Into<IpNetwork>) -> Endpoint {
        Endpoint {
            alias: alias.into(),
            ..self
        }
    }
}

impl Stage {
    /// All stages, in order.
    pub const ALL: [Stage; 4] = [
        Stage::First,
        Stage::FirstReply,
        Stage::Later,
        Stage::LaterReply,
    ];

    /// Whether the packet goes to the client.
    pub fn is_reply(self) -> bool {
        matches!(self, Stage::FirstReply | Stage::LaterReply)
    }
}

impl Outside {
    pub(super) fn entrances_of(&self, family: Family) -> impl Iterator<Item = &Entrance> {
        self.entrances
            .iter()
            .filter(move |entrance| Family::of(entrance.address) == family)
    }
}
