//! Aliases: addresses that stand for those of a subnet where the real ones mean something else.
//!
//! An alias differs from the real address only in its first byte, so 10.0.1.5 becomes 0.0.1.5. No
//! machine or network can have such an address (RFC 1122 section 3.2.1.3), but Linux routes it.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use super::overlap;

/// The first bytes of IPv4 aliases, in the order of preference. All but the first are from the
/// reserved 240.0.0.0/4, for subnets that differ from another only in their first byte.
const FIRST_BYTES_V4: [u8; 8] = [0, 254, 253, 252, 251, 249, 248, 247];
/// The same for IPv6, from the reserved 400::/6 and 800::/5.
const FIRST_BYTES_V6: [u8; 8] = [4, 5, 6, 7, 8, 9, 10, 11];

/// A subnet, and the range of its aliases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubnetAlias {
    /// The real addresses.
    pub subnet: IpNetwork,
    /// The aliases.
    pub alias: IpNetwork,
}

impl SubnetAlias {
    /// The preferred alias of a subnet. Containers always see clients under this one.
    pub fn preferred(subnet: IpNetwork) -> SubnetAlias {
        SubnetAlias::with_first_byte(subnet, first_bytes(subnet)[0])
    }

    /// The first alias of a subnet that overlaps none of `taken`.
    pub fn choose(subnet: IpNetwork, taken: &[IpNetwork]) -> Option<SubnetAlias> {
        let candidates = first_bytes(subnet).map(|byte| SubnetAlias::with_first_byte(subnet, byte));
        let is_free = |alias| !taken.iter().any(|other| overlap(*other, alias));
        candidates
            .into_iter()
            .find(|candidate| is_free(candidate.alias))
    }

    /// The alias of `ip` if it is in one of these subnets, and otherwise `ip` itself.
    pub fn apply(aliases: &[SubnetAlias], ip: IpAddr) -> IpAddr {
        let found = aliases.iter().find(|entry| entry.subnet.contains(ip));
        found.map_or(ip, |entry| {
            replace_first_byte(ip, first_byte(entry.alias.ip()))
        })
    }

    /// The reverse of [`SubnetAlias::apply`].
    pub fn resolve(aliases: &[SubnetAlias], ip: IpAddr) -> IpAddr {
        let found = aliases.iter().find(|entry| entry.alias.contains(ip));
        found.map_or(ip, |entry| {
            replace_first_byte(ip, first_byte(entry.subnet.ip()))
        })
    }

    /// Whether an address is in a range from which aliases are taken.
    pub fn is_alias(ip: IpAddr) -> bool {
        first_bytes(ip.into()).contains(&first_byte(ip))
    }

    /// The aliases that a policy for clients in `range` must also match, on a network with `subnet`.
    ///
    /// A range within the subnet means containers, but a wider one includes outside clients. Clients from
    /// other networks' subnets have aliases too. Those are ambiguous, so only a denial covers them. That of a public
    /// range only does within the networks' `public_subnets`: a list of blocked ranges must not lock a load balancer out.
    pub fn of_clients(
        range: IpNetwork,
        subnet: IpNetwork,
        denies: bool,
        public_subnets: &[IpNetwork],
    ) -> Vec<IpNetwork> {
        let covered = if overlap(range, subnet) {
            Vec::from_iter((range.prefix() < subnet.prefix()).then_some(if denies {
                range
            } else {
                subnet
            }))
        } else if !denies {
            Vec::new()
        } else if SubnetAlias::is_private(range) {
            vec![range]
        } else {
            let others = public_subnets
                .iter()
                .filter(|other| overlap(range, **other));
            others
                .map(|other| std::cmp::max_by_key(range, *other, IpNetwork::prefix))
                .collect()
        };
        covered
            .into_iter()
            .map(|range| SubnetAlias::preferred(range).alias)
            .collect()
    }

