//! What an agent does with the events it gets, and what its containers do.

use overlay_core::cluster_state::{Command, LeaseRequest};
use overlay_core::model::{Endpoint, Vni};
use overlay_gossip::Event as Told;

use super::{State, World};

impl World {
    /// Passes the view's events on to the agent.
    pub(super) fn told(&mut self, n: usize) {
        let mut state_changed = false;
        while let Some(event) = self.nodes[n].known.poll_event() {
            state_changed |= event == Told::StateChanged;
            self.measure(n, &event);
            let removed = match &event {
                Told::MemberLeft(host) => self.index.get(host).copied(),
                _ => None,
            };
            if let Some(dark) = self.nodes[n].hear(event)
                && self
                    .index
                    .get(&dark)
                    .is_some_and(|of| self.nodes[*of].state == State::Dark)
            {
                self.nodes[n].known.forget(dark);
            }
            if let Some(removed) = removed {
                let id = self.nodes[removed].id;
                self.nodes[n].swim.forget(id);
                self.close(n, removed);
            }
        }
        if state_changed && self.spec.views {
            self.enforce_state(n);
        }
        if self.nodes[n].known.has_new_neighbours() {
            self.meet(n);
        }
        if self.nodes[n].known.has_news_for_reflector() || state_changed {
            self.poll_all(n);
        }
        if self.nodes[n].known.has_news_for_clients() {
            for client in std::mem::take(&mut self.nodes[n].waiting) {
                self.poll_with(n, client);
            }
        }
    }

    /// Detaches the containers whose network is gone. Panics if others lose a policy that no user
    /// has removed.
    fn enforce_state(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        let state = node.known.state().clone();
        let network_of = |vni| state.network(vni).unwrap().id();
        let policies = state
            .policies()
            .map(|it| (it.name.clone(), network_of(it.vni)));
        let before = std::mem::replace(&mut node.policies, policies.collect());
        let (kept, displaced): (Vec<_>, Vec<_>) = node
            .has
            .values()
            .partition(|it| state.network_of(it).is_ok());
        for (name, network) in before {
            let is_needed = kept.iter().any(|it| it.network_id == Some(network));
            let is_on = node.policies.get(&name) == Some(&network);
            assert!(
                is_on || !is_needed || self.revoked.contains(&name),
                "seed {}: policy {name} is off at {n}",
                self.spec.seed
            );
        }
        for endpoint in displaced.into_iter().cloned().collect::<Vec<_>>() {
            self.detach(n, endpoint.vni, &endpoint.name);
        }
    }

    fn measure(&mut self, n: usize, event: &Told) {
        match event {
            Told::EndpointUp { endpoint, .. } => {
                // A host that joined the network later was waiting for something else.
                let since = self.nodes[n].joined.get(&endpoint.vni).copied();
                if let Some(at) = self.measured.published.get(&endpoint.name).copied()
                    && since.is_none_or(|since| since < at)
                {
                    self.measured.convergence.push(self.now - at);
                }
            }
            Told::MemberDown(host) => {
                let Some(of) = self.index.get(host).copied() else {
                    return;
                };
                if self.nodes[of].state == State::Runs && !self.is_cut(n, of) {
                    self.measured.false_downs += 1;
                } else if let Some(at) = self.measured.died.get(&of) {
                    self.measured.detection.push(self.now - at);
                }
            }
            _ => {}
        }
    }

    /// Starts a container on host `n`; `None` if there is no address for it.
    pub fn attach(&mut self, n: usize, vni: Vni, name: &str) -> Option<Endpoint> {
        if self.nodes[n].free_offset(vni).is_none() {
            self.grant(n, vni, 4)?;
        }
        self.nodes[n].free_offset(vni)?;
        let node = &mut self.nodes[n];
        if !node.is_in(vni) {
            node.joined.insert(vni, self.now);
        }
        let (name, endpoint) = node.container(vni, name);
        node.has.insert((vni, name), endpoint.clone());
        node.known.set_interest(node.interest());
        self.publish(n, endpoint.clone());
        Some(endpoint)
    }

    /// Gives each host `each` containers in each of its networks, before anybody hears of it.
    pub fn populate(&mut self, networks_of: &[Vec<Vni>], each: u32) {
        for (n, networks) in networks_of.iter().enumerate() {
            let host = self.nodes[n].id;
            for vni in networks.iter().copied() {
                self.raft_index += 1;
                let want = LeaseRequest::Addresses(each);
                let grant = Command::Grant { host, vni, want };
                self.managers.apply(self.raft_index, &grant).unwrap();
            }
        }
        self.share_state();
        for (n, networks) in networks_of.iter().enumerate() {
            for vni in networks.iter().copied() {
                for c in 0..each {
                    let (name, endpoint) = self.nodes[n].container(vni, &format!("c{n}.{c}"));
                    self.nodes[n].known.own.publish(endpoint.clone());
                    self.nodes[n].has.insert((vni, name), endpoint);
                }
                self.tell_groups(n, vni);
            }
            let node = &mut self.nodes[n];
            node.follows = n < self.spec.followers;
            node.known.set_interest(node.interest());
            node.known.own.settle();
        }
    }

    /// Publishes an endpoint of host `n`.
    pub fn publish(&mut self, n: usize, endpoint: Endpoint) {
        let vni = endpoint.vni;
        self.nodes[n].known.own.publish(endpoint);
        self.tell_groups(n, vni);
        self.told(n);
        self.poll_all(n);
    }

    /// Publishes which groups the containers of host `n` have joined.
    pub(super) fn tell_groups(&mut self, n: usize, vni: Vni) {
        let node = &mut self.nodes[n];
        let groups = node.joined_groups(vni);
        node.known.own.set_groups(vni, &groups);
    }

    /// Ends a container of host `n`.
    pub fn detach(&mut self, n: usize, vni: Vni, name: &str) {
        let node = &mut self.nodes[n];
        if let Some(endpoint) = node.has.remove(&(vni, name.to_owned())) {
            let offset = node.known.state().network(vni);
            let offset = offset.and_then(|network| network.offset_of(endpoint.ips[0]));
            if let (Some(used), Some(offset)) = (node.used.get_mut(&vni), offset) {
                used.remove(&offset);
            }
        }
        node.known.own.withdraw(vni, name);
        let groups = node.joined_groups(vni);
        node.known.own.set_groups(vni, &groups);
        node.known.set_interest(node.interest());
        self.told(n);
        self.poll_all(n);
    }
}
