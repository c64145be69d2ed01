//! The addresses of this host's containers.
//!
//! The managers lease ranges of addresses to hosts, and each host assigns its own to containers
//! ([`Leases`]). So a container can be attached while no manager answers. A separate task returns
//! what isn't used, and keeps a few addresses in reserve.

mod floating;
mod lease;
mod mac;

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use overlay_cluster::{Cluster, Error};
use overlay_core::cluster_state::{ClusterState, Refusal};
use overlay_core::leases::{LeaseError, Leases, Release, Surplus};
use overlay_core::model::{Endpoint, HostId, MacAddr, Network, Vni};
use overlay_core::shell;
use overlay_storage::JsonFile;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

/// The file with the leases, in the state directory.
pub const FILE: &str = "addresses.json";
/// How long an attach waits for other hosts to give back what they don't use.
const RECLAIM: Duration = Duration::from_secs(3);
/// Pause before returning or requesting addresses is tried again after an error.
const RETRY: Duration = Duration::from_secs(1);
/// How long an attach that needs an address waits for another one that is asking the managers.
const TURN: Duration = Duration::from_millis(500);
/// How often leases are checked when nothing happens.
const PERIOD: Duration = Duration::from_secs(5);

/// Network and endpoint name.
type Key = (Vni, String);

/// The addresses that an endpoint asks for. What it doesn't ask for is chosen.
pub struct AddressRequest {
    /// The network.
    pub network: Network,
    /// The endpoint's name.
    pub name: String,
    /// An address of either family. The next free one if absent.
    pub ip: Option<IpAddr>,
    /// The MAC address. It is derived from the address if absent.
    pub mac: Option<MacAddr>,
    /// Whether it is a router, which gets [no container's address](Leases::take_last).
    pub last: bool,
}

/// The addresses that an endpoint gets.
#[derive(Clone)]
pub struct AssignedAddresses {
    /// One address per family, IPv4 first.
    pub ips: Vec<IpAddr>,
    /// The MAC address.
    pub mac: MacAddr,
}

/// The addresses that are leased to this host.
pub struct Addresses {
    cluster: Cluster,
    me: HostId,
    state: Mutex<State>,
    /// Held while the managers are asked. What they grant is usually enough for everybody who
    /// waits.
    asking: tokio::sync::Mutex<()>,
    /// Saves the returns under way: those addresses must not be used after a crash either.
    file: JsonFile<Leases>,
    /// Wakes the task that returns and requests addresses.
    work: Notify,
    /// Signals that the task has finished its work.
    idle: Notify,
}

struct State {
    leases: Leases,
    /// Every endpoint's address. `None` while it is being assigned, or if it isn't known.
    names: HashMap<Key, Option<HeldAddress>>,
    /// When offsets were freed lately, oldest first.
    freed: VecDeque<(Instant, (Vni, u32))>,
    /// The number of the latest alternative MAC. It starts at random, because earlier agents have used some.
    mac_serial: u16,
    /// How often [`Addresses::tidy`] was called.
    asked: u64,
    /// Up to which value of `asked` the task has done its work.
    done: u64,
}

/// An endpoint's addresses.
#[derive(Clone, Copy)]
struct HeldAddress {
    offset: u32,
    /// The MAC address, if it isn't the one derived from the offset.
    mac: Option<MacAddr>,
}

/// Refuses a network whose addresses only Swarm may assign.
///
/// # Errors
/// Says how to get into such a network.
pub fn refuse_swarm(network: &Network) -> Result<()> {
    ensure!(
        !network.has_external_ipam(),
        "Docker Swarm assigns the addresses of '{0}': use 'docker service create --network {0}', or \
         'docker run --network {0}' if it was created with --attachable",
        network.name
    );
    Ok(())
}

impl Addresses {
    /// Starts with no address in use. With `resume`, continues the returns that an earlier agent
    /// began. Otherwise, those belong to another cluster and are ignored.
    ///
    /// # Errors
    /// Returns an error if the file in `dir` can't be read.
    pub fn load(cluster: Cluster, dir: &Path, resume: bool) -> Result<Arc<Addresses>> {
        let file: JsonFile<Leases> = JsonFile::new(dir, FILE)?;
        let mut leases = if resume { file.load()? } else { Leases::new() };
        // Until Docker answers, keep what an earlier agent had.
        let me = cluster.me().id;
        leases.is_swarm_node = cluster.state(|state| {
            state
                .networks_of(me)
                .into_iter()
                .any(|vni| state.ingress(vni).is_some())
        });
        Ok(Arc::new(Addresses {
            me,
            cluster,
            state: Mutex::new(State {
                leases,
                names: HashMap::new(),
                freed: VecDeque::new(),
                mac_serial: rand::random(),
                asked: 1,
                done: 0,
            }),
            asking: tokio::sync::Mutex::default(),
            file,
            work: Notify::new(),
            idle: Notify::new(),
        }))
    }

