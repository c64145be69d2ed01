//! The chains that count what policies drop in an nftables table, or would drop without audit mode.

use overlay_common::counters::DropReason;
use overlay_netfilter::nftables::{Nftables, Rule, Table};

use crate::nft::add;

/// The chain that counts and drops a packet.
pub const DENIED: &str = "policy-denied";
/// The chain that counts a packet, and returns.
pub const AUDITED: &str = "policy-audited";
/// The chains that trace these packets while somebody watches.
pub const WATCHED: [(&str, DropReason); 2] = [
    ("policy-denied-watched", DropReason::Policy),
    ("policy-audited-watched", DropReason::PolicyAudit),
];

/// Adds the chains.
pub fn add_to(table: &mut Table, is_watched: bool) {
    let [denied, audited] = WATCHED.map(|(chain, _)| {
        add(table, chain, None, is_watched.then(|| Rule::new().trace()));
        Rule::new().count().jump(chain)
    });
    add(table, DENIED, None, [denied, Rule::new().discard()]);
    add(table, AUDITED, None, [audited]);
}

/// How many packets a table has denied, and how many more it would have without audit mode.
pub fn counts(nftables: &mut Nftables, table: &str) -> [u64; 2] {
    [DENIED, AUDITED].map(|chain| nftables.packets(table, chain).unwrap_or(0))
}
