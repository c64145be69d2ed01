//! The part of our nftables table that Kubernetes' network policies need.
//!
//! The programs can't tell where kube-proxy will send a pod's packet. So the pod's egress rules apply
//! here to what the host forwards, after DNAT. The programs [mark](MARK_UNFILTERED) these packets, and
//! the host doesn't forward them unless this table has released them.

use overlay_common::layout::{MARK_FROM_HOST, MARK_UNFILTERED};
use overlay_common::policy::Direction;
use overlay_netfilter::nftables::Field::{Destination, OriginalSource, Source};
use overlay_netfilter::nftables::{BaseChain, Family, Hook, Rule, Set, Table, Value};

use super::matches::{ADMIT, from_router, to_router};
use super::rules::Rules;
use crate::filters::Renderer;
use crate::nft::{add, label, of};

/// Adds the chains and sets.
pub fn add_to(table: &mut Table, rules: &Rules) {
    let (mut unmark, mut filter) = (Vec::new(), vec![Rule::new().is_reply().accept()]);
    let mut origin = Vec::new();
    for family in Family::ALL {
        let name = |what: &str| format!("pods-{what}-{}", label(family));
        let (source, ends) = ([Source(family)], [Source(family), Destination(family)]);
        let pods = || {
            rules
                .pods
                .iter()
                .filter(|(ip, _)| Family::of(**ip) == family)
        };
        let filtered = || pods().filter_map(|(ip, set)| Some((Value::from(*ip), (*set)?)));
        let itself = pods().map(|(ip, _)| Value::concat([(*ip).into(), (*ip).into()]));
        let jumps = filtered().map(|(ip, set)| (ip.into(), chain_of(set)));
        table.sets.extend([
            (name("itself"), Set::new(&ends, itself)),
            (
                name("filtered"),
                Set::new(&source, filtered().map(|it| it.0)),
            ),
            (name("egress"), Set::jumps(&source, jumps)),
        ]);
        let known = of(family, from_router()).in_set(&source, &name("filtered"));
        unmark.push(known.has_mark(MARK_UNFILTERED).set_unicast().set_mark(0));
        // A pod may always reach itself through a service, which makes it come from the host.
        let to_itself = of(family, Rule::new()).in_set(&ends, &name("itself"));
        let before_snat = [OriginalSource(family), Destination(family)];
        let request = of(family, to_router()).is_from_client();
        origin.push(
            request
                .in_set(&before_snat, &name("itself"))
                .set_mark(MARK_FROM_HOST),
        );
        let by_source = of(family, Rule::new()).dispatch(&source, &name("egress"));
        filter.extend([to_itself.accept(), by_source]);
    }
    for (name, hook, priority, rules) in [
        ("pods-marked", Hook::Prerouting, -300, unmark),
        ("pods-forwarded", Hook::Forward, 0, filter.clone()),
        // IPVS sends packets to a service's pods through this hook.
        ("pods-balanced", Hook::Output, 0, filter),
    ] {
        add(table, name, BaseChain::filter(hook, priority), rules);
    }
    if let Some(admit) = table.chains.get_mut(ADMIT) {
        admit.rules.extend(origin);
    }
    let renderer = Renderer {
        direction: Direction::Egress,
        ..Renderer::default()
    };
    for set in rules.rule_sets.values() {
        renderer.add(table, &chain_of(set.id()), set);
    }
}

fn chain_of(set: u64) -> String {
    format!("pods-{set:016x}")
}