    /// Sets [`Leases::is_swarm_node`].
    pub fn set_swarm_node(&self, is: bool) {
        if std::mem::replace(&mut self.state.lock().leases.is_swarm_node, is) != is {
            self.tidy();
        }
    }

    /// Marks the address of a container that an earlier agent attached as used.
    pub fn keep(&self, endpoint: &Endpoint) {
        let vni = endpoint.vni;
        let network = self.cluster.state(|state| state.network(vni).cloned());
        let held = network.and_then(|network| {
            let offset = network.offset_of_endpoint(endpoint)?;
            let mac = Some(endpoint.mac).filter(|mac| network.mac_at(offset) != *mac);
            Some(HeldAddress { offset, mac })
        });
        match held {
            Some(held) => self.keep_offset(vni, &endpoint.name, held.offset, held.mac),
            None => {
                let key = (vni, endpoint.name.clone());
                self.state.lock().names.insert(key, None);
            }
        }
    }

    /// Marks an offset as used by `name`, which has had it since before the start.
    pub fn keep_offset(&self, vni: Vni, name: &str, offset: u32, mac: Option<MacAddr>) {
        let mut state = self.state.lock();
        state.leases.keep(vni, offset);
        if let Some(mac) = mac {
            state.leases.keep_mac(vni, mac);
        }
        let held = Some(HeldAddress { offset, mac });
        state.names.insert((vni, name.to_owned()), held);
    }

    /// Assigns a MAC address to an endpoint that already has its IP address.
    ///
    /// # Errors
    /// Returns an error if the MAC address is taken, or if a manager must be asked for it and none
    /// answers.
    pub async fn take_mac(&self, network: &Network, name: &str, mac: MacAddr) -> Result<()> {
        let (vni, key) = (network.vni, (network.vni, name.to_owned()));
        let held = self.state.lock().names.get(&key).copied().flatten();
        let Some(held) = held else {
            bail!("'{name}' has no address");
        };
        if held.mac == Some(mac) || network.mac_at(held.offset) == mac {
            return Ok(());
        }
        let take =
            |leases: &mut Leases, state: &ClusterState, me| leases.take_mac(state, me, vni, mac);
        self.ask(vni, take, |_, _, _| None).await.inspect_err(|_| {
            self.state.lock().leases.gave_up_mac(vni, mac);
        })?;
        let held = Some(HeldAddress {
            mac: Some(mac),
            ..held
        });
        {
            let state = &mut *self.state.lock();
            // The endpoint may have been removed in the meantime.
            let Some(entry) = state.names.get_mut(&key) else {
                state.leases.free_mac(vni, mac);
                bail!("'{name}' was removed");
            };
            let before = std::mem::replace(entry, held);
            if let Some(before) = before.and_then(|before| before.mac) {
                state.leases.free_mac(vni, before);
            }
        }
        self.tidy();
        Ok(self.cluster.keep_state().await?)
    }

    /// Assigns addresses to an endpoint.
    ///
    /// # Errors
    /// Returns an error if another container of this host has the name, if the request can't be
    /// met, if a manager must be asked and none answers, or if the network belongs to Swarm.
    pub async fn take(&self, request: AddressRequest) -> Result<AssignedAddresses> {
        if !request.last {
            refuse_swarm(&request.network)?;
        }
        self.take_assigned(request).await
    }

    /// Same as [`Addresses::take`], but also for an address that Swarm has assigned.
    pub async fn take_assigned(&self, request: AddressRequest) -> Result<AssignedAddresses> {
        let key = (request.network.vni, request.name.clone());
        match self.state.lock().names.entry(key.clone()) {
            Entry::Occupied(_) => bail!(
                "the name '{0}' is taken on that network by a container on this host: choose \
                 another, or remove it with 'overlay-dp container rm {1}'",
                request.name,
                shell::quote(&request.name)
            ),
            Entry::Vacant(entry) => entry.insert(None),
        };
        let found = self.find(&request).await;
        {
            let names = &mut self.state.lock().names;
            match &found {
                Ok(held) => names.insert(key, Some(*held)),
                Err(_) => names.remove(&key),
            };
        }
        self.tidy();
        let held = found?;
        // The state on disk must show the lease, or the address would be returned after a crash.
        if let Err(error) = self.cluster.keep_state().await {
            self.give_back(request.network.vni, &request.name);
            return Err(error.into());
        }
        let network = &request.network;
        Ok(AssignedAddresses {
            ips: network.address_at(held.offset),
            mac: held.mac.unwrap_or_else(|| network.mac_at(held.offset)),
        })
    }

