//! Follows the kernel's routes and neighbours for each VTEP.
//!
//! A change on the host doesn't cause a lookup at once. It marks the VTEPs that it may affect.
//! These are looked up together a little later, once each, however many changes there were, and in
//! batches, so that the agent can do other things in between.

mod lookup;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::IpAddr;
use std::ops::RangeBounds;
use std::time::{Duration, Instant};

use overlay_core::backoff::Backoff;
use overlay_host::{HostEvent, Netlink, Uplink};

use lookup::RouteLookup;

use crate::reachability::{Hop, NO_MAC, Route};
use crate::timer::wait_until;

/// How long to collect changes before a lookup.
const GATHER: Duration = Duration::from_millis(50);
/// After a lookup, the pause before the next one is this many times as long as it took.
const REST: u32 = 3;
/// Maximum number of VTEPs to look up without a break.
const PART: usize = 64;
/// The delays before a VTEP without a usable neighbour is looked up again.
const RETRY: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(1));

/// How all VTEPs are reached.
#[derive(Default)]
pub struct NextHops {
    ways: BTreeMap<IpAddr, VtepRoute>,
    /// For how many VTEPs each interface is in [`VtepRoute::interfaces`].
    users: BTreeMap<u32, usize>,
    /// VTEPs to look up.
    marked: HashSet<IpAddr>,
    due: Option<Instant>,
    /// VTEPs that the current lookup has yet to get to.
    coming: Vec<IpAddr>,
    /// How long the current lookup has taken so far.
    spent: Duration,
    /// No lookup begins before this time.
    rest: Option<Instant>,
}

/// How one VTEP is reached.
#[derive(Default)]
struct VtepRoute {
    /// All possible next hops, which are gateways or the VTEP itself, with their interfaces.
    via: Vec<(IpAddr, u32)>,
    /// The interfaces over which its tunnels may run. They stay while there is no route.
    interfaces: Vec<u32>,
    /// The next hop in use.
    chosen: Option<Hop>,
    /// Why there is no route, if so.
    problem: Option<String>,
    /// The delays between lookups, while there is no usable neighbour.
    retry: Option<Backoff>,
}

impl NextHops {
    /// Looks up VTEPs now, as reached from the uplink. If a neighbour isn't known, the kernel is made to
    /// resolve it.
    pub async fn resolve(
        &mut self,
        host: &Netlink,
        vteps: Vec<IpAddr>,
        uplink: &Uplink,
    ) -> Vec<(IpAddr, Route)> {
        let begin = Instant::now();
        let mut look = RouteLookup::new(host);
        let mut routes = Vec::with_capacity(vteps.len());
        let mut again: Option<Duration> = None;
        for vtep in vteps {
            let way = self.ways.entry(vtep).or_default();
            self.marked.remove(&vtep);
            match look.way(vtep, uplink, way.chosen).await {
                Ok(found) => {
                    if way.interfaces != found.interfaces {
                        count_users(&mut self.users, &way.interfaces, &found.interfaces);
                        way.interfaces = found.interfaces;
                        again = Some(GATHER);
                    }
                    way.via = found.via;
                    way.chosen = Some(found.hop);
                    way.problem = None;
                }
                Err(error) => {
                    // Log this once, not at each retry.
                    let problem = error.to_string();
                    if way.problem.replace(problem).is_none() {
                        tracing::warn!(%vtep, %error, "no route to the VTEP");
                    }
                    way.via.clear();
                    way.chosen = None;
                }
            }
            // Without a route there is nothing to retry. Wait for the next change instead.
            way.retry = match way.chosen {
                Some(hop) if !look.is_settled(hop) => Some(way.retry.unwrap_or(RETRY)),
                _ => None,
            };
            if let Some(pause) = way.retry.as_mut().map(Backoff::next_delay) {
                self.marked.insert(vtep);
                again = Some(again.map_or(pause, |other| other.min(pause)));
            }
            let (hop, is_resolved) = (way.chosen, way.retry.is_none());
            routes.push((vtep, Route { hop, is_resolved }));
        }
        let now = Instant::now();
        self.spent += now - begin;
        if self.coming.is_empty() {
            self.rest = Some(now + std::mem::take(&mut self.spent) * REST);
        }
        if let Some(pause) = again {
            self.look_in(pause);
        }
        routes
    }

    /// The interfaces over which a VTEP's tunnels may run.
    pub fn interfaces_of(&self, vtep: IpAddr) -> &[u32] {
        self.ways.get(&vtep).map_or(&[], |way| &way.interfaces)
    }

    /// The same for all VTEPs. [`NextHops::wait`] returns soon after this has changed.
    pub fn interfaces(&self) -> BTreeSet<u32> {
        self.users.keys().copied().collect()
    }

    /// The VTEPs without a route, with the reasons.
    pub fn problems(&self) -> impl Iterator<Item = (IpAddr, &str)> {
        let ways = self.ways.iter();
        ways.filter_map(|(vtep, way)| Some((*vtep, way.problem.as_deref()?)))
    }

    /// Forgets a VTEP.
    pub fn forget(&mut self, vtep: IpAddr) {
        if let Some(way) = self.ways.remove(&vtep) {
            count_users(&mut self.users, &way.interfaces, &[]);
            self.look_soon();
        }
        self.marked.remove(&vtep);
        self.coming.retain(|coming| *coming != vtep);
    }

