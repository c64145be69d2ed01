//! The rules that translate between a network and a host which doesn't route the network's subnet.
//!
//! The subnet may be in use on both sides, so each side sees the other's addresses in it as
//! [aliases](SubnetAlias):
//!
//! ```text
//!                              on the host    in the network
//!   container 10.0.1.5         0.0.1.5        10.0.1.5
//!   outside client 10.0.1.200  10.0.1.200     0.0.1.200
//! ```
//!
//! The rules keep no state. They run before conntrack and after NAT, so the kernel's routing, NAT and
//! reverse path filters see an ordinary subnet, and it doesn't matter who has masqueraded a client.
//!
//! Most rules are for ICMP errors, UDP, or clients that need an alias. So the longer chains begin with a
//! rule that lets all other TCP segments skip them.

use ipnetwork::IpNetwork;
use overlay_common::wire::{PROTO_TCP, PROTO_UDP};
use overlay_core::model::SubnetAlias;
use overlay_netfilter::nftables::Field::{
    self, Destination, InputName, OutputName, Protocol, QuotedDestination, QuotedProtocol,
    QuotedSource, Source,
};
use overlay_netfilter::nftables::{BaseChain, Family, Hook, Rule, Set, Table, Value};

use super::matches::{from_router, within};
use super::rules::Rules;
use super::shadowed;
use crate::nft::{add, label, of};

/// A point on a packet's path through the host. Each has a map with a chain for every aliased subnet.
#[derive(Clone, Copy)]
pub enum Stage {
    /// From the network, before conntrack.
    Received,
    /// The first packet of a connection from the network, unless DNAT has taken it.
    Opened,
    /// From the network, before other programs' forward chains, so that they see the container's address.
    Shown,
    /// From the network into another one, after SNAT. Everywhere else, NAT replaces what [`Stage::Shown`] has written.
    Hidden,
    /// Into the network, before other programs' forward chains, so that they see the container's address.
    Routed,
    /// Into the network, after SNAT.
    Sent,
}

impl Stage {
    /// The rule that leads to the chains of this stage. It is for chains that only packets from or to routers reach.
    pub fn dispatch(self) -> Rule {
        let rule = match self {
            Stage::Opened => from_router(),
            Stage::Hidden => from_router().keeps_source().is_original(),
            _ => Rule::new(),
        };
        rule.dispatch(&self.key(), self.map())
    }

    fn map(self) -> &'static str {
        match self {
            Stage::Received => "alias-received",
            Stage::Opened => "alias-opened",
            Stage::Shown => "alias-shown",
            Stage::Hidden => "alias-hidden",
            Stage::Routed => "alias-routed",
            Stage::Sent => "alias-sent",
        }
    }

    fn key(self) -> [Field; 2] {
        match self {
            Stage::Received | Stage::Opened | Stage::Shown | Stage::Hidden => {
                [Field::Family, InputName]
            }
            Stage::Routed | Stage::Sent => [Field::Family, OutputName],
        }
    }

    fn rules(self, SubnetAlias { subnet, alias }: SubnetAlias) -> Vec<Rule> {
        let (family, clients) = (
            Family::of(subnet.ip()),
            SubnetAlias::preferred(subnet).alias,
        );
        let any = of(family, Rule::new());
        let (source, destination) = (Source(family), Destination(family));
        match self {
            Stage::Received => [
                &[map(tcp_outside(destination, clients), source, subnet, alias).accept()][..],
                &map_with_quote(&any, source, subnet, alias),
                &map_with_quote(&any, destination, clients, subnet),
            ]
            .concat(),
            // The clients' aliases are only for replies. Otherwise they would lead around egress policies.
            Stage::Opened => vec![within(any, destination, subnet).discard()],
            Stage::Shown => vec![map(any, source, alias, subnet)],
            Stage::Hidden => vec![map(any, source, subnet, alias)],
            Stage::Routed => vec![map(any, destination, alias, subnet)],
            Stage::Sent => [
                &[within(tcp_outside(source, subnet), destination, subnet).accept()][..],
                &map_with_quote(&any, destination, alias, subnet),
                &map_with_quote(&any, source, subnet, clients),
            ]
            .concat(),
        }
    }
}