    async fn find(&self, request: &AddressRequest) -> Result<HeldAddress> {
        let vni = request.network.vni;
        // The lease follows in the background, and only keeps the network from being removed.
        if let (Some(ip), None, true) =
            (request.ip, request.mac, request.network.has_external_ipam())
            && let Some(offset) =
                self.with(|leases, state, me| leases.take_unleased(state, me, vni, ip))
        {
            let mac = self.take_alternative_mac(&request.network, offset);
            return Ok(HeldAddress { offset, mac });
        }
        let take = |leases: &mut Leases, state: &ClusterState, me| match request.last {
            true => leases.take_last(state, me, vni),
            false => leases.take(state, me, vni, request.ip),
        };
        // Spares are only used when the managers grant nothing.
        let spare = |leases: &mut Leases, state: &ClusterState, me| match request.ip {
            Some(_) => None,
            None => leases.take_spare(state, me, vni),
        };
        let offset = self.ask(vni, take, spare).await.inspect_err(|_| {
            self.with(|leases, state, _| leases.gave_up(state, vni, request.ip));
        })?;
        let own = |mac: &MacAddr| request.network.mac_at(offset) != *mac;
        let mut mac = request.mac.filter(own);
        if let Some(mac) = mac {
            let take = |leases: &mut Leases, state: &ClusterState, me| {
                leases.take_mac(state, me, vni, mac)
            };
            self.ask(vni, take, |_, _, _| None).await.inspect_err(|_| {
                let leases = &mut self.state.lock().leases;
                leases.gave_up_mac(vni, mac);
                leases.free(vni, offset);
            })?;
        } else if request.mac.is_none() {
            mac = self.take_alternative_mac(&request.network, offset);
        }
        Ok(HeldAddress { offset, mac })
    }

    /// Calls `take`, and asks the managers for what it needs until it succeeds. If they grant
    /// nothing, `else_take` is tried instead.
    async fn ask<T>(
        &self,
        vni: Vni,
        mut take: impl FnMut(&mut Leases, &ClusterState, HostId) -> Result<T, LeaseError>,
        mut else_take: impl FnMut(&mut Leases, &ClusterState, HostId) -> Option<T>,
    ) -> Result<T> {
        self.cluster.check_leases().await?;
        let deadline = Instant::now() + RECLAIM;
        let mut waited = false;
        let mut granted = None;
        let mut turn = None;
        let taken = loop {
            let changed = self.cluster.state_changed();
            let want = match self.with(&mut take) {
                Ok(taken) => break Ok(taken),
                Err(LeaseError::Ask(want)) => want,
                Err(other) => break Err(other.into()),
            };
            // Wait for the attach that is already asking: what it gets may be enough for this one.
            // But not for long, because it may be waiting in vain.
            if turn.is_none() {
                turn = Some(timeout(TURN, self.asking.lock()).await.ok());
                continue;
            }
            // Without a quorum the managers can't grant anything, and asking them takes seconds.
            if !self.cluster.control().quorum
                && let Some(taken) = self.with(&mut else_take)
            {
                break Ok(taken);
            }
            let error = match self.cluster.grant(vni, want).await {
                // The time counts from the first grant: on a slow host, waiting for the managers
                // alone may take longer than that.
                Ok(_) if granted.get_or_insert_with(Instant::now).elapsed() < RECLAIM => continue,
                Ok(_) => {
                    break Err(anyhow!(
                        "a manager granted it, but this host has not seen that yet: try again"
                    ));
                }
                Err(error) => error,
            };
            let may_come = matches!(
                error,
                Error::Refused(Refusal::Exhausted { .. } | Refusal::Taken { .. })
            );
            if (may_come || matches!(error, Error::NoManager { .. } | Error::Conflict(_)))
                && let Some(taken) = self.with(&mut else_take)
            {
                break Ok(taken);
            }
            // Let others ask: they may get what they need.
            turn = Some(None);
            // Other hosts see that this one is waiting, and return what they don't use.
            waited |= may_come;
            let left = deadline.saturating_duration_since(Instant::now());
            if !may_come || left.is_zero() || timeout(left, changed).await.is_err() {
                break Err(error.into());
            }
        };
        if waited && let Err(error) = self.cluster.unwant(vni).await {
            tracing::debug!(%error, "can't withdraw the request for an address");
        }
        taken
    }

    fn with<R>(&self, act: impl FnOnce(&mut Leases, &ClusterState, HostId) -> R) -> R {
        let leases = &mut self.state.lock().leases;
        self.cluster.state(|state| act(leases, state, self.me))
    }

