//! A peer from outside must pass the policies of each of a container's networks, whichever one carries its packets.
//! The agents and `stack check` both derive that from here.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;

use super::traffic::ranges;
use super::{Effect, Peer, Rule, Traffic};
use crate::model::covers;

/// The allow rules that admit what each of the `networks`' rules admits, for peers that aren't containers.
/// Each address is in one of them.
pub fn admitted_by_all(networks: &[Vec<Rule>]) -> Vec<Rule> {
    let named = networks.iter().flat_map(|rules| ranges(rules));
    let classes = with_subranges(named).into_iter().map(|(range, except)| {
        let admitted = networks.iter().map(|rules| admitted_in(rules, range));
        let traffic = admitted.fold(Traffic::everything(), |all, one| all.and(&one));
        Rule {
            ports: traffic.ports(),
            ..Rule::allow(vec![Peer::Addresses { range, except }])
        }
    });
    classes.collect()
}

/// What the rules admit from the addresses of `range` that none of their narrower ranges has.
fn admitted_in(rules: &[Rule], range: IpNetwork) -> Traffic {
    let is_peer = |peer: &Peer| match peer {
        Peer::Any | Peer::Outside => true,
        Peer::Addresses { range: own, except } => {
            covers(*own, range) && !except.iter().any(|except| covers(*except, range))
        }
        Peer::Service(_) | Peer::OwnHost | Peer::Container => false,
    };
    Traffic::admitted_if(rules, |rule| rule.peers.iter().any(is_peer))
}

/// These ranges and those of both IP versions, each with the widest other ones within it.
fn with_subranges(named: impl Iterator<Item = IpNetwork>) -> BTreeMap<IpNetwork, Vec<IpNetwork>> {
    let whole = [
        IpAddr::from(Ipv4Addr::UNSPECIFIED),
        Ipv6Addr::UNSPECIFIED.into(),
    ];
    let whole = whole
        .into_iter()
        .filter_map(|ip| IpNetwork::new(ip, 0).ok());
    let mut sorted = Vec::from_iter(named.chain(whole));
    // In this order, a range follows those that cover it.
    sorted.sort_by_key(|range| (range.network(), range.prefix()));
    sorted.dedup_by_key(|range| (range.network(), range.prefix()));
    let (mut all, mut enclosing) = (BTreeMap::<_, Vec<_>>::new(), Vec::<IpNetwork>::new());
    for range in sorted {
        enclosing.retain(|outer| covers(*outer, range));
        if let Some(parent) = enclosing.last() {
            all.entry(*parent).or_default().push(range);
        }
        all.entry(range).or_default();
        enclosing.push(range);
    }
    all
}

/// The part of an audited rule that is about peers outside a network with these subnets. `None` for an enforced rule.
pub fn audited_outside(rule: &Rule, subnets: &[IpNetwork]) -> Option<Rule> {
    let outside = rule.peers.iter().filter_map(|peer| match peer {
        Peer::Any | Peer::Outside => Some(Peer::Outside),
        Peer::Addresses { range, except } => Some(Peer::Addresses {
            range: *range,
            except: [except, subnets].concat(),
        }),
        Peer::Service(_) | Peer::OwnHost | Peer::Container => None,
    });
    (!matches!(rule.action, Effect::Allow | Effect::Deny)).then(|| Rule {
        peers: outside.collect(),
        ..rule.clone()
    })
}
