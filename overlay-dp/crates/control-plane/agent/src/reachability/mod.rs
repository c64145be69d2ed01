//! Whether and how each peer is reachable. [`PeerTable`] decides that without I/O, and the protocol
//! engines, which stay next to their sockets, are its inputs.
//!
//! ```text
//!   SWIM: agent up, down ────────────┐                ┌─► probes to send
//!   the proof of a private address ──┤                │
//!   the kernel's routes, the uplink ─┼─► PeerTable ───┼─► actions: maps, withdrawal, fallback
//!   probe replies, NAT path changes ─┤                │
//!   the ESP probes' verdict ─────────┘                └─► PeerStatus: status, verify, trace, metrics
//! ```

mod inbound;
mod nat_path;
mod path_mtus;
mod peer;
pub mod probes;
mod route;
mod silence;
mod status;
mod table;
#[cfg(test)]
mod tests;

use std::cell::LazyCell;
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_cluster::{Cluster, Member, MemberState};
use overlay_core::model::{Host, HostId};
use overlay_esp::keys::Reachability as EspVerdict;
use parking_lot::Mutex;
use tokio::sync::Notify;

pub use inbound::Inbound;
pub use nat_path::relay_problem;
pub use path_mtus::PathMtus;
pub use peer::{Cleartext, Peer, Site};
use probes::ProbeSchedule;
pub use route::{Hop, NO_MAC, Route};
pub use status::{PeerStatus, Usage};
pub use table::Action;
use table::{PeerTable, Swim};

use crate::timer::wait_until;

/// Whether and how each peer is reachable. The event loop, the prober and the key negotiation share it.
pub struct Reachability {
    /// Only the cluster's locks may be taken while this one is held.
    table: Mutex<PeerTable>,
    path_mtus: Arc<PathMtus>,
    cluster: Cluster,
    started: Instant,
    /// Signals that a probe may be due earlier.
    wake_prober: Notify,
    /// Signals that the table's deadline has changed.
    wake_loop: Notify,
}

impl Reachability {
    /// Starts with the cluster's hosts. None is probed before it has a route.
    pub(crate) fn new(cluster: &Cluster) -> Arc<Reachability> {
        let this = Reachability {
            table: Mutex::new(PeerTable::new()),
            path_mtus: Arc::default(),
            cluster: cluster.clone(),
            started: Instant::now(),
            wake_prober: Notify::new(),
            wake_loop: Notify::new(),
        };
        for member in cluster.members().into_iter().filter(|it| !it.me) {
            this.set_host(member.host);
        }
        Arc::new(this)
    }

    /// Whether ESP packets pass between this host and another one.
    pub fn esp(&self, host: HostId) -> EspVerdict {
        self.read(|table| table.peer(host).map(|peer| peer.esp))
            .unwrap_or_default()
    }

    /// Whether a host's agent has been down for so long that its tasks drain.
    pub fn is_silent(&self, host: HostId) -> bool {
        self.read(|table| {
            table
                .peer(host)
                .is_some_and(|peer| peer.silence.is_silent())
        })
    }

    /// The status of all other hosts, by id.
    pub(crate) fn statuses(&self) -> Vec<PeerStatus> {
        let others = self.cluster.members().into_iter().filter(|it| !it.me);
        others.map(|member| self.status_of(member)).collect()
    }

    /// The status of one other host.
    pub(crate) fn status(&self, host: HostId) -> Option<PeerStatus> {
        let mut members = self.cluster.members().into_iter();
        Some(self.status_of(members.find(|it| it.host.id == host)?))
    }

    /// For how long a host has answered no probe. `None` if it never has.
    pub(crate) fn silent_for(&self, host: HostId) -> Option<Duration> {
        let last_reply = self.read(|table| table.last_reply(host))?;
        Some(self.started.elapsed().saturating_sub(last_reply))
    }

    /// Reads the table.
    pub(crate) fn read<T>(&self, read: impl FnOnce(&PeerTable) -> T) -> T {
        read(&self.table.lock())
    }