    /// Frees the address of a container that is gone.
    pub fn give_back(&self, vni: Vni, name: &str) {
        let mut state = self.state.lock();
        if let Some(Some(held)) = state.names.remove(&(vni, name.to_owned())) {
            state.leases.free(vni, held.offset);
            state.expire_freed();
            state.freed.push_back((Instant::now(), (vni, held.offset)));
            if let Some(mac) = held.mac {
                state.leases.free_mac(vni, mac);
            }
        }
        drop(state);
        self.tidy();
    }

    /// Wakes the task that returns and requests addresses.
    pub fn tidy(&self) {
        self.state.lock().asked += 1;
        self.work.notify_one();
    }

    /// Waits until everything unused has been returned, but no longer than `deadline`, and not at
    /// all without a quorum. The rest is returned after the next start.
    pub async fn settle(&self, deadline: Duration) {
        if !self.cluster.control().quorum {
            return;
        }
        let all = async {
            loop {
                let idle = self.idle.notified();
                let (asked, done) = {
                    let state = self.state.lock();
                    (state.asked, state.done)
                };
                if done == asked {
                    return;
                }
                idle.await;
            }
        };
        let _ = timeout(deadline, all).await;
    }

    /// Addresses that are leased to this host but neither in use nor kept as spares.
    pub fn unused(&self) -> Vec<Surplus> {
        self.with(|leases, state, me| leases.surplus(state, me))
    }

    /// Addresses in use here that belong to another host according to the cluster state.
    pub fn lost(&self) -> Vec<(Vni, u32)> {
        self.with(|leases, state, me| leases.lost(state, me))
    }

    /// Returns and requests addresses for as long as the agent runs.
    pub async fn run(self: Arc<Self>) {
        loop {
            let changed = self.cluster.state_changed();
            let asked = self.state.lock().asked;
            let pause = match self.work_off().await {
                Ok(()) => {
                    self.state.lock().done = asked;
                    self.idle.notify_waiters();
                    PERIOD
                }
                Err(error) => {
                    tracing::debug!("can't release addresses yet: {error:#}");
                    RETRY
                }
            };
            tokio::select! {
                () = self.work.notified() => {}
                () = changed => {}
                () = sleep(pause) => {}
            }
        }
    }

    async fn work_off(&self) -> Result<()> {
        // Addresses can't be used while they are being returned, so don't begin while no manager
        // can take them.
        if !self.cluster.control().quorum {
            bail!("the managers have no quorum");
        }
        self.cluster.check_leases().await?;
        let returns = self.with(|leases, state, me| leases.returns(state, me));
        if !returns.is_empty() {
            // Save the cluster state before the leases. Once a return shows in it, the leases
            // forget that return, so after a restart with an older state the address could be used
            // again.
            self.cluster.keep_state().await?;
            // The event loop takes the lock, and must not wait for the disk.
            let leases = self.state.lock().leases.clone();
            self.file.save(&leases)?;
        }
        for back in returns {
            let Release {
                vni,
                ranges,
                macs,
                seen,
            } = back.clone();
            match self.cluster.give_back(vni, ranges, macs, seen).await {
                Ok(()) => {}
                Err(Error::Refused(refusal)) => {
                    tracing::debug!(%refusal, "can't release an address");
                    self.state.lock().leases.return_failed(&back);
                }
                // The return may have taken effect all the same, so it is repeated.
                Err(error) => return Err(error.into()),
            }
        }
        let wants = self.with(|leases, state, me| leases.wants(state, me));
        for (vni, want) in wants {
            match self.cluster.grant(vni, want).await {
                Ok(_) => {}
                Err(error @ (Error::NoManager { .. } | Error::Conflict(_))) => {
                    return Err(error.into());
                }
                Err(error) => tracing::debug!(%vni, ?want, %error, "not granted"),
            }
        }
        for vni in self.stale_wishes() {
            self.cluster.unwant(vni).await?;
        }
        Ok(())
    }

    /// Networks in which other hosts still return addresses for this one, although no attach waits
    /// here any more. A crash or a lost answer can leave such a request behind.
    fn stale_wishes(&self) -> Vec<Vni> {
        let state = self.state.lock();
        let waits = |vni| {
            state
                .names
                .iter()
                .any(|((v, _), held)| *v == vni && held.is_none())
        };
        self.cluster.state(|state| {
            let networks = state.networks().map(|network| network.vni);
            let wished = |vni: &Vni| {
                state
                    .wanted(*vni)
                    .iter()
                    .any(|request| request.host == self.me)
            };
            networks.filter(wished).filter(|vni| !waits(*vni)).collect()
        })
    }
}
