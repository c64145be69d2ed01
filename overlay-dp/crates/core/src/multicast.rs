//! Multicast groups whose members are tracked. Hosts learn them by IGMP and MLD, and tell each
//! other which ones have members.

use std::fmt;
use std::net::IpAddr;

use overlay_common::wire::{Ip16, ip16};
use serde::{Deserialize, Serialize};

use crate::model::ip_addr;

/// The maximum number of groups in one network on one host.
pub const MAX_GROUPS: usize = 1024;

/// A multicast group whose traffic only its members need. This excludes the groups that every node
/// gets without joining, see [`is_for_all`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "IpAddr", into = "IpAddr")]
pub struct Group(Ip16);

impl Group {
    /// Returns `None` if `ip` isn't a multicast address, or is that of a group that every node
    /// gets.
    pub fn new(ip: IpAddr) -> Option<Group> {
        let ip = ip.to_canonical();
        (ip.is_multicast() && !is_for_all(ip)).then_some(Group(ip16(ip)))
    }

    /// The group's address.
    pub fn ip(self) -> IpAddr {
        ip_addr(&self.0)
    }
}

/// Whether a multicast packet must go to every node. This is so for 224.0.0.0/24 (RFC 4541 section
/// 2.1.2), and for the all-nodes and solicited-node addresses, which neighbour discovery needs (RFC
/// 4541 section 3). It is also true for scopes that should not have left the node.
pub fn is_for_all(group: IpAddr) -> bool {
    match group {
        IpAddr::V4(ip) => matches!(ip.octets(), [224, 0, 0, _]),
        IpAddr::V6(ip) => match ip.segments() {
            // The reserved and the interface-local scope (RFC 4291 section 2.7).
            [first, ..] if first & 0x000f < 2 => true,
            [0xff02, 0, 0, 0, 0, 0, 0, 1] => true,
            [0xff02, 0, 0, 0, 0, 1, a, _] => a & 0xff00 == 0xff00,
            _ => false,
        },
    }
}

impl From<Group> for IpAddr {
    fn from(group: Group) -> IpAddr {
        group.ip()
    }
}

/// The address is not that of a group whose members are tracked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0} is not a multicast group that can be joined")]
pub struct NoGroup(IpAddr);

impl TryFrom<IpAddr> for Group {
    type Error = NoGroup;

    fn try_from(ip: IpAddr) -> Result<Group, NoGroup> {
        Group::new(ip).ok_or(NoGroup(ip))
    }
}

impl fmt::Display for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.ip().fmt(f)
    }
}

impl fmt::Debug for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.ip().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn which_addresses_have_members() {
        for good in [
            "224.0.1.1",
            "239.255.255.255",
            "ff02::2",
            "ff02::fb",
            "ff05::1:3",
            "ff3e::8",
        ] {
            let ip: IpAddr = good.parse().unwrap();
            assert_eq!(Group::new(ip).map(Group::ip), Some(ip));
        }
        for bad in [
            "224.0.0.251",
            "10.0.0.1",
            "255.255.255.255",
            "ff02::1",
            "ff02::1:ff00:7",
            "ff01::7",
            "fe80::1",
            "::",
            "::ffff:224.0.0.1",
        ] {
            assert_eq!(Group::new(bad.parse().unwrap()), None, "{bad}");
        }
    }
}
