//! Converts Swarm's published ports, which are always single ones, to ranges.

use overlay_core::model::{PortCount, Protocol, ServicePort};

use crate::client::PublishedPort;

/// Converts a valid TCP or UDP port.
pub fn single_port(theirs: &PublishedPort) -> Option<ServicePort> {
    let mut protocols = [Protocol::Tcp, Protocol::Udp].into_iter();
    let port = ServicePort {
        host_port: theirs.published_port.try_into().ok()?,
        port: theirs.target_port.try_into().ok()?,
        protocol: protocols.find(|ours| ours.name() == theirs.protocol)?,
        count: PortCount::ONE,
    };
    port.is_valid().then_some(port)
}

/// Joins single ports that are consecutive on both sides, and have the same options.
pub fn join_ranges<T: PartialEq>(
    ports: &[ServicePort],
    options_of: impl Fn(&ServicePort) -> T,
) -> Vec<ServicePort> {
    let follows = |a: &ServicePort, b: &ServicePort| {
        a.protocol == b.protocol
            && a.host_port.checked_add(1) == Some(b.host_port)
            && a.port.checked_add(1) == Some(b.port)
            && options_of(a) == options_of(b)
    };
    let range = |all: &[ServicePort]| {
        let count = PortCount::new(all.len().try_into().ok()?)?;
        Some(ServicePort {
            count,
            ..*all.first()?
        })
    };
    ports.chunk_by(follows).filter_map(range).collect()
}
