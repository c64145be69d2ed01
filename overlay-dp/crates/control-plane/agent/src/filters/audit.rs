//! Records the connections on Docker's gateway bridge that are in audit mode. Rules add each kind of
//! connection to a set, which the agent empties.

use std::io;
use std::net::IpAddr;

use overlay_common::wire::{PROTO_TCP, PROTO_UDP};
use overlay_core::policy::PolicyDirection::{self, Egress, Ingress};
use overlay_netfilter::nftables::Field::{self, Destination, DestinationPort, Protocol, Source};
use overlay_netfilter::nftables::{Family, Nftables, Rule, Set, Status, Table, Value};

use crate::nft::{add, label, of};

/// The capacity of each set.
const SIZE: u32 = 4096;

/// A kind of connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BridgeFlow {
    /// The container's address on the bridge.
    pub own: IpAddr,
    /// The server, if the container is the client.
    pub server: Option<IpAddr>,
    /// The IP protocol number.
    pub protocol: u8,
    /// The server's port, or 0 unless the protocol is TCP or UDP.
    pub port: u16,
}

/// The contents of the audit sets.
#[derive(Debug, Default)]
pub struct BridgeFlows {
    /// The connections.
    pub flows: Vec<BridgeFlow>,
    /// Whether a set was full, or could not be read.
    pub has_gap: bool,
}

/// Adds the chain that records a packet and returns. Returns its name.
pub fn add_to(table: &mut Table, direction: PolicyDirection) -> String {
    let (chain, mut rules) = (format!("audit-{}", direction.name()), Vec::new());
    for family in Family::ALL {
        let [(with_port, long), (without, short)] = sets(direction, family);
        for protocol in [PROTO_TCP, PROTO_UDP] {
            let rule = of(family, Rule::new()).is(Protocol, Value::protocol(protocol));
            let mut recorded = rule.clone();
            // A connection that the server refuses never gets that far.
            if protocol == PROTO_TCP {
                recorded = recorded.conntrack(Status::Established);
            }
            rules.extend([recorded.add_to_set(&long, &with_port), rule.leave()]);
        }
        rules.push(of(family, Rule::new()).add_to_set(&short, &without));
        table.sets.insert(with_port, Set::dynamic(&long, SIZE));
        table.sets.insert(without, Set::dynamic(&short, SIZE));
    }
    add(table, &chain, None, rules);
    chain
}

/// Empties the sets of a table into `all`.
pub fn drain(nftables: &mut Nftables, table: &str, all: &mut BridgeFlows) -> io::Result<()> {
    for direction in [Ingress, Egress] {
        for (name, fields) in Family::ALL.into_iter().flat_map(|it| sets(direction, it)) {
            let keys = nftables.drain(table, &name)?;
            all.has_gap |= keys.len() >= SIZE as usize;
            all.flows
                .extend(keys.iter().filter_map(|key| parse(key, &fields)));
        }
    }
    Ok(())
}

/// The names and keys of the sets for protocols with ports, and for the others. Clients from outside
/// are left out, because there may be any number of them.
fn sets(direction: PolicyDirection, family: Family) -> [(String, Vec<Field>); 2] {
    let ends = match direction {
        Ingress => &[Destination(family)][..],
        Egress => &[Source(family), Destination(family)],
    };
    [
        ("ports", &[Protocol, DestinationPort][..]),
        ("protocols", &[Protocol]),
    ]
    .map(|(kind, rest)| {
        let name = format!("audit-{}-{kind}-{}", direction.name(), label(family));
        (name, [ends, rest].concat())
    })
}

fn parse(key: &Value, fields: &[Field]) -> Option<BridgeFlow> {
    let (mut ips, mut protocol, mut port) = (Vec::new(), 0, 0);
    for (field, bytes) in key.split(fields) {
        match (field, bytes) {
            (Protocol, [number]) => protocol = *number,
            (DestinationPort, [high, low]) => port = u16::from_be_bytes([*high, *low]),
            (_, [a, b, c, d]) => ips.push(IpAddr::from([*a, *b, *c, *d])),
            _ => ips.push(IpAddr::from(*bytes.first_chunk::<16>()?)),
        }
    }
    Some(BridgeFlow {
        own: *ips.first()?,
        server: ips.get(1).copied(),
        protocol,
        port,
    })
}
