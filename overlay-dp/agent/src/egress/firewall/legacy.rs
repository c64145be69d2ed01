//! Reads the tables of iptables-legacy, which the kernel applies in addition to those of nftables.

use anyhow::{Context as _, Result};
use overlay_netfilter::nftables::{Family, LegacyTable};

use super::command;

/// The tables that can drop packets at the hooks for input and forwarding.
const FILTERING: [&str; 3] = ["mangle", "filter", "security"];

/// Whether a table is in use in this network namespace. Listing one that isn't would load it.
pub fn is_loaded(family: Family, table: &str) -> bool {
    let list = match family {
        Family::Ipv4 => "/proc/thread-self/net/ip_tables_names",
        Family::Ipv6 => "/proc/thread-self/net/ip6_tables_names",
    };
    std::fs::read_to_string(list).is_ok_and(|tables| tables.lines().any(|it| it == table))
}

/// Each loaded table of a family that can drop packets, or why it can't be read. Blocks the thread.
pub fn tables(family: Family) -> impl Iterator<Item = Result<LegacyTable>> {
    let loaded = FILTERING
        .into_iter()
        .filter(move |it| is_loaded(family, it));
    loaded.map(move |table| {
        let program = format!("{}-save", LegacyTable::program(family));
        let saved = command::run(&program, &["-t", table])?;
        let saved = saved.with_context(|| format!("{program} is not installed"))?;
        Ok(LegacyTable::parse(family, table, &saved))
    })
}
