//! Snapshots, backups and recoveries. The managers learn the hosts' states from the real sessions,
//! and merge what the real views witness.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use overlay_core::cluster_state::{
    ClusterState, Relation, Secrets, StateCopy, StateId, StateMachine, Survey, Takeover, Trust,
};
use overlay_core::model::HostId;
use overlay_gossip::ClusterView;

use super::{RETENTION, World, host};

/// What the managers know of hosts whose state they don't include.
#[derive(Default)]
pub(super) struct Claims {
    open: BTreeMap<usize, StateId>,
    /// The hosts that have joined with a certificate of the former CA.
    vouched: BTreeSet<usize>,
}

/// A host's disk.
pub struct Snapshot {
    state: Arc<ClusterState>,
    id: StateId,
    removed: Vec<HostId>,
    /// The state machine and the log's last index, if no other manager has them.
    store: Option<(StateMachine, u64)>,
}

impl World {
    /// Copies the disk of host `n`.
    pub fn snapshot(&self, n: usize) -> Snapshot {
        let view = &self.nodes[n].known;
        let is_sole = self.is_manager(n) && self.managers.state().managers().count() == 1;
        Snapshot {
            state: view.state().clone(),
            id: view.state_id(),
            removed: view.removed().collect(),
            store: is_sole.then(|| (self.managers.clone(), self.raft_index)),
        }
    }

    /// Boots host `n` from a snapshot. Its containers are gone.
    pub fn put_back(&mut self, n: usize, snapshot: Snapshot) {
        self.kill(n, true);
        let node = &mut self.nodes[n];
        let now = node.local(self.now);
        node.known = ClusterView::new(node.id, snapshot.state, node.life, RETENTION, now);
        node.known.resume(snapshot.id.signature, &snapshot.removed);
        if let Some((machine, index)) = snapshot.store {
            self.claims = Claims::default();
            self.replace_managers(machine, index);
        }
        self.restart(n);
    }

    /// Restores a backup on a new machine in place of host `n`, which must not run.
    pub fn restore(&mut self, n: usize, backup: &StateMachine) {
        let survey = self.survey(n, |_| Trust::Signature);
        let (machine, _) = backup.recovered(Takeover::by(host(n, true)), &survey);
        let disk = Snapshot {
            state: Arc::new(machine.state().clone()),
            id: machine.id(),
            removed: Vec::new(),
            store: Some((machine, 0)),
        };
        self.put_back(n, disk);
    }

    /// Recovers the cluster on manager `n`, whose Raft store has `store`.
    pub fn recover(&mut self, n: usize, store: &StateMachine) {
        self.take_over(n, store, |_| Trust::Signature);
    }

    /// Recovers the cluster on worker `n`. The others are cut off until they [`World::rejoin`].
    pub fn recover_with_new_ca(&mut self, n: usize) {
        let secrets = Secrets {
            ca_key: b"new".to_vec(),
            ..Secrets::default()
        };
        let copy = ClusterState::clone(self.nodes[n].known.state());
        let machine = StateMachine::from_copy(copy, secrets, self.managers.ula_prefix());
        self.take_over(n, &machine, Trust::Member);
        self.partition(|other| u8::from(other != n));
    }

    /// Brings host `n` over to the new CA.
    pub fn rejoin(&mut self, n: usize) {
        self.groups[n] = 0;
        self.claims.vouched.insert(n);
        self.note_claim(n, self.nodes[n].known.state_id());
        let leader = (0..self.nodes.len()).find(|of| self.leads(*of)).unwrap();
        self.merge_missed(leader);
        self.update(n);
    }

    /// Whether a host has shown the managers that they lack part of the history.
    pub fn has_diverged(&self) -> bool {
        let mut claims = self.claims.open.values();
        claims.any(|id| self.managers.relation(*id) == Relation::Diverged)
    }

    /// Whether the managers' state includes that of host `n`.
    pub fn includes(&self, n: usize) -> bool {
        self.managers.relation(self.nodes[n].known.state_id()) == Relation::Ancestor
    }

    pub(super) fn note_claim(&mut self, n: usize, id: StateId) {
        match self.managers.relation(id) {
            Relation::Ancestor => self.claims.open.remove(&n),
            Relation::Missed | Relation::Diverged => self.claims.open.insert(n, id),
        };
    }

    /// If host `n` leads the managers, takes in the copies that a recovery has missed.
    pub(super) fn merge_missed(&mut self, n: usize) {
        let (managers, open) = (&self.managers, &mut self.claims.open);
        open.retain(|_, id| managers.relation(*id) != Relation::Ancestor);
        if open.is_empty() || !self.leads(n) {
            return;
        }
        let survey = self.survey(n, |id| {
            match self.claims.vouched.contains(&self.index[&id]) {
                true => Trust::Member(id),
                false => Trust::Signature,
            }
        });
        if let Some((command, _)) = self.managers.merge_command(&survey)
            && let Some(outcome) = self.agree(n, &command)
        {
            outcome.unwrap();
            self.measured.merges += 1;
        }
    }

    fn take_over(&mut self, n: usize, store: &StateMachine, trust: fn(HostId) -> Trust) {
        let survey = self.survey(n, trust);
        let (machine, _) = store.recovered(Takeover::by(host(n, true)), &survey);
        self.replace_managers(machine, 0);
        self.update(n);
    }

    fn replace_managers(&mut self, machine: StateMachine, index: u64) {
        (self.managers, self.raft_index) = (machine, index);
        self.managing.take();
    }

    /// What the hosts that `n` reaches answer.
    fn survey(&self, n: usize, trust: impl Fn(HostId) -> Trust) -> Survey {
        let mut survey = Survey::default();
        for other in (0..self.nodes.len()).filter(|it| self.runs(*it) && !self.is_cut(n, *it)) {
            let view = &self.nodes[other].known;
            survey.witnesses.insert(view.me(), view.witness());
            survey.copies.push(StateCopy {
                state: ClusterState::clone(view.state()),
                id: view.state_id(),
                trust: trust(view.me()),
            });
        }
        survey
    }
}
