//! Works out which networks' policies a service's traffic with the outside passes.

use std::collections::BTreeSet;

use overlay_core::model::{INGRESS_LABEL, covers};
use overlay_core::policy::PolicyDirection::{self, Egress, Ingress};
use overlay_core::policy::{PolicyAction, PolicyProtocol, Selector};
use overlay_core::rules::Traffic;

use super::file::Stack;
use super::filter::{Filter, possible_subnets};
use super::labels::Member;
use super::ports::has_our_ingress;

/// What the policies of all of a service's networks allow for a peer that isn't a container.
pub fn with_outside(
    stack: &Stack,
    member: &Member<'_>,
    direction: PolicyDirection,
    peer: &Selector,
) -> Traffic {
    let service = member.service;
    let traffic = match (direction, peer) {
        (Ingress, Selector::Outside) => published_ports(member),
        _ => Traffic::everything(),
    };
    if bypass(stack, member, direction).is_some()
        || (direction == Ingress
            && *peer == Selector::Outside
            && has_dockers_ingress(stack, member))
    {
        return traffic;
    }
    let open = stack
        .networks_of(service)
        .filter(|(_, network)| !network.is_internal);
    let mut keys = Vec::from_iter(open.map(|(key, _)| key));
    if direction == Egress && !has_route(stack, member, peer) {
        return Traffic::default();
    }
    if keys.iter().all(|key| !stack.networks[*key].is_ours()) && has_wide_label(member, direction) {
        keys.extend(&service.networks);
    }
    let filters = keys
        .iter()
        .map(|key| Filter::new(stack, member, key, direction));
    traffic.and(&Filter::with_outside(&Vec::from_iter(filters), peer))
}

/// Whether a service can send to a peer at all. Internal networks only lead to their own addresses.
fn has_route(stack: &Stack, member: &Member<'_>, peer: &Selector) -> bool {
    member.service.network_mode.is_some()
        || stack.networks_of(member.service).any(|(_, network)| {
            let subnets = possible_subnets(network.subnet());
            let is_within = |range| subnets.iter().any(|subnet| covers(*subnet, range));
            !network.is_internal || peer.addresses().is_some_and(is_within)
        })
}

/// Whether one of a service's networks may leave its published ports to Docker, where no policy applies.
fn has_dockers_ingress(stack: &Stack, member: &Member<'_>) -> bool {
    let networks = stack.networks_of(member.service);
    networks
        .filter_map(|(_, network)| network.wanted().ok()?.ingress)
        .any(|ingress| ingress == overlay_core::model::Ingress::Docker)
        && !has_our_ingress(stack, member.service)
}

/// Whether a service has an enforced label without `--network`.
fn has_wide_label(member: &Member<'_>, direction: PolicyDirection) -> bool {
    member.policies.iter().any(|label| {
        label.network.is_none() && label.rule.direction == direction && !label.rule.audit
    })
}

/// A network of another driver through which traffic with the outside passes unfiltered.
fn bypass<'a>(
    stack: &'a Stack,
    member: &Member<'_>,
    direction: PolicyDirection,
) -> Option<&'a String> {
    let mut open = stack
        .networks_of(member.service)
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
pub fn outside_warnings(
    stack: &Stack,
    member: &Member<'_>,
    direction: PolicyDirection,
) -> Vec<String> {
    let (service, mut all) = (member.service, Vec::new());
    if direction == Ingress {
        all.extend(closed_ports(stack, member));
    }
    let filters = Vec::from_iter(
        service
            .networks
            .iter()
            .map(|key| Filter::new(stack, member, key, direction)),
    );
    let mut enforced = filters.iter().flat_map(Filter::enforced).peekable();
    if enforced.peek().is_none() || (direction == Ingress && service.ports.is_empty()) {
        return all;
    }
    all.extend(bypass(stack, member, direction).map(|network| {
        format!(
            "labels with --network don't filter its traffic with the outside through network \
             {network}: omit --network"
        )
    }));
    if direction == Egress {
        let allows = enforced.filter(|policy| policy.rule.action == PolicyAction::Allow);
        for peer in BTreeSet::from_iter(allows.map(|policy| policy.rule.peer())) {
            if matches!(peer, Selector::Outside | Selector::Dns(_))
                && has_route(stack, member, peer)
                && with_outside(stack, member, Egress, peer).is_empty()
            {
                all.push(format!(
                    "a label allows {peer}, but its other policies don't, unless by an address: \
                     each of its networks must allow the outside, so omit --network"
                ));
            }
        }
        for server in &service.dns_servers {
            let peer = Selector::Addresses((*server).into());
            let allowed = with_outside(stack, member, Egress, &peer);
            if has_route(stack, member, &peer)
                && !allowed.contains(PolicyProtocol::Udp.number(), 53)
            {
                all.push(format!(
                    "its policies block its DNS server {server}: if it needs other names than \
                     those of services and dns: policies, allow port 53 there"
                ));
            }
        }
        return all;
    }
    if has_dockers_ingress(stack, member) {
        all.push(format!(
            "its policies don't apply to ports that Docker's ingress serves: remove the option \
             {INGRESS_LABEL}"
        ));
    }
    let published = published_ports(member);
    if enforced.any(|policy| {
        *policy.rule.peer() == Selector::Outside
            && policy.rule.ports.is_some()
            && Traffic::of_rule(&policy.compiled())
                .and(&published)
                .is_empty()
    }) {
        all.push(format!(
            "a label with '--from outside' matches no published port: use the container's port \
             ({published}), not the host's"
        ));
    }
    all
}

/// The container's ports that are published.
fn published_ports(member: &Member<'_>) -> Traffic {
    Traffic::of_ports(
        member
            .service
            .ports
            .iter()
            .map(|port| (port.protocol.number(), port.target)),
    )
}

/// Describes the published ports that no client may use.
fn closed_ports(stack: &Stack, member: &Member<'_>) -> Option<String> {
    let ranges = member
        .policies
        .iter()
        .map(|label| label.rule.peer())
        .filter(|peer| peer.addresses().is_some());
    let closed = ranges
        .chain([&Selector::Outside])
        .fold(published_ports(member), |closed, peer| {
            closed.and(&with_outside(stack, member, Ingress, peer).complement())
        });
    (!closed.is_empty()).then(|| {
        format!(
            "it publishes {closed}, which the policies close to all clients: add a label with \
             '--from outside', or remove the port"
        )
    })
}
