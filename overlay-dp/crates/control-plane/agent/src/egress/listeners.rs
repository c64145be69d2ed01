//! The host's own servers whose traffic a published range would take.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use anyhow::{Context as _, Result};
use overlay_api::{PortProtocol, Publish};
use overlay_core::model::Host;
use overlay_host::sockets;

/// The addresses at which the host listens. Those of a protocol are read when first needed.
pub struct Listeners<'a> {
    me: &'a Host,
    known: BTreeMap<PortProtocol, Vec<SocketAddr>>,
}

impl Listeners<'_> {
    /// The listeners of this host, which is `me`.
    pub fn new(me: &Host) -> Listeners<'_> {
        let known = BTreeMap::new();
        Listeners { me, known }
    }

    /// The listeners within a range that is published at these addresses. A single port has none,
    /// because it is bound.
    ///
    /// # Errors
    /// Fails if the host's sockets can't be listed.
    pub fn within(&mut self, publish: &Publish, addresses: &[IpAddr]) -> Result<Vec<SocketAddr>> {
        if !publish.is_range() {
            return Ok(Vec::new());
        }
        let all = match self.known.entry(publish.protocol) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(read(publish.protocol, self.me)?),
        };
        let all = all.iter().copied();
        Ok(all
            .filter(|listener| hides(publish, addresses, *listener))
            .collect())
    }
}

/// Whether another program of this host has a socket for this address and port.
///
/// # Errors
/// Fails if the host's sockets can't be listed.
pub fn has_listener(protocol: PortProtocol, to: SocketAddr) -> Result<bool> {
    let serves = |socket: SocketAddr| {
        let is_wildcard = socket.ip().is_unspecified() && (socket.is_ipv6() || to.is_ipv4());
        socket.port() == to.port() && (is_wildcard || socket.ip() == to.ip())
    };
    Ok(list(protocol)?.into_iter().any(serves))
}

fn list(protocol: PortProtocol) -> Result<Vec<SocketAddr>> {
    let listed = match protocol {
        PortProtocol::Tcp => sockets::tcp_listeners(),
        PortProtocol::Udp => sockets::other_udp_listeners(),
        PortProtocol::Sctp => Ok(Vec::new()),
    };
    listed.context("can't list the ports that are in use on this host")
}

fn read(protocol: PortProtocol, me: &Host) -> Result<Vec<SocketAddr>> {
    let mut all = Vec::new();
    if protocol == PortProtocol::Udp {
        // The agent may need these at any time and address. Its other sockets have random ports, and only receive
        // replies, which are not translated.
        let own = [me.data_port, me.esp_port, me.control_port, me.gossip_port];
        all.extend(own.map(|port| SocketAddr::from((Ipv6Addr::UNSPECIFIED, port))));
    }
    all.extend(list(protocol)?);
    Ok(all)
}

fn hides(publish: &Publish, addresses: &[IpAddr], listener: SocketAddr) -> bool {
    let ip = listener.ip();
    let meets = |ours: &IpAddr| match ours.is_ipv6() == ip.is_ipv6() {
        true => *ours == ip || ours.is_unspecified() || ip.is_unspecified(),
        // A socket at `[::]` usually receives IPv4 too.
        false => ip == Ipv6Addr::UNSPECIFIED,
    };
    publish.host_ports().contains(listener.port()) && addresses.iter().any(meets)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_hides_the_listeners_at_its_addresses() {
        let publish = "100-200:100-200".parse().unwrap();
        for (address, listener, hidden) in [
            ("0.0.0.0", "0.0.0.0:150", true),
            ("0.0.0.0", "127.0.0.1:200", true),
            ("0.0.0.0", "[::]:150", true),
            ("0.0.0.0", "[::1]:150", false),
            ("0.0.0.0", "0.0.0.0:201", false),
            ("192.0.2.1", "0.0.0.0:150", true),
            ("192.0.2.1", "192.0.2.1:150", true),
            ("192.0.2.1", "192.0.2.2:150", false),
            ("2001:db8::1", "0.0.0.0:150", false),
        ] {
            let addresses = [address.parse().unwrap()];
            let found = hides(&publish, &addresses, listener.parse().unwrap());
            assert_eq!(found, hidden, "{address} {listener}");
        }
    }
}
