//! The gossip port. Neighbours share a connection, see [`ClusterView::neighbours`]. On its streams
//! they follow each other's endpoints and the cluster state, and its datagrams carry SWIM's packets.
//! This module only does the transport; overlay-gossip decides what is said.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_core::cluster_state::SignedUpdate;
use overlay_core::model::{Endpoint, Host, HostId, Vni, is_path_addr};
use overlay_gossip::Swim;
use overlay_gossip::swim::{Id, Liveness, Output};
use parking_lot::Mutex;
use quinn::Connection;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, sleep_until};

use crate::api::{Incarnations, Member, MemberState};
use crate::node::Node;
use crate::state::replica::Replica;
use crate::transport::CloseReason;
use releases::Releases;

pub mod connections;
pub mod neighbours;
pub mod releases;
pub mod stream;
#[cfg(test)]
mod tests;

pub use connections::accepted;
pub use neighbours::{keep_all, keep_private, reach};

/// Maximum number of connections to one host. Beyond that, the oldest is closed.
const MAX_LINKS: usize = 4;
/// Upper limit for the round trips that timers are based on, so that a host that answers late can't
/// make others wait forever.
const FARTHEST: Duration = Duration::from_secs(1);
/// What is added to the round trip on a path. SWIM then waits about four seconds, which is longer
/// than a change of path takes.
const PATH_ALLOWANCE: Duration = Duration::from_millis(700);
/// How long a restarted host has to publish its endpoints again.
const SETTLE: Duration = Duration::from_secs(5);

/// What this host knows by gossip. Locks are only held for computations, and `swim` is locked
/// before the others.
pub struct Gossip {
    swim: Mutex<Swim>,
    replica: Arc<Replica>,
    /// The connections to each host, newest last.
    links: Mutex<BTreeMap<HostId, Vec<Connection>>>,
    pub releases: Releases,
    pub incarnations: Incarnations,
    /// Signals that another host has sent something.
    heard: watch::Sender<()>,
    /// The hosts with which a task keeps this one connected.
    kept: Mutex<BTreeSet<HostId>>,
    /// Signals that SWIM's next deadline may have changed.
    timer: Notify,
}

impl Gossip {
    pub fn new(me: HostId, incarnations: Incarnations, replica: &Arc<Replica>) -> Gossip {
        let rng = StdRng::from_rng(&mut rand::rng());
        Gossip {
            swim: Mutex::new(Swim::new(Id::new(me, incarnations.current), rng)),
            replica: replica.clone(),
            links: Mutex::default(),
            releases: Releases::default(),
            incarnations,
            heard: watch::Sender::new(()),
            kept: Mutex::default(),
            timer: Notify::new(),
        }
    }

    /// Drops the handles of all connections.
    pub fn clear(&self) {
        self.links.lock().clear();
    }

    /// The newest live connection with a host.
    pub fn link(&self, host: HostId) -> Option<Connection> {
        let links = self.links.lock();
        let mut links = links.get(&host)?.iter();
        links.rfind(|link| link.close_reason().is_none()).cloned()
    }

    /// The round-trip time to a host as measured by the newest connection, or zero if there is
    /// none. At most [`FARTHEST`].
    pub fn round_trip(&self, host: HostId) -> Duration {
        let link = self.link(host);
        link.map_or(Duration::ZERO, |link| {
            let is_on_path = is_path_addr(link.remote_address().ip());
            (link.rtt() + PATH_ALLOWANCE * u32::from(is_on_path)).min(FARTHEST)
        })
    }

    /// The longest [round trip](Gossip::round_trip) to one of these hosts.
    pub fn farthest(&self, hosts: &[HostId]) -> Duration {
        let all = hosts.iter().map(|host| self.round_trip(*host));
        all.max().unwrap_or_default()
    }

