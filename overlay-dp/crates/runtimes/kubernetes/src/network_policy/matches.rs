//! What single peers and ports of a policy match.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use overlay_common::wire::{PROTO_SCTP, PROTO_TCP, PROTO_UDP};
use overlay_core::policy::PortRange;
use overlay_core::rules::Ports;

use super::objects::{IpBlock, NamedPort, Peer, PolicyPort, PortRef, Protocol};
use super::selector::Selector;

/// The addresses of an `ipBlock`.
pub struct Block {
    pub range: IpNetwork,
    pub except: Vec<IpNetwork>,
}

impl Block {
    /// Returns `None` if the block is invalid. It then matches nobody.
    pub fn parse(block: &IpBlock) -> Option<Block> {
        let except = block.except.iter().map(|cidr| cidr.parse().ok());
        Some(Block {
            range: block.cidr.parse().ok()?,
            except: except.collect::<Option<_>>()?,
        })
    }

    pub fn contains(&self, ip: IpAddr) -> bool {
        self.range.contains(ip) && !self.except.iter().any(|it| it.contains(ip))
    }
}

/// Whether a peer stands for all pods of all namespaces.
pub fn is_every_pod(peer: &Peer) -> bool {
    let is_any = |selector: &Selector| selector.is_empty();
    peer.namespace_selector.as_ref().is_some_and(is_any)
        && peer.pod_selector.as_ref().is_none_or(is_any)
}

pub fn is_selector(peer: &Peer) -> bool {
    peer.ip_block.is_none() && (peer.pod_selector.is_some() || peer.namespace_selector.is_some())
}

pub fn has_name(port: &PolicyPort) -> bool {
    matches!(port.port, Some(PortRef::Name(_)))
}

/// Finds the port that a policy refers to by name, among a pod's named ports `own`.
pub fn named(port: &PolicyPort, own: &[NamedPort]) -> Option<Ports> {
    let Some(PortRef::Name(name)) = &port.port else {
        return None;
    };
    let mut own = own.iter();
    let found = own.find(|own| own.name == *name && own.protocol == port.protocol)?;
    of(port.protocol, PortRange::one(found.port))
}

/// The ports of a rule, or `None` if it allows all.
pub fn ports(ports: &[PolicyPort], own: &[NamedPort]) -> Option<Vec<Ports>> {
    let each = |port: &PolicyPort| match (&port.port, port.end_port) {
        (None, _) => of(port.protocol, PortRange::ALL),
        (Some(PortRef::Number(first)), last) => {
            let (first, last) = (*first, last.unwrap_or(*first));
            of(port.protocol, PortRange { first, last })
        }
        (Some(PortRef::Name(_)), _) => named(port, own),
    };
    (!ports.is_empty()).then(|| ports.iter().filter_map(each).collect())
}

fn of(protocol: Protocol, range: PortRange) -> Option<Ports> {
    let protocol = match protocol {
        Protocol::Tcp => PROTO_TCP,
        Protocol::Udp => PROTO_UDP,
        Protocol::Sctp => PROTO_SCTP,
        Protocol::Other => return None,
    };
    Some(Ports { protocol, range })
}
