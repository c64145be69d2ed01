//! Which members are alive, by SWIM, and what follows from updates of the cluster state. The
//! connections that this relies on are served by `gossip`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_core::cluster_state::SignedUpdate;
use overlay_core::format::Format;
use overlay_core::model::{Host, HostId};
use overlay_gossip::Swim;
use overlay_gossip::swim::{Id, Output};
use parking_lot::Mutex;
use quinn::Connection;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::sync::{Notify, watch};
use tokio::time::sleep_until;

use crate::api::{Incarnations, Member, MemberState};
use crate::refusals::Refusals;
use crate::state::replica::Replica;
use crate::transport::paths::PathLayer;
use links::Links;
use outdated::OutdatedHosts;
use releases::Releases;

pub mod links;
mod outdated;
pub mod releases;
pub mod subscription;

/// How long a restarted host has to publish its endpoints again.
const SETTLE_TIME: Duration = Duration::from_secs(5);
/// The longest time between two checks for endpoints that have expired.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(250);

/// The failure detector, and the members' releases. `swim` is locked before any other lock.
pub struct Members {
    me: HostId,
    refusals: Arc<Refusals>,
    replica: Arc<Replica>,
    paths: Arc<PathLayer>,
    links: Arc<Links>,
    swim: Mutex<Swim>,
    /// Signals that SWIM's next deadline may have changed.
    timer: Notify,
    /// The release that each host runs.
    pub releases: Releases,
    outdated: OutdatedHosts,
    /// Identifies this start of the host, and the previous one.
    pub incarnations: Incarnations,
    /// Signals that another host has sent something.
    pub received: watch::Sender<()>,
    /// Signals that a manager has stopped responding.
    pub manager_lost: Notify,
}

impl Members {
    /// Starts SWIM in the current incarnation, with no host known to be alive.
    pub fn new(
        me: HostId,
        incarnations: Incarnations,
        refusals: &Arc<Refusals>,
        replica: &Arc<Replica>,
        paths: &Arc<PathLayer>,
        links: &Arc<Links>,
    ) -> Arc<Members> {
        Arc::new(Members {
            me,
            refusals: refusals.clone(),
            replica: replica.clone(),
            paths: paths.clone(),
            links: links.clone(),
            swim: Mutex::new(Swim::new(
                Id::new(me, incarnations.current),
                StdRng::from_rng(&mut rand::rng()),
            )),
            timer: Notify::new(),
            releases: Releases::default(),
            outdated: OutdatedHosts::default(),
            incarnations,
            received: watch::Sender::new(()),
            manager_lost: Notify::new(),
        })
    }

    /// SWIM's view of the other hosts, as far as it has met them, and the reflector's of the rest.
    fn states(&self) -> BTreeMap<HostId, MemberState> {
        let swim = self.swim.lock();
        let view = self.replica.read_view();
        let reported = view.reported_down().map(|host| (host, MemberState::Down));
        let mut all: BTreeMap<HostId, MemberState> = reported.collect();
        all.extend(swim.states());
        all
    }

    /// The other hosts that are considered alive.
    pub fn live(&self) -> BTreeSet<HostId> {
        let states = self.states();
        let alive = states
            .iter()
            .filter(|(_, state)| **state != MemberState::Down);
        let mut live: BTreeSet<HostId> = alive.map(|(host, _)| *host).collect();
        // A host that SWIM hasn't met yet may already be connected.
        let connected = self.links.connected_hosts().into_iter();
        live.extend(connected.filter(|host| !states.contains_key(host)));
        live
    }

