//! Works out who may reach whom, by the enforced policies in a file.

use std::collections::BTreeSet;

use overlay_core::model::{self, INGRESS_LABEL, covers};
use overlay_core::policy::PolicyDirection::{self, Egress, Ingress};
use overlay_core::policy::PolicyProtocol::{self, Icmp, Tcp, Udp};
use overlay_core::policy::labels::peer_text;
use overlay_core::policy::{
    DefaultAction, PolicyAction, PolicyRule, PortList, PortRange, Selector,
};
use rangemap::RangeInclusiveSet;
use serde::Serialize;

use super::file::Stack;
use super::labels::Member;

const PROTOCOLS: [PolicyProtocol; 3] = [Tcp, Udp, Icmp];

/// Connections that the policies allow.
#[derive(Debug, PartialEq, Serialize)]
pub struct Reach {
    /// The client: a service of the file, or a peer as a label names it.
    pub from: String,
    /// The server, likewise.
    pub to: String,
    /// The network's name in the file, unless one end is outside.
    pub network: Option<String>,
    /// The protocols and ports.
    pub traffic: String,
}

/// A set of protocols and ports. Each of the [`PROTOCOLS`] has a block of numbers, and a fourth block
/// stands for all others.
#[derive(Clone, Default)]
struct Traffic(RangeInclusiveSet<u32>);

/// Lists what is allowed, and warns of labels that allow something which the other end denies.
pub fn all(stack: &Stack, members: &[Member<'_>], warnings: &mut BTreeSet<String>) -> Vec<Reach> {
    let mut all = Vec::new();
    let mut add = |direction,
                   own: &str,
                   peer: &str,
                   network: Option<&String>,
                   traffic: Traffic,
                   is_exception: bool| {
        let [from, to] = if direction == Egress {
            [own, peer]
        } else {
            [peer, own]
        }
        .map(str::to_owned);
        all.extend((is_exception || !traffic.0.is_empty()).then(|| Reach {
            from,
            to,
            network: network.cloned(),
            traffic: if traffic.0.is_empty() {
                "nothing".to_owned()
            } else {
                traffic.describe()
            },
        }));
    };
    for own in members {
        for other in members.iter().filter(|other| other.key != own.key) {
            for network in own.service.networks.intersection(&other.service.networks) {
                let sent = allowed(stack, own, network, Egress, |peer| other.matches(peer));
                let traffic = sent.and(&allowed(stack, other, network, Ingress, |peer| {
                    own.matches(peer)
                }));
                let names = |owner, direction, peer: &Member<'_>| {
                    rules(owner, network, direction).any(|rule| {
                        rule.action == PolicyAction::Allow
                            && *rule.peer() != Selector::Any
                            && peer.matches(rule.peer())
                    })
                };
                if traffic.0.is_empty() && (names(own, Egress, other) || names(other, Ingress, own))
                {
                    let (closed, label) = if sent.0.is_empty() {
                        (own.key, format!("--egress --to service:{}", other.key))
                    } else {
                        (other.key, format!("--from service:{}", own.key))
                    };
                    warnings.insert(format!("{} can't reach {} on {network}, because the policies of {closed} don't allow it: give {closed} a label with '{label}'", own.key, other.key));
                }
                add(Egress, own.key, other.key, Some(network), traffic, false);
            }
        }
        for direction in [Ingress, Egress] {
            warnings.extend(
                outside_warnings(stack, own, direction)
                    .into_iter()
                    .map(|text| format!("service {}: {text}", own.key)),
            );
            let named = own
                .policies
                .iter()
                .map(|policy| &policy.rule)
                .filter(|rule| rule.direction == direction && !rule.audit)
                .map(PolicyRule::peer);
            let strangers = named.filter(|peer| !members.iter().any(|member| member.matches(peer)));
            for peer in BTreeSet::from_iter(strangers.chain([&Selector::Outside])) {
                let text = peer_text(Some(stack.prefix()), peer);
                if matches!(peer, Selector::Service(_) | Selector::Container(_)) {
                    for network in &own.service.networks {
                        add(
                            direction,
                            own.key,
                            &text,
                            Some(network),
                            allowed(stack, own, network, direction, |other| {
                                includes(other, peer)
                            }),
                            false,
                        );
                    }
                } else {
                    add(
                        direction,
                        own.key,
                        &text,
                        None,
                        with_outside(stack, own, direction, peer),
                        peer.addresses().is_some(),
                    );
                }
            }
        }
    }
    all
}