/// Adds the maps and chains of all stages.
pub fn add_to(table: &mut Table, rules: &Rules) {
    for stage in [
        Stage::Received,
        Stage::Opened,
        Stage::Shown,
        Stage::Hidden,
        Stage::Routed,
        Stage::Sent,
    ] {
        let mut jumps = Vec::new();
        for router in &rules.routers {
            for alias in &router.aliases {
                let family = Family::of(alias.subnet.ip());
                let chain = format!("{}-{}-{}", stage.map(), router.ifname, label(family));
                add(table, &chain, None, stage.rules(*alias));
                let key = Value::concat([family.into(), Value::name(&router.ifname)]);
                jumps.push((key.into(), chain));
            }
        }
        table
            .sets
            .insert(stage.map().into(), Set::jumps(&stage.key(), jumps));
    }
}

/// Adds chains for the namespace of a Swarm task, whose interface `ifname` has the address `own`. They
/// give aliases to the clients that the task would look for on the interfaces with the addresses `others`.
///
/// TCP replies are routed by their source, so only the task's own addresses need aliases. A UDP server's
/// replies have no source yet when they are routed, so for UDP the whole subnets do.
pub fn add_for_task(table: &mut Table, ifname: &str, own: IpNetwork, others: &[IpNetwork]) {
    let family = Family::of(own.ip());
    let any = of(family, Rule::new());
    let (source, destination) = (Source(family), Destination(family));
    let skip = |interface| Rule::new().is_not(interface, Value::name(ifname)).accept();
    // The host has given these aliases, and resolves them itself.
    let of_host = within(any.clone(), destination, SubnetAlias::preferred(own).alias);
    let from_ordinary = others.iter().fold(tcp(family), |rule, other| {
        rule.is_not(source, other.ip().into())
    });
    let to_ordinary = tcp_outside(destination, shadowed::aliases(family));
    let (mut received, mut sent) = (
        vec![from_ordinary.accept(), skip(InputName)],
        vec![to_ordinary.accept(), skip(OutputName), of_host.accept()],
    );
    for other in others {
        let alias = SubnetAlias::preferred(*other).alias;
        let udp = any.clone().is(Protocol, Value::protocol(PROTO_UDP));
        received.push(map(udp, source, *other, alias));
        let about_udp = any
            .clone()
            .is_icmp_error(family)
            .is(QuotedProtocol(family), Value::protocol(PROTO_UDP));
        received.push(map(about_udp, QuotedDestination(family), *other, alias));
        received.extend(map_with_quote(&any, source, other.ip().into(), alias));
        sent.extend(map_with_quote(&any, destination, alias, *other));
    }
    add(
        table,
        "alias-received",
        BaseChain::filter(Hook::Prerouting, -301),
        received,
    );
    add(
        table,
        "alias-sent",
        BaseChain::filter(Hook::Postrouting, i32::MAX - 1),
        sent,
    );
}

/// Translates a packet's source or destination. The packet that an ICMP error quotes went the other way.
fn map_with_quote(rule: &Rule, field: Field, from: IpNetwork, to: IpNetwork) -> [Rule; 2] {
    let family = Family::of(from.ip());
    let quoted = match field {
        Source(_) => QuotedDestination(family),
        _ => QuotedSource(family),
    };
    let error = rule.clone().is_icmp_error(family);
    [(rule.clone(), field), (error, quoted)].map(|(rule, field)| map(rule, field, from, to))
}

fn map(rule: Rule, field: Field, from: IpNetwork, to: IpNetwork) -> Rule {
    within(rule, field, from).set_first_byte(field, to.ip())
}

fn tcp(family: Family) -> Rule {
    of(family, Rule::new()).is(Protocol, Value::protocol(PROTO_TCP))
}

fn tcp_outside(field: Field, subnet: IpNetwork) -> Rule {
    tcp(Family::of(subnet.ip())).is_not_within(field, subnet.network(), subnet.mask())
}
