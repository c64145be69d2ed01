//! Networks that Swarm has removed while their tasks are still stopping, as `docker stack rm` does.
//! No I/O.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use overlay_core::model::Vni;

/// How long a task may take beyond its grace period: to drain, to be killed, and to have its address
/// returned.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);

/// The networks that are still in use, each with the time from which that is a fault.
#[derive(Default)]
pub struct Removals(BTreeMap<Vni, Instant>);

impl Removals {
    /// Starts to wait for a network whose tasks have at most this `grace` period.
    pub fn insert(&mut self, vni: Vni, grace: Duration, now: Instant) {
        self.0.insert(vni, now + grace + CLEANUP_TIMEOUT);
    }

    /// Whether the tasks of a network should have stopped by now. `None` if nothing waits for it.
    pub fn is_overdue(&self, vni: Vni, now: Instant) -> Option<bool> {
        self.0.get(&vni).map(|deadline| now >= *deadline)
    }

    /// Stops waiting for all networks but these.
    pub fn retain(&mut self, in_use: &[Vni]) {
        self.0.retain(|vni, _| in_use.contains(vni));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_network_is_overdue_only_after_the_grace_period_of_its_tasks() {
        let (mut removals, now) = (Removals::default(), Instant::now());
        let (vni, grace) = (Vni::new(4096).unwrap(), Duration::from_secs(600));
        assert_eq!(removals.is_overdue(vni, now), None);
        removals.insert(vni, grace, now);
        removals.retain(&[vni]);
        assert_eq!(removals.is_overdue(vni, now + grace), Some(false));
        let later = now + grace + CLEANUP_TIMEOUT;
        assert_eq!(removals.is_overdue(vni, later), Some(true));
        // The next network with this VNI starts over.
        removals.retain(&[]);
        assert_eq!(removals.is_overdue(vni, later), None);
    }
}
