//! Works out who may reach whom, by the enforced policies in a file.

use std::collections::{BTreeMap, BTreeSet};

use overlay_core::model::{covers, is_same_name};
use overlay_core::policy::PolicyDirection::{self, Egress, Ingress};
use overlay_core::policy::labels::peer_text;
use overlay_core::policy::{PolicyAction, Selector};
use overlay_core::rules::Traffic;
use serde::{Serialize, Serializer};

use super::file::Stack;
use super::filter::Filter;
use super::labels::{Member, has_prefix};
use super::outside::{outside_warnings, with_outside};

/// Connections that the policies allow.
#[derive(Clone, Debug, Serialize)]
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

/// All that is allowed. A large stack has millions of pairs, so these are only formed while they are printed.
#[derive(Debug, Default)]
pub struct Connections(Vec<Service>);

#[derive(Debug)]
struct Service {
    key: String,
    /// What it may send and receive on each of its networks.
    networks: BTreeMap<String, [Side; 2]>,
    /// Its connections with peers that aren't in the file.
    foreign: Vec<Reach>,
}

/// What one direction of a service allows for the file's services.
#[derive(Debug)]
struct Side {
    /// For those that its policies name, by their index.
    named: BTreeMap<usize, Traffic>,
    /// Those of them that an allow policy names.
    invited: BTreeSet<usize>,
    others: Traffic,
}

impl Connections {
    /// Evaluates the policies, and warns of those that may not do what was meant.
    pub(super) fn new(
        stack: &Stack,
        members: &[Member<'_>],
        warnings: &mut BTreeSet<String>,
    ) -> Connections {
        let mut services = Vec::new();
        for own in members {
            let (mut networks, mut foreign, mut found) = (BTreeMap::new(), Vec::new(), Vec::new());
            for key in &own.service.networks {
                let side = |direction| {
                    Side::new(
                        &Filter::new(stack, own, key, direction),
                        members,
                        key,
                        stack,
                        &mut found,
                    )
                };
                networks.insert(key.clone(), [Egress, Ingress].map(side));
            }
            for direction in [Ingress, Egress] {
                found.extend(outside_warnings(stack, own, direction));
                foreign.extend(with_foreign_peers(stack, members, own, direction));
            }
            warnings.extend(
                found
                    .into_iter()
                    .map(|text| format!("service {}: {text}", own.key)),
            );
            services.push(Service {
                key: own.key.to_owned(),
                networks,
                foreign,
            });
        }
        let this = Connections(services);
        warnings.extend(this.one_sided_labels());
        this
    }

    /// Lists them.
    pub fn iter(&self) -> impl Iterator<Item = Reach> {
        self.0.iter().enumerate().flat_map(move |(client, own)| {
            let servers = (0..self.0.len())
                .flat_map(|server| own.networks.keys().map(move |network| (server, network)));
            let pairs = servers.filter_map(move |(server, network)| {
                let [sent, received] = self.between(client, server, network)?;
                let traffic = Some(sent.and(received)).filter(|traffic| !traffic.is_empty())?;
                Some(Reach {
                    from: own.key.clone(),
                    to: self.0[server].key.clone(),
                    network: Some(network.clone()),
                    traffic: traffic.to_string(),
                })
            });
            pairs.chain(own.foreign.iter().cloned())
        })
    }

    /// What each of two services allows, if both are on the network.
    fn between(&self, client: usize, server: usize, network: &str) -> Option<[&Traffic; 2]> {
        let ([egress, _], [_, ingress]) = (
            self.0[client].networks.get(network)?,
            self.0[server].networks.get(network)?,
        );
        (client != server).then(|| [egress.towards(server), ingress.towards(client)])
    }

    /// Describes the labels that allow something which the other end denies.
    fn one_sided_labels(&self) -> Vec<String> {
        let mut all = Vec::new();
        for (own, service) in self.0.iter().enumerate() {
            for (network, [egress, ingress]) in &service.networks {
                let pairs = egress
                    .invited
                    .iter()
                    .map(|server| (own, *server))
                    .chain(ingress.invited.iter().map(|client| (*client, own)));
                all.extend(pairs.filter_map(|(client, server)| {
                    let [sent, _] = self
                        .between(client, server, network)
                        .filter(|[sent, received]| sent.and(received).is_empty())?;
                    let (client, server) = (&self.0[client].key, &self.0[server].key);
                    let (closed, label) = if sent.is_empty() {
                        (client, format!("--egress --to service:{server}"))
                    } else {
                        (server, format!("--from service:{client}"))
                    };
                    Some(format!(
                        "{client} can't reach {server} on {network}, because the policies of \
                         {closed} don't allow it: give {closed} a label with '{label}', and check \
                         its deny policies"
                    ))
                }));
            }
        }
        all
    }
}

impl Serialize for Connections {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.iter())
    }
}

