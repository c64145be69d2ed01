//! Decides which hosts may try each other's private addresses, without I/O.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use overlay_core::format::Hint;
use overlay_core::model::{MacAddr, is_public};
use serde::{Deserialize, Serialize};

/// The Ethernet or Wi-Fi network that this host's uplink is in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lan {
    /// The uplink's MAC.
    pub mac: MacAddr,
    /// The subnet of this host's address.
    pub subnet: IpNetwork,
}

/// What a host says about its own address.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Offer {
    pub local: IpAddr,
    /// Whether it advertises another one.
    pub is_translated: bool,
    /// Its MAC and prefix length, if one of the two hosts is behind NAT. They then only pair within
    /// one LAN.
    #[serde(default, with = "Hint::<9>")]
    pub lan: Option<(MacAddr, u8)>,
}

impl Offer {
    /// Whether these hosts may be in one VPC or LAN. A host with a public interface calls no private
    /// address: its provider would take that for a scan.
    pub fn may_pair_with(self, other: Offer) -> bool {
        let needs_lan = self.lan.is_some() || other.lan.is_some();
        (self.is_translated || other.is_translated)
            && self.local != other.local
            && self.local.is_ipv4() == other.local.is_ipv4()
            && is_private(self.local)
            && is_private(other.local)
            && (!needs_lan || self.has_on_link(other.local) && other.has_on_link(self.local))
    }

    /// The MAC to which cleartext for this host must be addressed.
    pub fn mac(self) -> Option<MacAddr> {
        self.lan.map(|(mac, _)| mac)
    }

    /// A subnet of a carrier's shared address space (RFC 6598) is nobody's LAN.
    fn has_on_link(self, ip: IpAddr) -> bool {
        let subnet = self
            .lan
            .and_then(|(_, prefix)| IpNetwork::new(self.local, prefix).ok());
        let is_shared = matches!(ip, IpAddr::V4(ip) if !ip.is_private());
        !is_shared && subnet.is_some_and(|it| it.contains(ip))
    }
}

fn is_private(ip: IpAddr) -> bool {
    let is_special = match ip {
        IpAddr::V4(ip) => ip.is_link_local() || ip.octets()[0] == 0 || ip.octets()[0] >= 224,
        IpAddr::V6(ip) => !ip.is_unique_local(),
    };
    !is_public(ip) && !ip.is_loopback() && !is_special
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_two_private_addresses_are_tried_and_only_behind_nat() {
        let offer = |text: &str| Offer {
            local: text.trim_end_matches(['*', 'L']).parse().unwrap(),
            is_translated: text.ends_with('*'),
            lan: text.contains('L').then_some((MacAddr([2; 6]), 24)),
        };
        for (own, other, expected) in [
            ("10.0.0.1*", "10.0.1.1*", true),
            ("10.0.0.1", "10.0.1.1*", true),
            ("fd00::1*", "fd00::2*", true),
            ("10.0.0.1L", "10.0.0.2L*", true),
            ("10.0.0.1L*", "10.0.1.1L*", false),
            ("10.0.0.1L*", "10.0.0.2*", false),
            ("100.64.0.1L*", "100.64.0.2L*", false),
            ("10.0.0.1", "10.0.1.1", false),
            ("10.0.0.1*", "10.0.0.1*", false),
            ("10.0.0.1*", "fd00::2*", false),
            ("10.0.0.1*", "198.51.100.1*", false),
            ("fd00::1*", "100::2*", false),
            ("10.0.0.1*", "127.0.0.1*", false),
            ("10.0.0.1*", "169.254.0.1*", false),
            ("10.0.0.1*", "224.0.0.1*", false),
            ("fd00::1*", "::ffff:10.0.0.1*", false),
        ] {
            let (a, b) = (offer(own), offer(other));
            let found = [a.may_pair_with(b), b.may_pair_with(a)];
            assert_eq!(found, [expected; 2], "{own} {other}");
        }
    }
}
