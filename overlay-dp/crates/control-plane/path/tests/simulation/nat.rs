//! The kinds of sites, and what their routers do to UDP.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use rand::RngExt;
use rand::rngs::StdRng;

/// How long a NAT remembers an idle mapping.
const MAPPING_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The host has the public address.
    Public,
    /// A 1:1 NAT without a filter.
    OneToOne,
    /// Keeps ports, and admits only replies.
    Home,
    /// Has a random port for each destination, and admits only replies.
    Symmetric,
    /// Passes only outgoing TCP.
    Office,
}

/// The router in front of one host.
pub struct Nat {
    pub kind: Kind,
    pub public: IpAddr,
    /// By public port and destination: the private source, and when it was last used.
    mappings: HashMap<(u16, SocketAddr), (SocketAddr, Instant)>,
}

impl Nat {
    pub fn new(kind: Kind, site: u8) -> Nat {
        Nat {
            kind,
            public: Ipv4Addr::new(198, 18, site, 10).into(),
            mappings: HashMap::new(),
        }
    }

    pub fn flush(&mut self) {
        self.mappings.clear();
    }

    pub fn renumber(&mut self) {
        if let IpAddr::V4(ip) = &mut self.public {
            *ip = Ipv4Addr::from_bits(ip.to_bits() + 1);
        }
        self.flush();
    }

    /// The public source of a datagram that leaves.
    pub fn outbound(
        &mut self,
        (from, to): (SocketAddr, SocketAddr),
        rng: &mut StdRng,
        now: Instant,
    ) -> Option<SocketAddr> {
        self.mappings
            .retain(|_, (_, used)| now < *used + MAPPING_TIMEOUT);
        let port = match self.kind {
            Kind::Office => return None,
            Kind::Symmetric => {
                let mut all = self.mappings.iter();
                let known = all.find(|((_, remote), (own, _))| (*own, *remote) == (from, to));
                known.map_or_else(|| rng.random_range(1024..u16::MAX), |((port, _), _)| *port)
            }
            _ => from.port(),
        };
        self.mappings.insert((port, to), (from, now));
        Some(SocketAddr::new(self.public, port))
    }

    /// The private port of a datagram that arrives.
    pub fn inbound(&self, from: SocketAddr, port: u16, now: Instant) -> Option<u16> {
        if matches!(self.kind, Kind::Public | Kind::OneToOne) {
            return Some(port);
        }
        let (own, used) = self.mappings.get(&(port, from))?;
        (now < *used + MAPPING_TIMEOUT).then_some(own.port())
    }
}
