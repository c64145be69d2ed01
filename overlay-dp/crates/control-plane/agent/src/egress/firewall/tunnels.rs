//! Keeps a task's own flows in its VPN, even if they come from a published port.
//!
//! Routing rules send everything from a published port back through our network, because they can't tell a reply from
//! a first packet. Conntrack can, so the task's table marks the other packets for these rules.

use ipnetwork::IpNetwork;
use overlay_host::OWN_FLOW_MARK;
use overlay_netfilter::nftables::Field::{Destination, OutputName};
use overlay_netfilter::nftables::{BaseChain, Family, Rule, Table, Value};

use crate::nft::{add, of};

/// After conntrack, and before NAT.
const PRIORITY: i32 = -150;

/// Adds the chain for a task that has the address `own` on the interface `ifname`.
pub fn add_for_task(table: &mut Table, ifname: &str, own: IpNetwork) {
    let family = Family::of(own.ip());
    let in_subnet =
        of(family, Rule::new()).is_within(Destination(family), own.network(), own.mask());
    let rules = [
        Rule::new().is_not(OutputName, Value::name(ifname)).accept(),
        // A mark takes a second route lookup, which traffic between containers doesn't need.
        in_subnet.accept(),
        Rule::new()
            .is_from_client()
            .has_mark(0)
            .set_mark(OWN_FLOW_MARK),
    ];
    add(table, "own-flows", BaseChain::route(PRIORITY), rules);
}