    /// See [`PeerTable::set_host`].
    pub(crate) fn set_host(&self, host: Host) -> Option<IpAddr> {
        let default_addr = match self.cluster.me().is_behind_nat() {
            true => host.id.path_addr(),
            false => self
                .cluster
                .state(|it| it.host(host.id).unwrap_or(&host).vtep),
        };
        let (id, mac) = (host.id, self.cluster.proven_mac(host.id));
        self.update(|table, now| {
            let old = table.set_host(host, default_addr, now);
            table.set_proven_mac(id, mac);
            old
        })
    }

    /// See [`PeerTable::set_esp`].
    pub(crate) fn set_esp(&self, host: HostId, verdict: EspVerdict) {
        self.table.lock().set_esp(host, verdict);
    }

    /// The MTUs of the NAT paths, as of [`Reachability::publish_mtu`].
    pub(crate) fn path_mtus(&self) -> Arc<PathMtus> {
        Arc::clone(&self.path_mtus)
    }

    /// Gives the crypt workers the MTU of a path address. Call this before its next hop changes.
    pub(crate) fn publish_mtu(&self, vtep: IpAddr) {
        if let Some(host) = HostId::of_path_addr(vtep) {
            self.path_mtus
                .set(host, self.read(|table| table.inner_mtu(vtep)));
        }
    }

    /// Gives the table an input, with the current time.
    pub(crate) fn update<T>(&self, input: impl FnOnce(&mut PeerTable, Duration) -> T) -> T {
        let result = self.change(input);
        self.wake_prober.notify_one();
        result
    }

    /// Same as [`Reachability::update`], for an input that may need SWIM's verdicts.
    pub(crate) fn update_with_swim<T>(
        &self,
        input: impl FnOnce(&mut PeerTable, Swim<'_>, Duration) -> T,
    ) -> T {
        let states = LazyCell::new(|| -> HashMap<HostId, MemberState> {
            let members = self.cluster.members().into_iter();
            members.map(|it| (it.host.id, it.state)).collect()
        });
        self.update(|table, now| input(table, &|id| states.get(&id).copied(), now))
    }

    /// Lets the prober take probes and deliver replies, without waking it.
    pub(crate) fn drive_probes<T>(
        &self,
        drive: impl FnOnce(&mut ProbeSchedule, Duration) -> T,
    ) -> T {
        self.change(|table, now| drive(&mut table.probes, now))
    }

    /// Waits until a probe may be due. Cancel safe.
    pub(crate) async fn wait_for_probes(&self) {
        tokio::select! {
            () = self.sleep_until(self.read(|table| table.probes.deadline())) => {}
            () = self.wake_prober.notified() => {}
        }
    }

    /// Waits until [`Reachability::take_actions`] is due. Cancel safe.
    pub(crate) async fn wait_for_actions(&self) {
        loop {
            let deadline = self.read(PeerTable::deadline);
            if deadline.is_some_and(|at| at <= self.started.elapsed()) {
                return;
            }
            tokio::select! {
                () = self.sleep_until(deadline) => {}
                () = self.wake_loop.notified() => {}
            }
        }
    }

    /// See [`PeerTable::poll`].
    pub(crate) fn take_actions(&self) -> Vec<Action> {
        self.update_with_swim(PeerTable::poll)
    }

    fn change<T>(&self, change: impl FnOnce(&mut PeerTable, Duration) -> T) -> T {
        let mut table = self.table.lock();
        let deadline = table.deadline();
        let result = change(&mut table, self.started.elapsed());
        if table.deadline() != deadline {
            self.wake_loop.notify_one();
        }
        result
    }

    async fn sleep_until(&self, deadline: Option<Duration>) {
        wait_until(deadline.map(|at| self.started + at)).await;
    }

    fn status_of(&self, member: Member) -> PeerStatus {
        let nat_path = HostId::of_path_addr(member.host.vtep);
        let nat_path = nat_path.map(|host| nat_path::path_info(&self.cluster, host));
        self.read(|table| PeerStatus::new(table, member, nat_path))
    }
}
