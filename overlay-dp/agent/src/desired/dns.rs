//! What a port's egress policies mean for its container's DNS queries.

use std::collections::BTreeSet;

use overlay_core::model::{Network, covers};
use overlay_core::policy::{DomainPattern, PolicyAction, PolicyDirection, PolicyRule, Selector};

use crate::dns::DNS_PORT;

/// The names in the egress policies of a port.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DnsRules {
    /// Those of all policies, including the ones in audit mode.
    pub patterns: BTreeSet<DomainPattern>,
    /// Those that enforced policies allow.
    pub allowed: BTreeSet<DomainPattern>,
    /// Whether queries for other outside names are refused, because data could leave in the names.
    pub refuses_others: bool,
}

impl DnsRules {
    /// Returns `None` without egress rules. `is_from_image` identifies the rules that may open nothing.
    pub(super) fn derive<'a>(
        network: &Network,
        rules: impl Iterator<Item = &'a PolicyRule>,
        is_from_image: impl Fn(&PolicyRule) -> bool,
    ) -> Option<DnsRules> {
        let rules = Vec::from_iter(rules.filter(|rule| rule.direction == PolicyDirection::Egress));
        let enforced = |action| {
            rules
                .iter()
                .copied()
                .filter(move |rule| !rule.audit && rule.action == action)
        };
        let denies_outside = enforced(PolicyAction::Deny).any(|rule| {
            rule.protocol.is_none()
                && (matches!(rule.to, Selector::Any | Selector::Outside)
                    || rule
                        .to
                        .addresses()
                        .is_some_and(|range| range.is_ipv4() && range.prefix() == 0))
        });
        let allows = || enforced(PolicyAction::Allow);
        let has_way_out = !denies_outside
            && (allows().next().is_none()
                || allows().any(|rule| includes_outside(&rule.to, network)));
        let allows_dns = allows()
            .filter(|rule| !(denies_outside && is_from_image(rule)))
            .any(|rule| match &rule.ports {
                Some(ports) => ports.contains(DNS_PORT),
                None => {
                    rule.protocol.is_none()
                        && network
                            .gateways()
                            .any(|ip| rule.to.addresses() == Some(ip.into()))
                }
            });
        (!rules.is_empty()).then(|| DnsRules {
            patterns: rules
                .iter()
                .filter_map(|rule| rule.domain())
                .cloned()
                .collect(),
            allowed: allows()
                .filter(|_| !denies_outside)
                .filter_map(PolicyRule::domain)
                .cloned()
                .collect(),
            refuses_others: !has_way_out && !allows_dns,
        })
    }

    /// Whether an enforced policy allows a name.
    pub fn allows(&self, name: &str) -> bool {
        self.allowed.iter().any(|pattern| pattern.matches(name))
    }

    /// Whether any policy has a name.
    pub fn names(&self, name: &str) -> bool {
        self.patterns.iter().any(|pattern| pattern.matches(name))
    }
}

fn includes_outside(peer: &Selector, network: &Network) -> bool {
    match peer.addresses() {
        Some(range) => !network.subnets().any(|family| covers(family.subnet, range)),
        None => matches!(peer, Selector::Any | Selector::Outside),
    }
}