    /// Two hosts may call each other at the same moment. Then the call of the one with the lower id
    /// stays: `me` gives up its own, or leaves that to the other one.
    fn add_link(&self, me: HostId, host: HostId, connection: &Connection) {
        let mut links = self.links.lock();
        let links = links.entry(host).or_default();
        links.push(connection.clone());
        let theirs = |link: &Connection| link.side().is_server() && link.close_reason().is_none();
        if me > host && links.iter().any(theirs) {
            let mine = links.iter().filter(|link| link.side().is_client());
            mine.for_each(|link| CloseReason::Done.say(link));
        }
        if links.len() > MAX_LINKS {
            CloseReason::Done.say(&links.remove(0));
        }
    }

    fn remove_link(&self, host: HostId, connection: &Connection) {
        let mut links = self.links.lock();
        if let Some(own) = links.get_mut(&host) {
            own.retain(|link| link.stable_id() != connection.stable_id());
            if own.is_empty() {
                links.remove(&host);
            }
        }
    }

    /// SWIM's view of the other hosts, as far as it has met them, and the reflector's of the rest.
    fn states(&self) -> BTreeMap<HostId, MemberState> {
        let swim = self.swim.lock();
        let states = swim.states().map(|(host, state)| match state {
            Liveness::Alive => (host, MemberState::Alive),
            Liveness::Suspect => (host, MemberState::Suspect),
            Liveness::Down => (host, MemberState::Down),
        });
        let view = self.replica.read_view();
        let reported = view.reported_down().map(|host| (host, MemberState::Down));
        let mut all: BTreeMap<HostId, MemberState> = reported.collect();
        all.extend(states);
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
        let links = self.links.lock();
        let open = |links: &Vec<Connection>| links.iter().any(|link| link.close_reason().is_none());
        let met = |host: &HostId| states.contains_key(host);
        let fresh = links
            .iter()
            .filter(|(host, links)| !met(host) && open(links));
        live.extend(fresh.map(|(host, _)| *host));
        live
    }

    pub fn members(&self, me: HostId) -> Vec<Member> {
        let (state, neighbours) = {
            let view = self.replica.read_view();
            (view.state().clone(), view.neighbours())
        };
        let states = self.states();
        let member = |host: Host| {
            let neighbour = neighbours.contains(&host.id);
            // This host doesn't ask hosts that it doesn't depend on whether they are alive.
            let unheard = match neighbour {
                true => MemberState::Down,
                false => MemberState::Alive,
            };
            let rtt = self.link(host.id).map(|link| link.rtt());
            let version = match host.id == me {
                true => Some(env!("CARGO_PKG_VERSION").to_owned()),
                false => self.releases.of(host.id),
            };
            Member {
                me: host.id == me,
                format: self.releases.format_of(host.id),
                state: states.get(&host.id).copied().unwrap_or(unheard),
                neighbour,
                advertised: host.vtep,
                host,
                rtt,
                version,
            }
        };
        state.hosts().cloned().map(member).collect()
    }
}

