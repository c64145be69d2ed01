//! The host's own servers whose traffic a published range would take.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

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
    pub fn within(&mut self, publish: &Publish, addresses: &[IpAddr]) -> Vec<SocketAddr> {
        if !publish.is_range() {
            return Vec::new();
        }
        let all = self.known.entry(publish.protocol);
        let all = all
            .or_insert_with(|| read(publish.protocol, self.me))
            .iter()
            .copied();
        all.filter(|it| hides(publish, addresses, *it)).collect()
    }
}

/// Whether another program of this host has a socket for this address and port.
pub fn has_listener(protocol: PortProtocol, to: SocketAddr) -> bool {
    let serves = |socket: SocketAddr| {
        let is_wildcard = socket.ip().is_unspecified() && (socket.is_ipv6() || to.is_ipv4());
        socket.port() == to.port() && (is_wildcard || socket.ip() == to.ip())
    };
    match protocol {
        PortProtocol::Tcp => sockets::tcp_listeners().any(serves),
        PortProtocol::Udp => sockets::other_udp_listeners().into_iter().any(serves),
        PortProtocol::Sctp => false,
    }
}

fn read(protocol: PortProtocol, me: &Host) -> Vec<SocketAddr> {
    match protocol {
        PortProtocol::Tcp => sockets::tcp_listeners().collect(),
        PortProtocol::Udp => read_udp(me),
        PortProtocol::Sctp => Vec::new(),
    }
}

fn read_udp(me: &Host) -> Vec<SocketAddr> {
    // The agent may need these at any time and address. Its other sockets have random ports, and only receive
    // replies, which are not translated.
    let own = [me.data_port, me.esp_port, me.control_port, me.gossip_port];
    let own = own
        .into_iter()
        .map(|port| (Ipv6Addr::UNSPECIFIED, port).into());
    own.chain(sockets::other_udp_listeners()).collect()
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
