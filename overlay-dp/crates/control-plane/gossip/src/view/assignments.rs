//! Chooses between endpoints to which Docker Swarm has assigned the same address. A node that was lost, or
//! whose agent is down, still announces its old tasks. The agent only hears of the latest endpoint.

use std::collections::BTreeMap;
use std::net::IpAddr;

use overlay_core::model::{Endpoint, HostId, Vni};

use super::ClusterView;
use crate::Event;

/// The endpoints in Swarm's networks by their first address, the latest one last.
#[derive(Default)]
pub(super) struct Assignments(BTreeMap<(Vni, IpAddr), Vec<Claim>>);

type Claim = (HostId, Endpoint);

fn key(endpoint: &Endpoint) -> Option<(Vni, IpAddr)> {
    Some((endpoint.vni, *endpoint.ips.first()?))
}

impl Assignments {
    /// Whether a later endpoint has this one's address.
    pub fn is_superseded(&self, host: HostId, endpoint: &Endpoint) -> bool {
        let latest = key(endpoint).and_then(|key| self.0.get(&key)?.last());
        latest.is_some_and(|(other, latest)| (*other, latest.assigned) != (host, endpoint.assigned))
    }
}

impl ClusterView {
    /// Announces an endpoint of this host.
    pub fn publish(&mut self, endpoint: Endpoint) {
        let before = self.own.named(endpoint.vni, &endpoint.name);
        if let Some(moved) = before.filter(|before| before.ips != endpoint.ips) {
            self.set_claim(self.me, &Endpoint::clone(moved), false);
        }
        self.set_claim(self.me, &endpoint, true);
        self.own.publish(endpoint);
    }

    /// Announces that an endpoint of this host is gone.
    pub fn withdraw(&mut self, vni: Vni, name: &str) {
        if let Some(endpoint) = self.own.named(vni, name) {
            self.set_claim(self.me, &Endpoint::clone(endpoint), false);
        }
        self.own.withdraw(vni, name);
    }

    /// The latest [`Endpoint::assigned`] of an address.
    pub fn latest_assignment(&self, vni: Vni, ip: IpAddr) -> Option<u64> {
        self.assignments.0.get(&(vni, ip))?.last()?.1.assigned
    }

    /// Whether a task's address is also another task's, or a VIP.
    pub fn has_contested_address(&self) -> bool {
        let all = &self.assignments.0;
        let is_taken = |endpoint: &Endpoint| {
            endpoint
                .swarm_vip
                .is_some_and(|vip| all.contains_key(&(endpoint.vni, vip)))
        };
        all.values()
            .any(|claims| claims.len() > 1 || claims.iter().any(|(_, endpoint)| is_taken(endpoint)))
    }

    /// Queues an event about another host's endpoint, or what it means for the latest one at that address.
    pub(super) fn report(&mut self, event: Event) {
        let is_handled = match &event {
            Event::EndpointUp { host, endpoint } | Event::EndpointChanged { host, endpoint } => {
                self.set_claim(*host, endpoint, true)
            }
            Event::EndpointDown { host, endpoint } => self.set_claim(*host, endpoint, false),
            _ => false,
        };
        self.events.extend((!is_handled).then_some(event));
    }

    /// Adds, changes or removes a claim, and queues the events. Returns false if the network isn't Swarm's.
    fn set_claim(&mut self, host: HostId, endpoint: &Endpoint, is_up: bool) -> bool {
        let (me, all) = (self.me, &mut self.assignments.0);
        let is_new = is_up
            && self
                .state
                .network(endpoint.vni)
                .is_some_and(|network| network.has_external_ipam());
        let Some(key) = key(endpoint).filter(|key| is_new || all.contains_key(key)) else {
            return false;
        };
        // An endpoint that is being renamed has two claims of the same rank.
        let rank = |(host, endpoint): &Claim| (endpoint.assigned, *host);
        let reported = |claims: &[Claim]| -> Vec<Claim> {
            let latest = claims
                .iter()
                .filter(|claim| Some(rank(claim)) == claims.last().map(rank));
            latest
                .rev()
                .take(2)
                .filter(|(host, _)| *host != me)
                .cloned()
                .collect()
        };
        let claims = all.entry(key).or_default();
        let before = reported(claims);
        claims.retain(|(other, known)| (*other, &known.name) != (host, &endpoint.name));
        claims.extend(is_up.then(|| (host, endpoint.clone())));
        claims.sort_by_key(rank);
        let after = reported(claims);
        if claims.is_empty() {
            all.remove(&key);
        }
        let is_among = |claims: &[Claim], (host, endpoint): &Claim| {
            claims
                .iter()
                .any(|(other, known)| (other, &known.name) == (host, &endpoint.name))
        };
        for (host, endpoint) in before
            .iter()
            .filter(|claim| !is_among(&after, claim))
            .cloned()
        {
            self.events
                .push_back(Event::EndpointDown { host, endpoint });
        }
        for claim in after.into_iter().filter(|claim| !before.contains(claim)) {
            let (was_up, (host, endpoint)) = (is_among(&before, &claim), claim);
            self.events.push_back(if was_up {
                Event::EndpointChanged { host, endpoint }
            } else {
                Event::EndpointUp { host, endpoint }
            });
        }
        true
    }
}
