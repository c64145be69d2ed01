//! The properties of a packet that rules and sets match on, and their values.

use std::net::IpAddr;

const IFNAMSIZ: usize = 16;
/// The length of an ICMP error's header, which the quoted packet follows.
pub(super) const ICMP_LEN: u32 = 8;

/// An IP version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Family {
    /// IPv4.
    Ipv4 = 2,
    /// IPv6.
    Ipv6 = 10,
}

impl Family {
    /// Both families.
    pub const ALL: [Family; 2] = [Family::Ipv4, Family::Ipv6];

    /// The family of an address.
    pub fn of(ip: IpAddr) -> Family {
        match ip {
            IpAddr::V4(_) => Family::Ipv4,
            IpAddr::V6(_) => Family::Ipv6,
        }
    }
}

/// A property of a packet. Addresses need a match on the family before them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Field {
    /// `meta nfproto`
    Family,
    /// `ether type`, which is that of the VLAN tag if a frame has one.
    EtherType,
    /// `meta l4proto`
    Protocol,
    /// `iifname`
    InputName,
    /// `oifname`
    OutputName,
    /// `meta iifkind`
    InputKind,
    /// `fib saddr oifname`
    ReversePathName,
    /// `fib daddr oifname`
    RouteName,
    /// `ip saddr` or `ip6 saddr`
    Source(Family),
    /// `ct original ip saddr`: the client's address before any NAT.
    OriginalSource(Family),
    /// `ip daddr` or `ip6 daddr`
    Destination(Family),
    /// `ct reply ip saddr`: the server's address after NAT.
    ReplySource(Family),
    /// `ct reply ip daddr`: the client's address after NAT.
    ReplyDestination(Family),
    /// The source of the packet that an ICMP error quotes.
    QuotedSource(Family),
    /// The destination of that packet.
    QuotedDestination(Family),
    /// The protocol of that packet.
    QuotedProtocol(Family),
    /// `th sport`
    SourcePort,
    /// `th dport`
    DestinationPort,
    /// `ct original proto-dst`: the port that the client has addressed. It needs a match on the protocol.
    OriginalDestinationPort,
}

impl Field {
    /// The length in bytes, and the number of nft's data type.
    pub(super) fn layout(self) -> (u32, u32) {
        match self {
            Field::Family => (1, 2),
            Field::EtherType => (2, 10),
            Field::Protocol | Field::QuotedProtocol(_) => (1, 12),
            Field::InputName
            | Field::OutputName
            | Field::InputKind
            | Field::ReversePathName
            | Field::RouteName => (16, 41),
            Field::Source(Family::Ipv4) | Field::Destination(Family::Ipv4) => (4, 7),
            Field::Source(Family::Ipv6) | Field::Destination(Family::Ipv6) => (16, 8),
            Field::OriginalSource(family)
            | Field::ReplySource(family)
            | Field::ReplyDestination(family)
            | Field::QuotedSource(family)
            | Field::QuotedDestination(family) => Field::Source(family).layout(),
            Field::SourcePort | Field::DestinationPort | Field::OriginalDestinationPort => (2, 13),
        }
    }

    /// The offset of a field in its header.
    pub(super) fn offset(self) -> u32 {
        match self {
            Field::Source(Family::Ipv4) | Field::EtherType => 12,
            Field::Destination(Family::Ipv4) => 16,
            Field::Source(Family::Ipv6) => 8,
            Field::Destination(Family::Ipv6) => 24,
            Field::QuotedSource(family) => ICMP_LEN + Field::Source(family).offset(),
            Field::QuotedDestination(family) => ICMP_LEN + Field::Destination(family).offset(),
            Field::QuotedProtocol(Family::Ipv4) => ICMP_LEN + 9,
            Field::QuotedProtocol(Family::Ipv6) => ICMP_LEN + 6,
            Field::DestinationPort => 2,
            _ => 0,
        }
    }
}

/// The value of a [`Field`], or of several.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Value(pub(crate) Vec<u8>);

impl Value {
    /// An interface's name.
    pub fn name(name: &str) -> Value {
        let mut bytes = name.as_bytes().to_vec();
        bytes.resize(IFNAMSIZ, 0);
        Value(bytes)
    }

    /// Matches everything that begins with these bytes. Not for sets.
    pub fn prefix(bytes: impl AsRef<[u8]>) -> Value {
        Value(bytes.as_ref().to_vec())
    }

    /// An IP protocol number.
    pub fn protocol(number: u8) -> Value {
        Value(vec![number])
    }

    /// A TCP or UDP port.
    pub fn port(port: u16) -> Value {
        Value(port.to_be_bytes().to_vec())
    }

    /// The key of a set with several fields.
    pub fn concat(parts: impl IntoIterator<Item = Value>) -> Value {
        let mut bytes = Vec::new();
        for part in parts {
            bytes.extend(part.0);
            bytes.resize(bytes.len().next_multiple_of(4), 0);
        }
        Value(bytes)
    }

    /// The bytes of each field in such a key.
    pub fn split<'a>(&'a self, fields: &'a [Field]) -> impl Iterator<Item = (Field, &'a [u8])> {
        let mut at = 0;
        fields.iter().filter_map(move |field| {
            let len = field.layout().0 as usize;
            let bytes = self.0.get(at..at + len)?;
            at += len.next_multiple_of(4);
            Some((*field, bytes))
        })
    }
}

impl From<Family> for Value {
    fn from(family: Family) -> Value {
        Value(vec![family as u8])
    }
}

impl From<IpAddr> for Value {
    fn from(ip: IpAddr) -> Value {
        Value(match ip {
            IpAddr::V4(ip) => ip.octets().to_vec(),
            IpAddr::V6(ip) => ip.octets().to_vec(),
        })
    }
}
