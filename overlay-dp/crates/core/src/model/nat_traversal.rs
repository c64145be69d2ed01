//! Hosts that NATs separate: the cluster's setting, and the addresses that stand for such hosts.

use std::net::{IpAddr, Ipv6Addr};

use overlay_common::wire::PATH_PREFIX;
use serde::{Deserialize, Serialize};

use super::{Host, HostId};

/// The settings of a cluster whose hosts may be behind NAT. Its managers are relays.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NatTraversal {
    /// The relays' UDP port.
    pub port: u16,
    /// The relays' TCP port, for hosts without UDP. `None` if they have none.
    pub tls_port: Option<u16>,
    /// Addresses or DNS names of managers, besides their VTEP addresses.
    pub relays: Vec<String>,
}

impl NatTraversal {
    /// The maximum number of [`NatTraversal::relays`]. Each host stays in contact with all.
    pub const MAX_RELAYS: usize = 8;

    /// Whether a text is a unicast address or a DNS name, without a port.
    pub fn is_relay_name(text: &str) -> bool {
        if let Ok(ip) = text.parse::<IpAddr>() {
            return !ip.is_unspecified() && !ip.is_multicast() && !is_path_addr(ip);
        }
        let is_label = |label: &str| {
            let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
            (1..64).contains(&label.len())
                && !label.starts_with('-')
                && label.bytes().all(is_allowed)
        };
        let name = text.trim_suffix('.');
        // A mistyped address is no name.
        let has_letter = name.bytes().any(|byte| byte.is_ascii_alphabetic());
        name.len() < 254 && has_letter && name.split('.').all(is_label)
    }
}

impl Default for NatTraversal {
    fn default() -> NatTraversal {
        NatTraversal {
            port: 4501,
            tls_port: Some(443),
            relays: Vec::new(),
        }
    }
}

impl HostId {
    /// The address that stands for this host where no address of its own reaches it: its id in
    /// 100::/64. Maps, keys and QUIC use it, whichever path leads there, so a new path changes none
    /// of them. It is never on the wire.
    pub const fn path_addr(self) -> IpAddr {
        let prefix = u64::from_be_bytes(PATH_PREFIX) as u128;
        IpAddr::V6(Ipv6Addr::from_bits(prefix << 64 | self.0 as u128))
    }

    /// The inverse of [`HostId::path_addr`].
    pub fn of_path_addr(ip: IpAddr) -> Option<HostId> {
        let IpAddr::V6(ip) = ip else { return None };
        let id = ip.octets().strip_prefix(&PATH_PREFIX)?.try_into().ok()?;
        Some(HostId(u64::from_be_bytes(id)))
    }
}

/// Whether the data path takes an address for a [`HostId::path_addr`].
pub fn is_path_addr(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(ip) if overlay_common::wire::is_path_addr(&ip.octets()))
}

impl Host {
    /// Whether its VTEP is its path address, because other hosts can't call it.
    pub fn is_behind_nat(&self) -> bool {
        is_path_addr(self.vtep)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_address_names_its_host() {
        let host = HostId(0x1234_5678_9abc_def0);
        assert_eq!(host.path_addr().to_string(), "100::1234:5678:9abc:def0");
        assert!(is_path_addr(host.path_addr()));
        assert_eq!(HostId::of_path_addr(host.path_addr()), Some(host));
        for other in ["1.0.0.0", "240.0.0.1", "::ffff:1.0.0.0", "fd00::1"] {
            let other = other.parse().unwrap();
            assert!(!is_path_addr(other) && HostId::of_path_addr(other).is_none());
        }
    }

    #[test]
    fn relays_are_addresses_or_names() {
        for good in ["198.51.100.1", "2001:db8::1", "hub.example.org.", "hub"] {
            assert!(NatTraversal::is_relay_name(good), "{good}");
        }
        let bad = [
            "", "0.0.0.0", "100::1", "1.2.3", "hub:1", "a..b", "-a", "a;b",
        ];
        for bad in bad {
            assert!(!NatTraversal::is_relay_name(bad), "{bad}");
        }
    }
}
