//! The ports behind which there is an IPv6 router. Only these get router solicitations.

use std::net::{IpAddr, Ipv6Addr};

use overlay_core::multicast::Group;

/// The number of routers that are told apart. Beyond it, every port counts as one.
const CAPACITY: usize = 1024;

/// The group that every router joins (RFC 4861 section 6.2.2).
pub fn all_routers() -> Option<Group> {
    Group::new(IpAddr::V6(Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 2)))
}

/// The ports that have ever joined [`all_routers`] or sent a router advertisement. They stay until
/// they are removed, because a former router only ignores solicitations.
#[derive(Debug)]
pub struct Routers {
    /// VNI and ifindex. Never grows beyond its initial capacity.
    sorted: Vec<(u32, u32)>,
}

impl Routers {
    pub fn add(&mut self, vni: u32, ifindex: u32) {
        if let Err(index) = self.sorted.binary_search(&(vni, ifindex))
            && self.sorted.len() < CAPACITY
        {
            self.sorted.insert(index, (vni, ifindex));
        }
    }

    /// The routers of a network, or `None` if some may be missing.
    pub fn of_network(&self, vni: u32) -> Option<impl Iterator<Item = u32>> {
        let first = self.sorted.partition_point(|router| router.0 < vni);
        let routers = self.sorted[first..].iter();
        let routers = routers.take_while(move |router| router.0 == vni);
        (self.sorted.len() < CAPACITY).then(|| routers.map(|router| router.1))
    }

    /// Keeps the routers for whose VNI and ifindex `exists` returns true.
    pub fn retain(&mut self, exists: impl Fn(u32, u32) -> bool) {
        self.sorted.retain(|&(vni, ifindex)| exists(vni, ifindex));
    }
}

impl Default for Routers {
    fn default() -> Routers {
        Routers {
            sorted: Vec::with_capacity(CAPACITY),
        }
    }
}