impl Side {
    fn new(
        filter: &Filter,
        members: &[Member<'_>],
        network: &str,
        stack: &Stack,
        warnings: &mut Vec<String>,
    ) -> Side {
        let own_stack = Selector::Stack(stack.prefix().to_owned());
        let is_own_stack = |peer: &Selector| includes(peer, &own_stack);
        let (others, mut is_uncertain) = filter.with_container(is_own_stack);
        let mut side = Side {
            named: BTreeMap::new(),
            invited: BTreeSet::new(),
            others,
        };
        let names_some = |peer: &Selector| peer.names_containers() && !is_own_stack(peer);
        for policy in filter.enforced().filter(|one| names_some(one.rule.peer())) {
            for (index, member) in members
                .iter()
                .enumerate()
                .filter(|(_, member)| member.matches(policy.rule.peer()))
            {
                let (traffic, varies) = filter.with_container(|peer| member.matches(peer));
                is_uncertain |= varies;
                side.named.insert(index, traffic);
                side.invited
                    .extend((policy.rule.action == PolicyAction::Allow).then_some(index));
            }
        }
        if is_uncertain {
            let ranges = Vec::from_iter(
                filter
                    .enforced()
                    .filter_map(|policy| Some(policy.rule.peer().addresses()?.to_string())),
            )
            .join(", ");
            warnings.push(
                match stack
                    .networks
                    .get(network)
                    .and_then(|network| network.subnet())
                {
                    Some(subnet) => format!(
                        "its policies for {ranges} apply to some containers in {subnet} on \
                         network {network}, depending on the addresses that they get"
                    ),
                    None => format!(
                        "its policies for {ranges} may also apply to the containers on network \
                         {network}, whose subnet isn't chosen yet: this check assumes one in \
                         10.0.0.0/8, so set ipam.config to be sure"
                    ),
                },
            );
        }
        side
    }

    fn towards(&self, peer: usize) -> &Traffic {
        self.named.get(&peer).unwrap_or(&self.others)
    }
}

/// Whether a policy's peer includes all of another. Services outside the file are only known by their names.
fn includes(named: &Selector, peer: &Selector) -> bool {
    match (named, peer) {
        (Selector::Stack(stack), Selector::Service(service)) => has_prefix(service, stack),
        (Selector::Stack(one), Selector::Stack(other))
        | (Selector::Service(one), Selector::Service(other))
        | (Selector::Container(one), Selector::Container(other)) => is_same_name(one, other),
        _ => false,
    }
}

/// The service's networks that a peer outside the file is on. While it is on none of them, it may still join any.
fn networks_with<'a>(stack: &Stack, own: &'a Member<'_>, peer: &Selector) -> Vec<&'a String> {
    let deployed = stack.swarm_services.iter().flatten();
    let theirs = deployed.filter(|(name, _)| includes(peer, &Selector::Service((*name).clone())));
    let is_shared = |key: &&String| {
        stack.networks.get(*key).is_some_and(|network| {
            let name = network.full_name(stack.prefix(), key);
            theirs.clone().any(|(_, networks)| networks.contains(&name))
        })
    };
    let (shared, others): (Vec<_>, Vec<_>) = own.service.networks.iter().partition(is_shared);
    if shared.is_empty() { others } else { shared }
}

/// A service's connections with the outside, and with the other peers in its labels that the file lacks.
fn with_foreign_peers(
    stack: &Stack,
    members: &[Member<'_>],
    own: &Member<'_>,
    direction: PolicyDirection,
) -> Vec<Reach> {
    let rules = own
        .policies
        .iter()
        .map(|label| &label.rule)
        .filter(|rule| rule.direction == direction && !rule.audit);
    let subnets = stack
        .networks_of(own.service)
        .filter_map(|(_, network)| network.subnet());
    let is_in_file = |peer: &Selector| {
        members.iter().any(|member| member.matches(peer))
            || peer
                .addresses()
                .is_some_and(|range| subnets.clone().any(|subnet| covers(subnet, range)))
    };
    let mut all = Vec::new();
    for peer in BTreeSet::from_iter(
        rules
            .map(|rule| rule.peer())
            .filter(|peer| !is_in_file(peer))
            .chain([&Selector::Outside]),
    ) {
        let found = if peer.names_containers() {
            let on = |key: &String| {
                (
                    Some(key.clone()),
                    Filter::new(stack, own, key, direction)
                        .with_container(|named| includes(named, peer))
                        .0,
                )
            };
            networks_with(stack, own, peer)
                .into_iter()
                .map(on)
                .collect()
        } else {
            vec![(None, with_outside(stack, own, direction, peer))]
        };
        // A denied range is listed as an exception to the line for the outside.
        for (network, traffic) in found
            .into_iter()
            .filter(|(_, traffic)| !traffic.is_empty() || peer.addresses().is_some())
        {
            let (own, peer) = (own.key.to_owned(), peer_text(Some(stack.prefix()), peer));
            let (from, to) = if direction == Egress {
                (own, peer)
            } else {
                (peer, own)
            };
            all.push(Reach {
                from,
                to,
                network,
                traffic: traffic.to_string(),
            });
        }
    }
    all
}
