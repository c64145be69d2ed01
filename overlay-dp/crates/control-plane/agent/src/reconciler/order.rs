//! Orders the cluster's events and the reconciler's deltas: events come first. No I/O.
//!
//! Events wait in a queue, while the reconciler reads the latest cluster state, which may be ahead
//! of them. Both describe networks: events add and remove them, and deltas set their policies,
//! services and routers. A delta that overtook its event would, for example, lift the policies of a
//! removed network whose containers are still attached.
//!
//! Hosts and remote endpoints need no such barrier, because the desired state reads them only from
//! the tables, which the events fill.

use std::collections::{BTreeMap, BTreeSet};

use overlay_cluster::Event;
use overlay_core::cluster_state::ClusterState;
use overlay_core::model::{Network, Vni};

use crate::desired::Trigger;

/// Holds a cluster state back until the components have had the events for its networks.
#[derive(Default)]
pub struct EventBarrier {
    /// The networks according to the events so far.
    delivered: BTreeMap<Vni, Network>,
    /// The networks that may differ between `delivered` and the cluster state.
    unchecked: BTreeSet<Vni>,
    /// Whether a network's event has arrived without the [`Event::StateChanged`] that ends its batch.
    is_mid_batch: bool,
}

impl EventBarrier {
    /// Records an event that the components have handled.
    pub fn on_event(&mut self, event: &Event) {
        match event {
            Event::NetworkAdded(network) => {
                self.delivered.insert(network.vni, network.clone());
            }
            Event::NetworkRemoved(network) => {
                self.delivered.remove(&network.vni);
            }
            Event::StateChanged => self.is_mid_batch = false,
            _ => {}
        }
        if let Event::NetworkAdded(network) | Event::NetworkRemoved(network) = event {
            self.unchecked.insert(network.vni);
            self.is_mid_batch = true;
        }
    }

    /// Returns true if deltas may be derived from `state`. `triggers` cover its changes since the
    /// last call.
    ///
    /// After false, at least one more event is certain to arrive: the cluster queues events under
    /// the same lock under which it changes its state.
    pub fn admits_state(&mut self, state: &ClusterState, triggers: &BTreeSet<Trigger>) -> bool {
        for trigger in triggers {
            match trigger {
                Trigger::Network(vni) => self.unchecked.extend([vni]),
                Trigger::All => {
                    self.unchecked.extend(self.delivered.keys());
                    self.unchecked.extend(state.networks().map(|it| it.vni));
                }
                _ => {}
            }
        }
        let differs = |vni: &Vni| self.delivered.get(vni) != state.network(*vni);
        self.unchecked.retain(differs);
        self.unchecked.is_empty() && !self.is_mid_batch
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::{Duration, Instant};

    use overlay_core::cluster_state::{Command, StateUpdate, Version};
    use overlay_core::model::HostId;
    use overlay_gossip::ClusterView;
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;
    use crate::desired::tests::World;

    /// The managers' state machine, a host's view of it, and a reader that lags behind the view.
    struct Sim {
        world: World,
        view: ClusterView,
        barrier: EventBarrier,
        version: Version,
    }

    impl Sim {
        fn new() -> Sim {
            let mut world = World::new();
            world.network("a", false);
            let state = Arc::new(world.state().clone());
            Sim {
                world,
                view: ClusterView::new(HostId(1), state, 1, Duration::ZERO, Instant::now()),
                barrier: EventBarrier::default(),
                version: Version::default(),
            }
        }

        fn remove(&mut self, name: &str) {
            let name = name.to_owned();
            self.world.agree(Command::NetworkRemove { name });
        }

        fn update_view(&mut self, as_snapshot: bool) {
            let update = match as_snapshot {
                true => StateUpdate::Snapshot(self.world.state().clone()),
                false => self.world.changes_since(self.view.state().version()),
            };
            self.view.take_state(update, Instant::now()).unwrap();
        }

        fn deliver(&mut self) -> Option<Event> {
            let event = self.view.poll_event();
            event.inspect(|event| self.barrier.on_event(event))
        }

        /// Does what the event loop does. Returns the events that had to come before the deltas.
        fn reconcile(&mut self) -> Vec<Event> {
            let update = self.view.changes_since(self.version);
            let triggers = Trigger::of_update(&update).into_iter().collect();
            self.version = self.view.state().version();
            let mut events = Vec::new();
            while !self.barrier.admits_state(self.view.state(), &triggers) {
                events.push(self.deliver().expect("the event loop would hang"));
            }
            events
        }
    }

    #[test]
    fn a_network_is_removed_before_its_policies_are_lifted() {
        let mut sim = Sim::new();
        sim.reconcile();
        sim.world.allow_from("policy", "a", "client");
        sim.update_view(false);
        assert_eq!(sim.reconcile(), [], "a policy alone waits for no event");
        while sim.deliver().is_some() {}

        let network = sim.world.state().network_named("a").unwrap().clone();
        sim.remove("a");
        sim.update_view(false);
        assert_eq!(sim.view.state().policies().count(), 0);
        let first = [Event::NetworkRemoved(network), Event::StateChanged];
        assert_eq!(sim.reconcile(), first);
    }

    #[test]
    fn deltas_never_overtake_events_and_never_wait_in_vain() {
        let (mut sim, mut rng) = (Sim::new(), StdRng::seed_from_u64(1));
        let mut waits = 0;
        for _ in 0..3000 {
            let name = ["a", "b", "c"][rng.random_range(0..3)];
            match rng.random_range(0..8) {
                0 => drop(sim.world.network(name, rng.random())),
                1 => sim.remove(name),
                2 => sim.world.advance_encryption(name),
                3 | 4 => sim.update_view(rng.random()),
                5 | 6 => drop(sim.deliver()),
                _ => {
                    waits += sim.reconcile().len();
                    let delivered = sim.barrier.delivered.values();
                    assert!(delivered.eq(sim.view.state().networks()));
                }
            }
        }
        assert!(waits > 100, "only {waits} events were overtaken");
    }
}
