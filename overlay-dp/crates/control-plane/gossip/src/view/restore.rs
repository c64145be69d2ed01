//! What other hosts have announced, across a restart of this one. Their agents may be down, so
//! asking them again is not enough.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_core::model::{Endpoint, HostId, Vni};
use overlay_core::multicast::Group;

use super::ClusterView;
use crate::Event;

/// How long after the start a host with restored endpoints may take to answer.
const FIRST_CONTACT: Duration = Duration::from_secs(2);
/// What each followed host adds to that: connecting with thousands takes a while.
const FIRST_CONTACT_PER_HOST: Duration = Duration::from_millis(10);

/// All that one host has announced.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Announcements {
    /// Its endpoints.
    pub endpoints: Vec<Endpoint>,
    /// The multicast groups with members there, for the networks that have any.
    pub groups: BTreeMap<Vni, BTreeSet<Group>>,
}

impl ClusterView {
    /// What the agent has been told of a host, or is about to be.
    pub fn announcements(&self, host: HostId) -> Announcements {
        let mut all = Announcements::default();
        let logs = self.wanted(host);
        for (vni, log) in logs.filter(|(vni, _)| self.attached.contains(vni)) {
            let endpoints = log.visible().map(|it| Endpoint::clone(it));
            all.endpoints.extend(endpoints);
            if !log.groups().is_empty() {
                all.groups.insert(vni, log.groups().clone());
            }
        }
        all
    }

    /// Restores what a host had before this one's restart, in the networks where it is followed.
    /// What the host has announced since then comes first, and the rest goes when it has settled.
    pub fn restore(&mut self, host: HostId, known: &Announcements) {
        let state = self.state.clone();
        let Some(peer) = self.peers.get_mut(&host).filter(|peer| !peer.forgotten) else {
            return;
        };
        let allowed = |endpoint: &Endpoint| state.check_addresses(host, endpoint).is_ok();
        let mut diffs: BTreeMap<Vni, Vec<_>> = BTreeMap::new();
        for endpoint in &known.endpoints {
            if let Some(log) = peer.logs.get_mut(&endpoint.vni) {
                let diff = log.restore(Arc::new(endpoint.clone()), &mut peer.account, allowed);
                diffs.entry(endpoint.vni).or_default().extend(diff);
            }
        }
        for (vni, groups) in &known.groups {
            if let Some(log) = peer.logs.get_mut(vni) {
                let groups: Vec<Group> = groups.iter().copied().collect();
                log.restore_groups(&groups, &mut peer.account);
                diffs.entry(*vni).or_default();
            }
        }
        peer.awaited = peer.down.is_some() && peer.account.records > 0;
        for (vni, diffs) in diffs {
            self.tell(host, vni, diffs);
        }
    }

    /// Reports the hosts with restored endpoints that have not answered since the start, so that
    /// the agent probes their data path. They may have died while it was not running.
    pub(super) fn report_absent(&mut self, now: Instant) {
        let timeout = FIRST_CONTACT + FIRST_CONTACT_PER_HOST * self.peers.len() as u32;
        for (host, peer) in &mut self.peers {
            if peer.awaited && peer.down.is_some_and(|since| now >= since + timeout) {
                peer.awaited = false;
                self.events.push_back(Event::MemberDown(*host));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use overlay_core::model::{Network, placeholder};

    use super::*;
    use crate::testing::{PEER, World, at, endpoint};

    /// A view that has restored two of the peer's endpoints, the second without its name.
    fn restored() -> (World, Network, [Endpoint; 2]) {
        let mut world = World::new();
        let net = world.network("net");
        let first = world.grant(PEER, net.vni, 2)[0].first;
        world.hear();
        world.attach(&[&net]);
        world.events();
        let [named, mut unnamed, unleased] = [0, 1, 50].map(|n| endpoint(&net, first + n));
        unnamed.name = placeholder::for_endpoint(unnamed.ips[0]);
        let group = Group::new([239, 1, 1, 1].into()).unwrap();
        let mut known = Announcements {
            endpoints: vec![unnamed.clone(), named.clone(), unleased],
            groups: [(net.vni, [group].into())].into(),
        };
        world.view.restore(PEER, &known);
        known.endpoints.pop();
        assert_eq!(world.view.announcements(PEER), known);
        assert_eq!(world.events().len(), 3);
        (world, net, [named, unnamed])
    }

    #[test]
    fn restored_endpoints_count_until_their_host_has_settled() {
        let (mut world, net, [named, unnamed]) = restored();
        assert_eq!(world.view.unheard(net.vni), [PEER]);
        let nothing = (Vec::new(), None);
        world.view.snapshot(PEER, net.vni, at(1, 0), false, nothing);
        assert_eq!(world.events(), []);
        world.snapshot(PEER, net.vni, at(1, 2), &[&named]);
        let (host, endpoint) = (PEER, unnamed.clone());
        assert_eq!(world.events(), [Event::EndpointDown { host, endpoint }]);

        let late = Announcements {
            endpoints: vec![unnamed],
            ..Announcements::default()
        };
        world.view.restore(PEER, &late);
        assert_eq!(world.view.endpoints(net.vni), [(PEER, named)]);
    }

    #[test]
    fn a_reflector_passes_on_nothing_that_was_restored() {
        let (world, net, _) = restored();
        let (_, log) = world.view.wanted(PEER).next().unwrap();
        let crate::wire::Reflected::Log {
            vni,
            endpoints,
            groups,
            ..
        } = log.reflect(PEER)
        else {
            panic!("no log");
        };
        assert_eq!((vni, endpoints, groups), (net.vni, Vec::new(), None));
    }

    #[test]
    fn a_host_that_does_not_answer_after_the_start_is_reported_once() {
        let (mut world, ..) = restored();
        world.view.expire(world.now + FIRST_CONTACT / 2);
        assert_eq!(world.events(), []);
        for expected in [vec![Event::MemberDown(PEER)], vec![]] {
            world.view.expire(world.now + 2 * FIRST_CONTACT);
            assert_eq!(world.events(), expected);
        }
    }
}
