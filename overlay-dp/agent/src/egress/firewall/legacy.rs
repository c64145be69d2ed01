//! Detects the tables of iptables-legacy, which the kernel applies in addition to those of nftables.

use overlay_netfilter::nftables::Family;

/// Whether a table is in use in this network namespace. Listing one that isn't would load it.
pub fn is_loaded(family: Family, table: &str) -> bool {
    let list = match family {
        Family::Ipv4 => "/proc/thread-self/net/ip_tables_names",
        Family::Ipv6 => "/proc/thread-self/net/ip6_tables_names",
    };
    std::fs::read_to_string(list).is_ok_and(|tables| tables.lines().any(|it| it == table))
}