    /// Whether a range is within the addresses for private use.
    pub fn is_private(range: IpNetwork) -> bool {
        match range.ip() {
            // Clouds also number their networks from the shared address space (RFC 6598).
            IpAddr::V4(ip) => ip.is_private() || matches!(ip.octets(), [100, 64..128, ..]),
            IpAddr::V6(ip) => ip.is_unique_local(),
        }
    }

    fn with_first_byte(subnet: IpNetwork, byte: u8) -> SubnetAlias {
        let first = replace_first_byte(subnet.network(), byte);
        let alias = IpNetwork::new(first, subnet.prefix().max(8)).unwrap_or(first.into());
        SubnetAlias { subnet, alias }
    }
}

fn first_bytes(subnet: IpNetwork) -> [u8; 8] {
    match subnet {
        IpNetwork::V4(_) => FIRST_BYTES_V4,
        IpNetwork::V6(_) => FIRST_BYTES_V6,
    }
}

fn first_byte(ip: IpAddr) -> u8 {
    match ip {
        IpAddr::V4(ip) => ip.octets()[0],
        IpAddr::V6(ip) => ip.octets()[0],
    }
}

fn replace_first_byte(ip: IpAddr, byte: u8) -> IpAddr {
    fn replace<const N: usize>(mut octets: [u8; N], byte: u8) -> [u8; N] {
        octets[0] = byte;
        octets
    }
    match ip {
        IpAddr::V4(ip) => replace(ip.octets(), byte).into(),
        IpAddr::V6(ip) => replace(ip.octets(), byte).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn net(text: &str) -> IpNetwork {
        text.parse().unwrap()
    }

    #[test]
    fn only_addresses_of_the_subnets_have_aliases() {
        let aliases = ["10.0.1.0/24", "fd00::/64"].map(|text| SubnetAlias::preferred(net(text)));
        for (real, alias) in [
            ("10.0.1.5", "0.0.1.5"),
            ("fd00::1", "400::1"),
            ("10.0.2.5", "10.0.2.5"),
        ] {
            let (real, alias) = (net(real).ip(), net(alias).ip());
            assert_eq!(SubnetAlias::apply(&aliases, real), alias);
            assert_eq!(SubnetAlias::resolve(&aliases, alias), real);
            assert_eq!(SubnetAlias::is_alias(alias), real != alias);
        }
    }

    #[test]
    fn an_alias_neither_escapes_a_denial_nor_passes_for_a_container() {
        for (range, allowed, denied) in [
            ("10.0.1.0/24", None, None),
            ("10.0.0.0/16", Some("0.0.1.0/24"), Some("0.0.0.0/16")),
            ("10.16.0.0/24", None, Some("0.16.0.0/24")),
            ("100.64.1.0/24", None, Some("0.64.1.0/24")),
            ("172.80.0.0/16", None, Some("0.80.0.0/24")),
            ("172.80.0.7/32", None, Some("0.80.0.7/32")),
            ("5.0.0.0/8", None, None),
        ] {
            let covered = |denies| {
                SubnetAlias::of_clients(
                    net(range),
                    net("10.0.1.0/24"),
                    denies,
                    &[net("172.80.0.0/24")],
                )
                .pop()
            };
            assert_eq!(covered(false), allowed.map(net), "{range}");
            assert_eq!(covered(true), denied.map(net), "{range}");
        }
    }

    #[test]
    fn subnets_that_differ_only_in_the_first_byte_get_different_aliases() {
        let taken = [net("0.20.0.0/16")];
        let chosen = |subnet| SubnetAlias::choose(net(subnet), &taken).unwrap().alias;
        assert_eq!(chosen("172.20.1.0/24"), net("254.20.1.0/24"));
        assert_eq!(chosen("172.21.1.0/24"), net("0.21.1.0/24"));
        assert_eq!(
            SubnetAlias::choose(net("10.0.0.0/8"), &[net("0.0.0.0/0")]),
            None
        );
    }
}
