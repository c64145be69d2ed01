//! What must hold after every merge, checked without the merge's own code.

use std::collections::BTreeSet;

use overlay_core::cluster_state::{MergeReport, Relation};
use overlay_core::model::{Service, overlap};
use overlay_core::policy::Policy;

use super::history::{Agent, Branch, has_network};
use super::*;

/// Something that users create and delete, in its network.
#[derive(Clone, Debug, PartialEq)]
pub struct Object(Network, Kind);

#[derive(Clone, Debug, PartialEq)]
enum Kind {
    Network,
    DefaultDeny,
    Service(Service),
    Policy(Policy),
}

impl Object {
    /// Whether its removal may admit more traffic.
    pub fn restricts(&self) -> bool {
        matches!(self.1, Kind::DefaultDeny | Kind::Policy(_))
    }
}

pub fn objects(state: &ClusterState) -> Vec<Object> {
    let networks = state.networks().map(|it| (it.vni, Kind::Network));
    let denying = state.networks().filter(|it| state.denies(it.vni));
    let all = networks
        .chain(denying.map(|it| (it.vni, Kind::DefaultDeny)))
        .chain(
            state
                .services()
                .map(|it| (it.vni, Kind::Service(it.clone()))),
        )
        .chain(
            state
                .policies()
                .map(|it| (it.vni, Kind::Policy(it.clone()))),
        );
    all.map(|(vni, kind)| Object(state.network(vni).unwrap().clone(), kind))
        .collect()
}

/// A merge, before the hosts have heard of its result.
pub struct Merge<'a> {
    pub before: &'a Branch,
    pub after: &'a StateMachine,
    pub report: &'a MergeReport,
    /// What earlier merges have seen, with the epoch of the state that had it.
    pub seen: &'a [(u64, Object)],
    /// False if the copies are only believed as those of members.
    pub is_trusted: bool,
}