/// The enforced rules of a service on a network.
fn rules<'a>(
    member: &'a Member<'_>,
    network: &'a str,
    direction: PolicyDirection,
) -> impl Iterator<Item = &'a PolicyRule> + Clone {
    let policies = member
        .policies
        .iter()
        .filter(move |policy| policy.network.iter().all(|own| own == network));
    policies
        .map(|policy| &policy.rule)
        .filter(move |rule| rule.direction == direction && !rule.audit)
}

/// What a service's policies on a network allow for one peer.
fn allowed(
    stack: &Stack,
    member: &Member<'_>,
    key: &str,
    direction: PolicyDirection,
    is_peer: impl Fn(&Selector) -> bool,
) -> Traffic {
    let Some(network) = stack.networks.get(key).filter(|network| network.is_ours()) else {
        return Traffic::everything();
    };
    let rules = rules(member, key, direction);
    let matching = |action| {
        let rules = rules
            .clone()
            .filter(|rule| rule.action == action && is_peer(rule.peer()));
        Traffic(rules.flat_map(|rule| Traffic::of(rule).0).collect())
    };
    let default = network
        .wanted()
        .map_or(DefaultAction::Allow, |wanted| wanted.policy_default);
    let is_isolated = default.with_rules(direction, rules.clone()) == DefaultAction::Deny;
    let allowed = if is_isolated {
        matching(PolicyAction::Allow)
    } else {
        Traffic::everything()
    };
    allowed.and(&matching(PolicyAction::Deny).complement())
}

/// What the policies of all of a service's networks allow for a peer that isn't a container.
fn with_outside(
    stack: &Stack,
    member: &Member<'_>,
    direction: PolicyDirection,
    peer: &Selector,
) -> Traffic {
    let service = member.service;
    let mut traffic = match (direction, peer) {
        (Ingress, Selector::Outside) => Traffic::of_ports(service.ports.iter().copied()),
        _ => Traffic::everything(),
    };
    if bypass(stack, member, direction).is_some()
        || (direction == Ingress
            && *peer == Selector::Outside
            && has_dockers_ingress(stack, member))
    {
        return traffic;
    }
    let is_open = |key: &&String| {
        stack
            .networks
            .get(*key)
            .is_some_and(|network| !network.is_internal)
    };
    let mut keys = Vec::from_iter(service.networks.iter().filter(is_open));
    if keys.is_empty()
        && direction == Egress
        && peer.addresses().is_none()
        && service.network_mode.is_none()
    {
        return Traffic::default();
    }
    if keys.iter().all(|key| !stack.networks[*key].is_ours()) && has_wide_label(member, direction) {
        keys.extend(&service.networks);
    }
    for key in keys {
        traffic = traffic.and(&allowed(stack, member, key, direction, |other| {
            includes(other, peer)
        }));
    }
    traffic
}

/// Whether one of a service's networks may leave its published ports to Docker, where no policy applies.
fn has_dockers_ingress(stack: &Stack, member: &Member<'_>) -> bool {
    let keys = member.service.networks.iter();
    keys.filter_map(|key| stack.networks.get(key)?.wanted().ok()?.ingress)
        .any(|ingress| ingress == model::Ingress::Docker)
}

/// Whether a service has an enforced label without `--network`.
fn has_wide_label(member: &Member<'_>, direction: PolicyDirection) -> bool {
    rules(member, "", direction).next().is_some()
}

/// A network of another driver through which traffic with the outside passes unfiltered.
fn bypass<'a>(
    stack: &'a Stack,
    member: &Member<'_>,
    direction: PolicyDirection,
) -> Option<&'a String> {
    let mut open = member
        .service
        .networks
        .iter()
        .filter_map(|key| stack.networks.get_key_value(key))
        .filter(|(_, network)| !network.is_internal);
    // Swarm's networks share one egress path, which the policies of our networks filter.
    let is_filtered = has_wide_label(member, direction)
        || open
            .clone()
            .any(|(_, network)| network.driver.as_deref() == Some(overlay_docker::SWARM_DRIVER));
    open.find(|(_, network)| !is_filtered && !network.is_ours())
        .map(|(key, _)| key)
}