    /// Marks the VTEPs that a change on the host may affect.
    pub fn on_host(&mut self, event: &HostEvent) {
        match event {
            HostEvent::Neighbour { ip, ifindex, mac } => {
                let through = (*ip, *ifindex);
                let mac = mac.map(|mac| mac.0);
                let about = |way: &VtepRoute| {
                    let same = way.chosen.is_some_and(|hop| {
                        (hop.gateway, hop.ifindex) == through && hop.dst_mac == mac
                    });
                    way.via.contains(&through) && !(same && mac.is_some())
                };
                self.mark(about);
            }
            HostEvent::LinkChanged { ifindex, .. } | HostEvent::LinkGone { ifindex, .. } => {
                self.mark(|way| way.via.is_empty() || way.via.iter().any(|via| via.1 == *ifindex));
            }
            // A VTEP can only be affected if its address is in the route's destination.
            HostEvent::Route(to) => self.mark_in(to.network()..=to.broadcast(), |_| true),
            HostEvent::Address { .. } | HostEvent::Overrun => self.mark_all(),
            HostEvent::Configured { .. } | HostEvent::Shaper => {}
        }
    }

    /// Marks all VTEPs.
    pub fn mark_all(&mut self) {
        self.mark(|_| true);
    }

    fn mark(&mut self, about: impl Fn(&VtepRoute) -> bool) {
        self.mark_in(.., about);
    }

    fn mark_in(&mut self, vteps: impl RangeBounds<IpAddr>, about: impl Fn(&VtepRoute) -> bool) {
        let ways = self.ways.range_mut(vteps);
        let mut any = false;
        for (vtep, way) in ways.filter(|(_, way)| about(way)) {
            self.marked.insert(*vtep);
            // Something has changed, so the pauses start over.
            way.retry = None;
            any = true;
        }
        if any {
            self.look_in(GATHER);
        }
    }

    /// Makes [`NextHops::wait`] return soon, even if nothing is marked.
    pub fn look_soon(&mut self) {
        self.look_in(GATHER);
    }

    /// Makes [`NextHops::wait`] return after a pause.
    pub fn look_in(&mut self, pause: Duration) {
        let at = Instant::now() + pause;
        let at = self.rest.map_or(at, |rest| at.max(rest));
        self.due = Some(self.due.map_or(at, |due| due.min(at)));
    }

    /// Waits until it is time to look up marked VTEPs.
    pub async fn wait(&self) {
        if self.coming.is_empty() {
            wait_until(self.due).await;
        }
    }

    /// The next batch of marked VTEPs, for [`NextHops::resolve`].
    pub fn take_marked(&mut self) -> Vec<IpAddr> {
        if self.coming.is_empty() {
            self.due = None;
            self.coming = self.marked.drain().collect();
        }
        let others = self.coming.len().saturating_sub(PART);
        self.coming.split_off(others)
    }

    /// Makes the kernel confirm every next hop, so that none expires while only the BPF programs
    /// use it.
    pub async fn keep_fresh(&self, host: &Netlink) {
        let mut gateways: Vec<_> = self
            .ways
            .values()
            .filter(|way| way.chosen.is_some_and(|hop| hop.src_mac != NO_MAC))
            .flat_map(|way| &way.via)
            .collect();
        gateways.sort_unstable();
        gateways.dedup();
        for (ip, ifindex) in gateways {
            if let Err(error) = host.keep_fresh(*ip, *ifindex).await {
                tracing::debug!(%ip, %error, "can't have the neighbour confirmed");
            }
        }
    }
}

/// Moves one VTEP from some interfaces to others.
fn count_users(users: &mut BTreeMap<u32, usize>, before: &[u32], now: &[u32]) {
    for ifindex in now {
        *users.entry(*ifindex).or_default() += 1;
    }
    for ifindex in before {
        users.entry(*ifindex).and_modify(|count| *count -= 1);
    }
    users.retain(|_, count| *count > 0);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn of(vteps: &[&str]) -> NextHops {
        let mut hops = NextHops::default();
        for vtep in vteps {
            hops.ways.insert(ip(vtep), VtepRoute::default());
        }
        hops
    }

    #[test]
    fn a_route_is_about_the_vteps_within_it() {
        let all = ["10.1.0.1", "10.1.255.255", "10.2.0.1", "fd00::1", "fd01::1"];
        for (route, marked) in [
            ("10.1.0.0/16", &all[..2]),
            ("10.2.0.1/32", &all[2..3]),
            ("0.0.0.0/0", &all[..3]),
            ("fd00::/16", &all[3..4]),
            ("::/0", &all[3..]),
            ("192.0.2.0/24", &[]),
        ] {
            let mut hops = of(&all);
            hops.on_host(&HostEvent::Route(route.parse().unwrap()));
            let marked: HashSet<IpAddr> = marked.iter().map(|vtep| ip(vtep)).collect();
            assert_eq!(hops.marked, marked, "{route}");
            assert_eq!(hops.due.is_some(), !marked.is_empty(), "{route}");
        }
    }

    #[tokio::test]
    async fn many_are_looked_at_part_by_part_each_once() {
        let names: Vec<String> = (0..200).map(|n| format!("10.0.0.{n}")).collect();
        let mut hops = of(&names.iter().map(String::as_str).collect::<Vec<_>>());
        hops.mark_all();
        let mut seen = HashSet::new();
        let mut parts = 0;
        while parts == 0 || !hops.coming.is_empty() {
            hops.wait().await;
            for vtep in hops.take_marked() {
                assert!(seen.insert(vtep));
                // Marked again, it must wait until all others had their turn.
                hops.marked.insert(vtep);
            }
            parts += 1;
            if parts == 1 {
                let other = hops.coming[0];
                hops.forget(other);
                seen.insert(other);
            }
        }
        assert_eq!((seen.len(), parts), (200, 200usize.div_ceil(PART)));
    }
}