impl Merge<'_> {
    pub fn check(&self) {
        assert_valid(self.after.state());
        assert_eq!(reloaded(self.after).id(), self.after.id());
        for (host, agent) in &self.before.running {
            assert_eq!(self.after.relation(agent.id), Relation::Ancestor, "{host}");
        }
        self.nothing_is_lost_silently();
        self.nothing_is_made_up_or_revived();
        self.hosts_stay_or_stay_removed();
        for (host, agent) in &self.before.running {
            if self.after.state().host(*host).is_some() {
                self.containers_keep_running(*host, agent);
            }
        }
    }

    /// The hosts that know something that the manager doesn't.
    fn informants(&self) -> impl Iterator<Item = &Agent> {
        let all = self.before.running.values();
        all.filter(|agent| !self.before.includes(agent))
    }

    /// The objects of a host's state that the managers have not deleted since they saw them.
    fn news_of(&self, agent: &Agent) -> Vec<Object> {
        let epoch = agent.id.version.epoch;
        let is_missed = self.before.rig.machine.relation(agent.id) == Relation::Missed;
        let mut all = objects(&agent.state);
        all.retain(|object| {
            let network = Object(object.0.clone(), Kind::Network);
            let is_seen = |it: &Object| is_missed && self.seen.contains(&(epoch, it.clone()));
            match has_network(self.before.rig.state(), &object.0) {
                true => !is_seen(object),
                // A deleted network comes back for its containers, with all that it had.
                false => !is_seen(&network) || has_network(self.after.state(), &object.0),
            }
        });
        all
    }

    fn expected(&self) -> Vec<Object> {
        let mut all = objects(self.before.rig.state());
        all.extend(self.informants().flat_map(|agent| self.news_of(agent)));
        all
    }

    /// Whether a user has removed an object, or a host has lost it in another recovery. Only these may go without a
    /// conflict.
    fn was_removed(&self, object: &Object) -> bool {
        let lost = self.informants().flat_map(|agent| &agent.lost);
        let mut all = self.before.deleted.iter().chain(lost);
        all.any(|removed| removed == object)
    }

    fn is_dropped(&self, what: &str) -> bool {
        let mut lines = self.report.dropped.iter();
        lines.any(|line| line.starts_with(what))
    }

    fn nothing_is_lost_silently(&self) {
        let kept = objects(self.after.state());
        for object in self.expected().iter().filter(|it| !kept.contains(it)) {
            let Object(network, kind) = object;
            let is_own = objects(self.before.rig.state()).contains(object);
            let whole = Object(network.clone(), Kind::Network);
            let is_network_gone = !has_network(self.after.state(), network);
            // The manager only reports the removal of what it had.
            if !is_own && (self.was_removed(object) || is_network_gone && self.was_removed(&whole))
            {
                continue;
            }
            let Network {
                name, vni, subnet, ..
            } = network;
            let is_accounted_for = match kind {
                _ if !has_network(self.after.state(), network) => {
                    self.is_dropped(&format!("network {name} (VNI {vni}, {subnet})"))
                }
                Kind::Service(service) => {
                    let what = format!("service {} on {name}", service.name);
                    self.is_dropped(&what) || self.is_dropped(&format!("the VIP of {what}"))
                }
                Kind::Policy(policy) => {
                    self.enforces(policy)
                        || self.is_dropped(&format!("policy {} on {name}", policy.name))
                }
                Kind::DefaultDeny => {
                    self.was_removed(object)
                        && self.is_dropped(&format!("default deny of network {name}"))
                }
                Kind::Network => false,
            };
            assert!(is_accounted_for, "{object:?} is lost: {:?}", self.report);
        }
    }

    fn nothing_is_made_up_or_revived(&self) {
        let expected = self.expected();
        for Object(network, kind) in objects(self.after.state()) {
            let mut known = expected.iter().filter(|it| it.0 == network);
            let is_known = known.any(|it| match (&it.1, &kind) {
                (Kind::Service(old), Kind::Service(new)) => old.name == new.name,
                (Kind::Policy(old), Kind::Policy(new)) => old.rule == new.rule,
                (old, new) => old == new,
            });
            assert!(is_known, "{kind:?} in {network:?}");
            let seen = |agent: &Agent| {
                let object = Object(network.clone(), Kind::Network);
                self.before.rig.machine.relation(agent.id) == Relation::Missed
                    && self.seen.contains(&(agent.id.version.epoch, object))
            };
            let mut having = self.informants();
            assert!(
                has_network(self.before.rig.state(), &network)
                    || having.any(|it| has_network(&it.state, &network)
                        && (!seen(it) || it.runs_in(&network))),
                "{network:?} is back without containers"
            );
        }
    }

    fn hosts_stay_or_stay_removed(&self) {
        let (before, after) = (self.before, self.after.state());
        let copies = self.informants().filter(|_| self.is_trusted);
        let states = copies.map(|agent| &agent.state).chain([before.rig.state()]);
        for host in states.flat_map(ClusterState::hosts) {
            let is_removed = before.removed.contains(&host.id);
            assert!(is_removed || after.host(host.id).is_some(), "{host:?}");
        }
        let leader = before.running.get(&before.leader);
        let witnesses = self.informants().chain(leader).filter(|_| self.is_trusted);
        for id in witnesses.flat_map(|agent| &agent.removed) {
            // Only a recovery can do without a manager's vote.
            let host = after.host(*id);
            assert!(host.is_none_or(|it| it.manager), "{host:?} was removed");
        }
    }

    fn containers_keep_running(&self, host: HostId, agent: &Agent) {
        let (own, after) = (self.before.rig.state(), self.after.state());
        let is_current = self.before.includes(agent);
        let protection = match is_current {
            true => objects(own),
            false => self.news_of(agent),
        };
        for container @ (network, offset) in &agent.containers {
            let vni = network.vni;
            let is_leased = has_network(own, network) && own.owner(vni, *offset) == Some(host);
            if is_current && !is_leased {
                continue;
            }
            let mut others = self.before.running.iter();
            if !has_network(after, network) {
                let mut winners = after.networks().filter(|it| conflict(it, network));
                let is_used = |it| others.clone().any(|(_, agent)| agent.runs_in(it));
                assert!(winners.any(is_used), "{network:?} lost to an idle one");
                continue;
            }
            let owner = after.owner(vni, *offset);
            if owner != Some(host) {
                let ip = network.address_at(*offset)[0];
                let uses =
                    others.any(|(id, it)| Some(*id) == owner && it.containers.contains(container));
                assert!(uses, "{ip} of {host} went to {owner:?}");
                assert!(self.is_dropped(&format!("address {ip} ")), "{ip}");
            }
            let applies = |object: &&Object| object.0 == *network && !self.was_removed(object);
            for Object(_, kind) in protection.iter().filter(applies) {
                match kind {
                    Kind::DefaultDeny => assert!(after.denies(vni), "{network:?} is open"),
                    Kind::Policy(policy) => assert!(self.enforces(policy), "{policy:?} is off"),
                    Kind::Network | Kind::Service(_) => {}
                }
            }
        }
    }

    fn enforces(&self, policy: &Policy) -> bool {
        let mut all = self.after.state().policies();
        all.any(|it| it.vni == policy.vni && it.rule == policy.rule)
    }
}

fn conflict(one: &Network, other: &Network) -> bool {
    one.name == other.name || one.vni == other.vni || overlap(one.subnet, other.subnet)
}

/// Checks the rules that commands keep.
fn assert_valid(state: &ClusterState) {
    assert!(state.managers().next().is_some());
    let ports = state.services().flat_map(|it| &it.publish);
    let ports = ports.flat_map(|it| it.host_port..it.host_port + it.count.get());
    let mut published = BTreeSet::new();
    ports.for_each(|port| assert!(published.insert(port), "{port}"));
    for network in state.networks() {
        let (vni, name) = (network.vni, &network.name);
        let rivals = state.networks().filter(|it| conflict(it, network));
        assert_eq!(rivals.count(), 1, "{name}");
        let waiting = state.wanted(vni).into_iter().map(|it| it.host);
        let claim = state.claim(vni, mac("06:00:00:00:00:01")).map(|it| it.host);
        for host in waiting.chain(claim).chain(state.participants(vni)) {
            assert!(state.host(host).is_some(), "{host} in {name}");
        }
        for offset in 0..16 {
            let services = state.services().filter(|it| it.vni == vni);
            let vips = services.filter(|it| it.vip == Some(offset)).count();
            assert_eq!(vips > 0, state.vip_at(vni, offset).is_some());
            let uses = vips
                + usize::from(state.owner(vni, offset).is_some())
                + usize::from(state.is_floating(vni, offset));
            let most = usize::from(state.is_usable(vni, offset));
            assert!(uses <= most, "offset {offset} of {name}");
        }
    }
}