impl Node {
    /// Calls SWIM, and carries out what it asks for.
    fn swim<R>(&self, act: impl FnOnce(&mut Swim, Instant) -> R) -> R {
        let now = Instant::now();
        let mut packets = Vec::new();
        let result = {
            let mut swim = self.gossip.swim.lock();
            let deadline = swim.deadline();
            let result = act(&mut swim, now);
            if swim.deadline() != deadline {
                self.gossip.timer.notify_one();
            }
            while let Some(output) = swim.poll() {
                match output {
                    Output::Up(host) => self.replica.publish_if(|view| view.up(host)),
                    Output::Down(host) => self.replica.view(|view| view.down(host, now)),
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
            if let Some(connection) = self.gossip.link(host) {
                // SWIM copes with lost packets.
                let _ = connection.send_datagram(packet);
            }
        }
        result
    }

    /// Follows a network until the returned [`NetworkSubscription`] is dropped.
    pub fn look(self: &Arc<Self>, vni: Vni) -> NetworkSubscription {
        self.replica.publish(|view| view.look(vni));
        NetworkSubscription {
            node: self.clone(),
            vni,
        }
    }
}

/// A temporary interest in a network, which need not be attached here.
#[must_use = "dropping it ends the interest"]
pub struct NetworkSubscription {
    node: Arc<Node>,
    vni: Vni,
}

impl NetworkSubscription {
    /// The network's endpoints, once all hosts that are up have sent theirs, or at `deadline`.
    pub async fn all(&self, deadline: Instant) -> Vec<(HostId, Endpoint)> {
        self.heard(deadline).await;
        self.node.replica.view(|view| view.endpoints(self.vni))
    }

    /// The host that has the endpoint with this name. Waits as [`NetworkSubscription::all`] does.
    pub async fn whose_name(&self, name: &str, deadline: Instant) -> Option<HostId> {
        self.heard(deadline).await;
        self.node
            .replica
            .view(|view| view.whose_name(self.vni, name))
    }

    async fn heard(&self, deadline: Instant) {
        let node = &self.node;
        // No answer will come from hosts that are down.
        let waiting = || {
            let unheard = node.replica.view(|view| view.unheard(self.vni));
            let states = node.gossip.states();
            let may_speak = |host| states.get(host) != Some(&MemberState::Down);
            unheard.iter().any(may_speak)
        };
        let mut heard = node.gossip.heard.subscribe();
        while waiting() && Instant::now() < deadline {
            tokio::select! {
                _ = heard.changed() => {}
                () = sleep_until(deadline.into()) => {}
            }
        }
    }
}

impl Drop for NetworkSubscription {
    fn drop(&mut self) {
        self.node.replica.publish(|view| view.look_away(self.vni));
    }
}

/// Applies an update of the cluster state, from a manager or from this host's own Raft. Returns
/// false if it was made for another state than this host has now.
pub fn take_news(node: &Arc<Node>, news: SignedUpdate) -> bool {
    let taken = node
        .replica
        .view(|view| view.take_state(news, Instant::now()));
    match taken {
        Ok(true) => state_changed(node),
        Ok(false) => {}
        // A manager's gossip stream will bring what is missing.
        Err(gap) => tracing::debug!(%gap, "cluster state"),
    }
    taken.is_ok()
}

/// Acts on a new cluster state. Hosts that are no longer members are cut off at once.
fn state_changed(node: &Node) {
    let left = node.replica.take_removed();
    for host in left {
        node.swim(|swim, _| swim.forget(host));
        node.paths.remove_soon(host);
        let links = node.gossip.links.lock().remove(&host);
        for link in links.unwrap_or_default() {
            CloseReason::NotAMember.say(&link);
        }
    }
    node.replica.view_changed.send_replace(());
    node.replica.changed.send_replace(());
}

/// Drives SWIM's timers.
pub async fn run_timers(node: Arc<Node>) {
    loop {
        let deadline = node.gossip.swim.lock().deadline();
        let idle = Instant::now() + Duration::from_secs(60);
        tokio::select! {
            () = sleep_until(deadline.unwrap_or(idle).into()) => {
                let round_trip = |host| node.gossip.round_trip(host);
                let neighbours = |host| node.replica.state(|state| state.neighbours(host));
                node.swim(|swim, now| swim.tick(now, round_trip, neighbours));
            }
            () = node.gossip.timer.notified() => {}
        }
    }
}

/// Does what is due at certain times: settles this host's endpoints, and expires those of hosts
/// that are down.
pub async fn run_clock(node: Arc<Node>) {
    let started = Instant::now();
    loop {
        sleep(Duration::from_millis(250)).await;
        if started.elapsed() >= SETTLE {
            node.replica.publish_if(|view| view.own.settle());
        }
        node.replica.view(|view| view.expire(Instant::now()));
    }
}

async fn datagrams(node: &Node, connection: &Connection, host: HostId) -> quinn::ConnectionError {
    loop {
        let packet = match connection.read_datagram().await {
            Ok(packet) => packet,
            Err(ended) => return ended,
        };
        let taken = node.swim(|swim, now| {
            let view = node.replica.read_view();
            let known = |id| id == node.me || view.is_peer(id);
            swim.receive(host, &packet, known, now)
        });
        if taken.is_err() {
            node.refusals.packets.increment();
        }
    }
}
