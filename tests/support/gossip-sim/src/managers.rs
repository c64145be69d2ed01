//! The managers' agreement: one state machine, reachable for hosts that reach a majority.

use std::net::Ipv4Addr;
use std::sync::Arc;

use ipnetwork::IpNetwork;
use overlay_core::cluster_state::{
    ClusterState, Command, LeaseRequest, NetworkSpec, OffsetRange, Refusal, Reply,
};
use overlay_core::model::{Network, Vni};

use super::{COMMIT, Event, State, World, nanos};

impl World {
    /// Lets the managers agree on something; `None` if host `n` doesn't reach a majority, or if
    /// the managers know that they lack part of the history.
    pub fn agree(&mut self, n: usize, command: &Command) -> Option<Result<Reply, Refusal>> {
        if !self.has_quorum(n) || !self.includes(n) || self.has_diverged() {
            return None;
        }
        if let Command::PolicyRemove { name } = command {
            self.revoked.insert(name.clone());
        }
        self.raft_index += 1;
        let outcome = self.managers.apply(self.raft_index, command);
        for manager in 0..self.nodes.len() {
            if self.is_manager(manager) && self.has_quorum(manager) {
                self.at(self.now + nanos(COMMIT), Event::Commit(manager));
            }
        }
        // The reply brings the cluster state along.
        self.update(n);
        Some(outcome)
    }

    pub(super) fn grant(&mut self, n: usize, vni: Vni, count: u32) -> Option<Vec<OffsetRange>> {
        let host = self.nodes[n].id;
        let want = LeaseRequest::Addresses(count);
        match self.agree(n, &Command::Grant { host, vni, want })? {
            Ok(Reply::Granted(ranges)) => Some(ranges),
            _ => None,
        }
    }

    /// Creates a network, on the first host that reaches a majority of the managers.
    pub fn create(&mut self, name: &str) -> Network {
        let spec = NetworkSpec {
            name: name.to_owned(),
            ..NetworkSpec::default()
        };
        let avoid = Vec::new();
        let create = Command::NetworkCreate { spec, avoid };
        let by = (0..self.nodes.len()).find(|n| self.has_quorum(*n)).unwrap();
        match self.agree(by, &create) {
            Some(Ok(Reply::Network(network))) => network,
            other => panic!("{other:?}"),
        }
    }

    /// Like [`World::create`], but nobody hears of it before [`World::share_state`].
    pub fn create_quietly(&mut self, number: usize, prefix: u8) -> Vni {
        self.raft_index += 1;
        // Searching for a free subnet is slow when there are thousands.
        let subnet = Ipv4Addr::from_bits(0x0a00_0000 + ((number as u32) << (32 - prefix)));
        let spec = NetworkSpec {
            name: format!("net{number}"),
            subnets: vec![IpNetwork::new(subnet.into(), prefix).unwrap()],
            ..NetworkSpec::default()
        };
        let avoid = Vec::new();
        let create = Command::NetworkCreate { spec, avoid };
        match self.managers.apply(self.raft_index, &create) {
            Ok(Reply::Network(network)) => network.vni,
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn is_manager(&self, n: usize) -> bool {
        let host = self.managers.state().host(self.nodes[n].id);
        host.is_some_and(|host| host.manager)
    }

    pub(super) fn has_quorum(&self, n: usize) -> bool {
        let managers = self.all_managers();
        let reaches = |of: &&usize| self.nodes[**of].state == State::Runs && !self.is_cut(n, **of);
        let reached = managers.iter().filter(reaches);
        self.nodes[n].state == State::Runs && reached.count() * 2 > managers.len()
    }

    fn all_managers(&self) -> Vec<usize> {
        let state = self.managers.state();
        let mut known = self.managing.borrow_mut();
        if known.0 != state.version() {
            let managers = state.managers();
            let managers = managers.filter_map(|host| self.index.get(&host.id).copied());
            *known = (state.version(), managers.collect());
        }
        known.1.clone()
    }

    /// Whether host `n` leads the managers: the first one that reaches a majority does.
    pub(super) fn leads(&self, n: usize) -> bool {
        let mut managers = self.all_managers().into_iter();
        self.is_manager(n) && managers.find(|of| self.has_quorum(*of)) == Some(n)
    }

    /// Whether any host reaches a majority of the managers.
    pub fn has_majority(&self) -> bool {
        (0..self.nodes.len()).any(|n| self.has_quorum(n))
    }

    pub(super) fn hear_managers(&mut self, n: usize) {
        if self.is_manager(n) && self.has_quorum(n) {
            self.update(n);
        }
    }

    /// Gives host `n` the managers' update for its state.
    pub(super) fn update(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        let news = self.managers.signed_update_for(node.known.state_id());
        node.known.take_state(news, node.local(self.now)).unwrap();
        self.told(n);
    }

    /// Gives a host that has the managers' state their signature, as if they had sent both.
    pub(super) fn sign(&mut self, n: usize) {
        let (view, id) = (&mut self.nodes[n].known, self.managers.id());
        if view.state().version() == id.version {
            view.resume(id.signature, &[]);
        }
    }

    /// Gives all hosts the same copy of the cluster state at once.
    pub fn share_state(&mut self) {
        let state: Arc<ClusterState> = Arc::new(self.managers.state().clone());
        for n in 0..self.nodes.len() {
            let now = self.nodes[n].local(self.now);
            self.nodes[n].known.replace_state(state.clone(), now);
            self.sign(n);
            self.told(n);
        }
    }
}
