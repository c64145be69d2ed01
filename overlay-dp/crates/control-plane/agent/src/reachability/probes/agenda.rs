//! Which VTEP to poll next. It is sorted, so that a probe costs about the same with thousands of
//! VTEPs as with a few.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::time::Duration;

use super::target::ProbeKind;

/// A probe that can be sent now. The lowest one comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    /// 0 doesn't wait for the rate.
    pub class: u8,
    /// Since when it has been waiting.
    pub since: Duration,
}

/// What one VTEP waits for.
#[derive(Clone, Copy, Debug)]
struct Plan {
    timeout: Option<Duration>,
    ready: Option<Rank>,
}

/// The plans of all VTEPs.
#[derive(Debug, Default)]
pub struct Agenda {
    plans: HashMap<IpAddr, Plan>,
    timeouts: BTreeSet<(Duration, IpAddr)>,
    ready: BTreeMap<(Rank, IpAddr), ProbeKind>,
}

impl Agenda {
    /// Something about the VTEP has changed, so it must be polled.
    pub fn changed(&mut self, vtep: IpAddr) {
        self.set(vtep, Some(Duration::ZERO), None);
    }

    /// Sets when to poll a VTEP again, and what can be sent to it until then.
    pub fn set(
        &mut self,
        vtep: IpAddr,
        timeout: Option<Duration>,
        ready: Option<(Rank, ProbeKind)>,
    ) {
        self.forget(vtep);
        self.timeouts.extend(timeout.map(|at| (at, vtep)));
        self.ready
            .extend(ready.map(|(rank, kind)| ((rank, vtep), kind)));
        let ready = ready.map(|(rank, _)| rank);
        self.plans.insert(vtep, Plan { timeout, ready });
    }

    /// Removes a VTEP.
    pub fn forget(&mut self, vtep: IpAddr) {
        let Some(plan) = self.plans.remove(&vtep) else {
            return;
        };
        if let Some(at) = plan.timeout {
            self.timeouts.remove(&(at, vtep));
        }
        if let Some(rank) = plan.ready {
            self.ready.remove(&(rank, vtep));
        }
    }

    /// A VTEP that must be polled by now.
    pub fn due(&self, now: Duration) -> Option<IpAddr> {
        let (at, vtep) = self.timeouts.first()?;
        (*at <= now).then_some(*vtep)
    }

    /// When the next VTEP must be polled.
    pub fn next_timeout(&self) -> Option<Duration> {
        self.timeouts.first().map(|(at, _)| *at)
    }

    /// The most urgent probe.
    pub fn first(&self) -> Option<(Rank, IpAddr, ProbeKind)> {
        let ((rank, vtep), kind) = self.ready.first_key_value()?;
        Some((*rank, *vtep, *kind))
    }
}