/// Where a service's labels leave more or less open to the outside than they seem to.
fn outside_warnings(stack: &Stack, member: &Member<'_>, direction: PolicyDirection) -> Vec<String> {
    let (service, mut all) = (member.service, Vec::new());
    let mut enforced = service
        .networks
        .iter()
        .flat_map(|key| rules(member, key, direction))
        .peekable();
    if enforced.peek().is_none() || (direction == Ingress && service.ports.is_empty()) {
        return all;
    }
    all.extend(bypass(stack, member, direction).map(|network| format!("labels with --network don't filter its traffic with the outside through network {network}: omit --network")));
    if direction == Egress {
        let queries = Traffic::of_ports([(Udp, PortRange::one(53))]);
        for server in &service.dns_servers {
            let allowed = with_outside(
                stack,
                member,
                Egress,
                &Selector::Addresses((*server).into()),
            );
            if allowed.and(&queries).0.is_empty() {
                all.push(format!("its policies block its DNS server {server}: if it needs other names than those \
                     of services and dns: policies, allow port 53 there"));
            }
        }
        return all;
    }
    if has_dockers_ingress(stack, member) {
        all.push(format!("its policies don't apply to ports that Docker's ingress serves: remove the option {INGRESS_LABEL}"));
    }
    let published = Traffic::of_ports(service.ports.iter().copied());
    if enforced.any(|rule| {
        *rule.peer() == Selector::Outside
            && rule.ports.is_some()
            && Traffic::of(rule).and(&published).0.is_empty()
    }) {
        all.push(format!("a label with '--from outside' matches no published port: use the container's port ({}), not the host's", published.describe()));
    }
    all
}

/// Whether everything that `inner` selects is also selected by `outer`.
fn includes(outer: &Selector, inner: &Selector) -> bool {
    match (outer, inner) {
        (Selector::Any, _) | (Selector::Outside, Selector::Addresses(_) | Selector::Dns(_)) => true,
        (Selector::Addresses(outer), Selector::Addresses(inner)) => covers(*outer, *inner),
        (Selector::Dns(outer), Selector::Dns(inner)) => outer.matches(&inner.to_string()),
        _ => outer == inner,
    }
}

impl Traffic {
    const LAST: u32 = (PROTOCOLS.len() as u32) << 16;

    fn everything() -> Traffic {
        Traffic([0..=Traffic::LAST].into())
    }

    fn of(rule: &PolicyRule) -> Traffic {
        let ranges = rule
            .ports
            .as_ref()
            .map_or(&[PortRange::ALL][..], PortList::ranges);
        rule.protocol.map_or_else(Traffic::everything, |protocol| {
            Traffic::of_ports(ranges.iter().map(|range| (protocol, *range)))
        })
    }

    fn of_ports(ports: impl IntoIterator<Item = (PolicyProtocol, PortRange)>) -> Traffic {
        let number = |protocol, port| (protocol as u32) << 16 | u32::from(port);
        Traffic(
            ports
                .into_iter()
                .map(|(protocol, range)| {
                    number(protocol, range.first)..=number(protocol, range.last)
                })
                .collect(),
        )
    }

    fn and(&self, other: &Traffic) -> Traffic {
        Traffic(self.0.intersection(&other.0).collect())
    }

    fn complement(&self) -> Traffic {
        Traffic(self.0.gaps(&(0..=Traffic::LAST)).collect())
    }

    fn describe(&self) -> String {
        if self.0.contains(&Traffic::LAST) {
            let denied = self.complement().describe();
            return if denied.is_empty() {
                "anything".to_owned()
            } else {
                format!("anything but {denied}")
            };
        }
        let of_protocol = |protocol: PolicyProtocol| {
            let own = self
                .and(&Traffic::of_ports([(protocol, PortRange::ALL)]))
                .0
                .into_iter();
            let ranges = Vec::from_iter(own.map(|range| PortRange {
                first: *range.start() as u16,
                last: *range.end() as u16,
            }));
            match ranges[..] {
                [] => None,
                [PortRange::ALL] => Some(protocol.name().to_owned()),
                _ => Some(format!(
                    "{} {}",
                    protocol.name(),
                    Vec::from_iter(ranges.iter().map(PortRange::to_string)).join(",")
                )),
            }
        };
        Vec::from_iter(PROTOCOLS.into_iter().filter_map(of_protocol)).join(", ")
    }
}
