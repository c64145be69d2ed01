//! The rules for shadowed clients: machines outside whose address is in a subnet that the host routes into
//! a network.
//!
//! Such a client of a published port is masqueraded to its [alias](SubnetAlias), so that nobody takes it
//! for a container. Its replies have the alias as their destination while the host routes them, so
//! they follow the default route.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use overlay_core::model::SubnetAlias;
use overlay_netfilter::firewall::Endpoint;
use overlay_netfilter::nftables::Field::{
    Destination, InputName, OriginalSource, ReplyDestination, RouteName, Source,
};
use overlay_netfilter::nftables::{Family, Key, Rule, Set, Table, Value};

use super::matches::{routers, to_router, within};
use super::rules::{EgressInterface, Rules};
use crate::nft::{add, label, of};

/// Adds the map of the routed subnets of a family, and returns the SNAT rule that uses it.
pub fn masquerade(table: &mut Table, rules: &Rules, family: Family) -> Rule {
    let name = format!("shadowed-{}", label(family));
    add(
        table,
        &name,
        None,
        [of(family, Rule::new()).snat_first_byte(aliases(family).ip())],
    );
    let key = [Source(family), Destination(family)];
    let any = Endpoint::any(family).addresses;
    let element = |subnet: IpNetwork| {
        let end = |ips: [IpAddr; 2]| Value::concat(ips.map(Value::from));
        let (first, last) = (
            [subnet.network(), any.network()],
            [subnet.broadcast(), any.broadcast()],
        );
        (Key::interval(end(first), end(last)), name.clone())
    };
    let subnets = rules
        .routers
        .iter()
        .flat_map(EgressInterface::routed_subnets);
    let subnets = subnets.filter(|subnet| Family::of(subnet.ip()) == family);
    table.sets.insert(
        name.clone(),
        Set::interval_jumps(&key, subnets.map(element)),
    );
    let from_outside = of(family, to_router())
        .has_input()
        .is_not(InputName, routers());
    from_outside.dispatch(&key, &name)
}

/// The rule that gives a reply from a router the client's alias as its destination, right before routing.
pub fn before_routing(family: Family) -> Rule {
    within(
        of(family, Rule::new()),
        ReplyDestination(family),
        aliases(family),
    )
    .is_reply()
    .is(RouteName, routers())
    .set_address(Destination(family), ReplyDestination(family))
}

/// The rule that restores the client's address, right after routing.
pub fn after_routing(family: Family) -> Rule {
    within(
        of(family, Rule::new()),
        Destination(family),
        aliases(family),
    )
    .is_reply()
    .set_address(Destination(family), OriginalSource(family))
}

/// The range of all clients' aliases.
pub fn aliases(family: Family) -> IpNetwork {
    SubnetAlias::preferred(Endpoint::any(family).addresses).alias
}