    /// Whether a host is alive, or turns out to be before `deadline`. One that has just joined or started
    /// is not connected yet.
    pub async fn is_live_by(&self, host: HostId, deadline: tokio::time::Instant) -> bool {
        const POLL_INTERVAL: Duration = Duration::from_millis(50);
        let wait = async {
            while !self.live().contains(&host) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout_at(deadline, wait).await.is_ok()
    }

    /// All hosts, with the addresses that they advertise.
    pub fn list(&self) -> Vec<Member> {
        let me = self.me;
        let (state, neighbours) = {
            let view = self.replica.read_view();
            (view.state().clone(), view.neighbours())
        };
        let states = self.states();
        let outdated = self.outdated.running(Instant::now());
        let member = |host: Host| {
            let neighbour = neighbours.contains(&host.id);
            let outdated = outdated.get(&host.id).copied();
            // This host doesn't ask hosts that it doesn't depend on whether they are alive.
            let default_state = match neighbour || outdated.is_some() {
                true => MemberState::Down,
                false => MemberState::Alive,
            };
            let rtt = self.links.get(host.id).map(|link| link.rtt());
            let version = match host.id == me {
                true => Some(env!("CARGO_PKG_VERSION").to_owned()),
                false if outdated.is_some() => {
                    Some(format!("<{}", Format::OLDEST_SPOKEN.release()))
                }
                false => self.releases.of(host.id),
            };
            Member {
                me: host.id == me,
                format: outdated.or(self.releases.format_of(host.id)),
                state: states.get(&host.id).copied().unwrap_or(default_state),
                neighbour,
                advertised: host.vtep,
                host,
                rtt,
                version,
            }
        };
        state.hosts().cloned().map(member).collect()
    }

    /// This host's identity in SWIM.
    pub fn swim_id(&self) -> Id {
        self.swim.lock().me()
    }

    /// Calls SWIM, and carries out what it asks for.
    pub fn swim<R>(&self, act: impl FnOnce(&mut Swim, Instant) -> R) -> R {
        let now = Instant::now();
        let mut packets = Vec::new();
        let result = {
            let mut swim = self.swim.lock();
            let deadline = swim.deadline();
            let result = act(&mut swim, now);
            if swim.deadline() != deadline {
                self.timer.notify_one();
            }
            while let Some(output) = swim.poll() {
                match output {
                    Output::Up(host) => self.replica.publish_if(|view| view.up(host)),
                    Output::Down(host) => {
                        self.replica.view(|view| view.down(host, now));
                        if self.replica.is_manager(host) {
                            self.manager_lost.notify_waiters();
                        }
                    }
                    Output::Silent { host, found } => {
                        let concerned = self.replica.view(|view| view.concerned(host, found));
                        swim.warn(host, &concerned);
                    }
                    Output::Send(host, packet) => packets.push((host, packet)),
                }
            }
            result
        };
        for (host, packet) in packets {
            if let Some(connection) = self.links.get(host) {
                // SWIM copes with lost packets.
                let _ = connection.send_datagram(packet);
            }
        }
        result
    }

    /// Applies an update of the cluster state, from a manager or from this host's own Raft. Returns
    /// false if it was made for another state than this host has now.
    pub fn apply_update(&self, update: SignedUpdate) -> bool {
        let taken = self
            .replica
            .view(|view| view.take_state(update, Instant::now()));
        match taken {
            Ok(true) => self.on_state_changed(),
            Ok(false) => {}
            // A manager's gossip stream will bring what is missing.
            Err(gap) => tracing::debug!(%gap, "cluster state"),
        }
        taken.is_ok()
    }

    /// Acts on a new cluster state. Hosts that are no longer members are cut off at once.
    pub fn on_state_changed(&self) {
        let left = self.replica.take_removed();
        for host in left {
            self.swim(|swim, _| swim.forget(host));
            self.forget_outdated(host);
            self.paths.remove_soon(host);
            self.links.disconnect(host);
        }
        self.replica.view_changed.send_replace(());
        self.replica.changed.send_replace(());
    }

    /// Drives SWIM's timers. Also settles this host's endpoints when that is due, and expires those of
    /// hosts that are down.
    pub async fn run_timers(self: Arc<Self>) {
        let started = Instant::now();
        let mut last_expiry = started;
        loop {
            let deadline = self.swim.lock().deadline();
            let next_expiry = last_expiry + EXPIRY_INTERVAL;
            tokio::select! {
                () = sleep_until(deadline.unwrap_or(next_expiry).min(next_expiry).into()) => {
                    let round_trip = |host| self.links.round_trip(host);
                    let neighbours = |host| self.replica.state(|state| state.neighbours(host));
                    self.swim(|swim, now| swim.tick(now, round_trip, neighbours));
                }
                () = self.timer.notified() => {}
            }
            // Running early spares an idle host a wake-up of its own.
            if last_expiry.elapsed() >= EXPIRY_INTERVAL / 2 {
                last_expiry = Instant::now();
                if started.elapsed() >= SETTLE_TIME {
                    self.replica.publish_if(|view| view.own.settle());
                }
                self.replica.view(|view| view.expire(last_expiry));
            }
        }
    }

    /// Passes a connection's datagrams to SWIM, until it ends.
    pub async fn receive_datagrams(
        &self,
        connection: &Connection,
        host: HostId,
    ) -> quinn::ConnectionError {
        loop {
            let packet = match connection.read_datagram().await {
                Ok(packet) => packet,
                Err(ended) => return ended,
            };
            let taken = self.swim(|swim, now| {
                let view = self.replica.read_view();
                let known = |id| id == self.me || view.is_peer(id);
                swim.receive(host, &packet, known, now)
            });
            if taken.is_err() {
                self.refusals.packets.increment();
            }
        }
    }

    /// Handles the end of a connection with a host, or a failure to open one.
    pub fn on_disconnected(&self, host: HostId) {
        if self.links.get(host).is_none() {
            self.swim(|swim, now| self.replica.view(|view| view.unlinked(swim, host, now)));
        }
    }
}
