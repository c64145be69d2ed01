//! The names and matches that several parts of our nftables table share.

use ipnetwork::IpNetwork;
use overlay_netfilter::nftables::Field::{self, InputName, OutputName};
use overlay_netfilter::nftables::{Rule, Value};

use crate::ifnames::ROUTER_PREFIX;

/// The chain that marks packets for routers.
pub(super) const ADMIT: &str = "admission";
/// The first byte of IPv4's loopback addresses.
pub(super) const LOOPBACK: [u8; 1] = [127];

pub(super) fn routers() -> Value {
    Value::prefix(ROUTER_PREFIX)
}

pub(super) fn from_router() -> Rule {
    Rule::new().is(InputName, routers())
}

pub(super) fn to_router() -> Rule {
    Rule::new().is(OutputName, routers())
}

/// Requires an address to be in a subnet.
pub(super) fn within(rule: Rule, field: Field, subnet: IpNetwork) -> Rule {
    rule.is_within(field, subnet.network(), subnet.mask())
}
