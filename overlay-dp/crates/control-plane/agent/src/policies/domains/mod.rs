//! Egress by DNS name: allows the addresses that a container has resolved from the names in its policies.
//!
//! The resolver holds a response back until its addresses are in the BPF maps, in the firewall, and in
//! a file. An address is only removed after a [survey].

mod cache;
mod check;
mod store;
mod survey;

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use overlay_api::Instance;
use overlay_core::policy::DnsRules;
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::{mpsc, oneshot};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, sleep_until};

use cache::{Cache, Full, MAX_ENTRIES};
pub use check::check_queries;
use store::Store;
use survey::{Answers, Names, Survey};

use crate::desired::{Delta, Port};
use crate::dns::{Resolution, Resolver, Servers, Watch};
use crate::egress::Egress;
use crate::local::{ContainerPort, LocalState};
use overlay_dataplane::Datapath;

/// The shortest time between two sweeps for expired addresses. Each reads all of conntrack.
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);
/// The same if a container has too many addresses.
const URGENT_SWEEP_INTERVAL: Duration = Duration::from_millis(200);

/// The addresses of all containers with egress policies.
pub struct Domains {
    store: Store,
    /// Has all lookups of the containers, because a wildcard that is added later can't be looked up.
    seen_store: Store,
    resolver: Arc<Resolver>,
    /// The names that running containers' policies have gained, and the ports of these containers.
    new_names: (Names, BTreeSet<u32>),
    /// The lookups of such names, oldest first, each with the ports that wait for it.
    lookups: VecDeque<(JoinHandle<Answers>, BTreeSet<u32>)>,
    resolutions: mpsc::Receiver<Resolution>,
    /// By the ifindex of their ports.
    containers: HashMap<u32, Container>,
    /// What an earlier agent has saved, until its port is set.
    loaded: HashMap<u32, Cache>,
    /// The ports whose rules are out of date.
    stale: BTreeSet<u32>,
    /// The ports whose files are.
    unsaved: BTreeSet<u32>,
    /// The responses that wait for the next save.
    waiters: Vec<oneshot::Sender<()>>,
    saving: Option<JoinHandle<()>>,
    sweeping: Option<JoinHandle<io::Result<Survey>>>,
    last_sweep: Instant,
    next_sweep: Option<Instant>,
}

#[derive(Default)]
struct Container {
    name: String,
    rules: DnsRules,
    servers: Servers,
    /// Its own addresses, as conntrack sees them.
    sources: Vec<IpAddr>,
    /// Whether nftables filters one of its interfaces.
    is_bridged: bool,
    cache: Cache,
    /// Whether its last response was refused.
    is_full: bool,
}

impl Domains {
    /// How many responses may wait for the event loop.
    pub const QUEUE: usize = 1024;

    /// Loads what an earlier agent has allowed.
    pub fn new(
        instance: &Instance,
        local: &LocalState,
        resolver: &Arc<Resolver>,
        resolutions: mpsc::Receiver<Resolution>,
    ) -> Domains {
        let (store, loaded) = Store::open(instance.state_dir().join("resolved"), local);
        let (seen_store, seen) = Store::open(instance.run_dir().join("lookups"), local);
        resolver.watch.restore(seen);
        Domains {
            resolver: Arc::clone(resolver),
            new_names: Default::default(),
            lookups: VecDeque::new(),
            store,
            seen_store,
            resolutions,
            containers: HashMap::new(),
            loaded,
            stale: BTreeSet::new(),
            unsaved: BTreeSet::new(),
            waiters: Vec::new(),
            saving: None,
            sweeping: None,
            last_sweep: Instant::now(),
            next_sweep: None,
        }
    }

    /// Applies the change of a container's port. A running container may be connected to the new names in
    /// its policies, so they are looked up. What it has resolved for them is allowed at once, unless it could have
    /// forged that.
    pub fn on_port(&mut self, Delta { key, before, after }: &Delta<u32, Port>) {
        let loaded = self.loaded.remove(key);
        let watched = after
            .as_ref()
            .and_then(|it| Some((it, it.policies.dns.as_ref()?)));
        let Some((Port { port, host_ips, .. }, rules)) = watched else {
            if self.containers.remove(key).is_some() || loaded.is_some() {
                self.stale.insert(*key);
                self.unsaved.insert(*key);
            }
            return;
        };
        let container = self.containers.entry(*key).or_default();
        container.name.clone_from(&port.endpoint.name);
        container.servers = Servers::of(port);
        container.sources = host_ips.iter().copied().chain(port.other_ips()).collect();
        container.is_bridged =
            port.bridge.is_some() || port.labels.foreign_networks().next().is_some();
        if let Some(cache) = loaded {
            container.cache = cache;
        }
        self.stale.insert(*key);
        // Only Docker's resolver can ask a server inside, so no response is more reliable than the earlier ones.
        let may_be_forged = port.docker.is_some() && container.servers != Servers::Inside;
        let known = std::mem::replace(&mut container.rules, rules.clone());
        for pattern in rules
            .patterns
            .difference(&known.patterns)
            .filter(|_| before.is_some())
        {
            let seen = self.resolver.watch.seen(*key, |seen| seen.pairs.clone());
            let mut names = Vec::from_iter(pattern.name());
            for (ip, name) in seen.iter().rev().filter(|(_, name)| pattern.matches(name)) {
                if may_be_forged {
                    names.push(name);
                } else if container.allow(name, &[(*ip, 0)]).is_ok() {
                    self.unsaved.insert(*key);
                }
            }
            for name in names {
                self.new_names
                    .0
                    .insert((container.servers.clone(), name.to_owned()));
                self.new_names.1.insert(*key);
            }
        }
    }

    /// Whether new policies are waiting for DNS lookups, on the given port or, with `None`, on any port.
    pub fn is_resolving(&self, ifindex: Option<u32>) -> bool {
        let mut waiting = self
            .lookups
            .iter()
            .map(|(_, ports)| ports)
            .chain([&self.new_names.1]);
        waiting.any(|ports| ifindex.map_or(!ports.is_empty(), |ifindex| ports.contains(&ifindex)))
    }

    /// Waits for responses, and does the work in the background. Cancel safe.
    pub async fn wait(&mut self) {
        let next_sweep = self.next_sweep.filter(|_| self.sweeping.is_none());
        tokio::select! {
            Some(first) = self.resolutions.recv() => {
                self.on_resolution(first);
                for _ in 0..self.resolutions.len() {
                    let Ok(next) = self.resolutions.try_recv() else { break };
                    self.on_resolution(next);
                }
            }
            Some(answers) = OptionFuture::from(self.lookups.front_mut().map(|(lookup, _)| lookup)) => {
                self.on_lookup(&answers.unwrap_or_default());
            }
            Some(_) = OptionFuture::from(self.saving.as_mut()) => self.saving = None,
            Some(()) = OptionFuture::from(next_sweep.map(sleep_until)) => self.start_sweep(),
            Some(done) = OptionFuture::from(self.sweeping.as_mut()) => {
                self.finish_sweep(done.unwrap_or_else(|panic| Err(panic.into())));
            }
            else => std::future::pending().await,
        }
    }

    /// Passes the changed addresses on to the tables, and starts the lookups of new names.
    pub fn apply(&mut self, datapath: &Datapath) {
        let (names, ports) = std::mem::take(&mut self.new_names);
        if !ports.is_empty() {
            let lookup = tokio::spawn(survey::look_up(Arc::clone(&self.resolver), names));
            self.lookups.push_back((lookup, ports));
        }
        for ifindex in std::mem::take(&mut self.stale) {
            let container = self.containers.get(&ifindex);
            let resolved = container
                .map(|it| it.cache.resolve(&it.rules.patterns))
                .unwrap_or_default();
            datapath.set_resolved(ifindex, resolved);
            self.schedule_sweep(ifindex);
        }
    }

    /// Saves the changes, and then releases their responses. The maps must have been flushed, and the
    /// firewall committed.
    pub fn commit(&mut self, egress: &Egress) {
        if self.saving.is_some() || (self.unsaved.is_empty() && self.waiters.is_empty()) {
            return;
        }
        let is_bridged = |it| self.containers.get(it).is_some_and(|it| it.is_bridged);
        let firewall = match self
            .unsaved
            .iter()
            .any(is_bridged)
            .then(|| egress.committed())
        {
            // The last agent's rules are still in place.
            Some(None) => return,
            applied => applied.flatten(),
        };
        let inside = egress
            .sandboxes
            .enforced(|ifindex| self.unsaved.contains(&ifindex));
        let copy = |ifindex| {
            (
                ifindex,
                self.containers.get(&ifindex).map(|it| it.cache.clone()),
            )
        };
        let caches: Vec<_> = std::mem::take(&mut self.unsaved)
            .into_iter()
            .map(copy)
            .collect();
        let store = self.store.clone();
        let save = move || {
            for (ifindex, cache) in caches {
                if let Err(error) = store.save(ifindex, cache.as_ref()) {
                    tracing::warn!(
                        %error,
                        "can't save resolved addresses: after a restart, containers must resolve \
                         them again"
                    );
                }
            }
        };
        let waiters = std::mem::take(&mut self.waiters);
        self.saving = Some(tokio::spawn(async {
            let _ = tokio::join!(spawn_blocking(save), OptionFuture::from(firewall), inside);
            for waiter in waiters {
                let _ = waiter.send(());
            }
        }));
    }

    /// Starts to save the containers' lookups, as far as they have changed.
    pub fn save_seen(&self) -> Option<JoinHandle<()>> {
        let (store, unsaved) = (self.seen_store.clone(), self.watch().take_unsaved());
        (!unsaved.is_empty()).then(|| {
            spawn_blocking(move || {
                for (ifindex, pairs) in unsaved {
                    if let Err(error) = store.save(ifindex, pairs.as_ref()) {
                        tracing::warn!(%error, "can't save a container's DNS lookups");
                    }
                }
            })
        })
    }

    /// Whether Docker's resolver asks this server for a container, and only for addresses. With
    /// `dns:` policies, the agent asks it instead.
    pub fn replaces_resolver(&self, port: &ContainerPort, server: IpAddr) -> bool {
        let is_its_server = match Servers::of(port) {
            Servers::Outside(own) if own.is_empty() => self.resolver.is_host_server(server),
            Servers::Outside(own) => own.contains(&server),
            Servers::Inside | Servers::Unknown | Servers::OfPodman(_) => false,
        };
        is_its_server
            && port.docker.is_some()
            && self.watch().seen(port.ifindex(), |seen| {
                seen.is_complete && !seen.has_other_types
            })
    }

    /// The names from which the container behind a port has got an address, the latest first.
    pub fn names_of(&self, ifindex: u32, ip: IpAddr) -> impl Iterator<Item = String> {
        let seen: Vec<String> = self
            .watch()
            .seen(ifindex, |seen| seen.names_of(ip).collect());
        let allowed = self
            .containers
            .get(&ifindex)
            .into_iter()
            .flat_map(move |container| container.cache.names_of(ip));
        seen.into_iter().chain(allowed.map(str::to_owned))
    }

    /// The first of these.
    pub fn name_of(&self, ifindex: u32, ip: IpAddr) -> Option<String> {
        self.names_of(ifindex, ip).next()
    }

    /// The containers' lookups.
    pub fn watch(&self) -> &Watch {
        &self.resolver.watch
    }

    fn on_resolution(
        &mut self,
        Resolution {
            ports,
            name,
            addresses,
            allowed,
        }: Resolution,
    ) {
        if ports
            .into_iter()
            .all(|ifindex| self.allow(ifindex, &name, &addresses))
        {
            self.waiters.push(allowed);
        }
    }

    fn on_lookup(&mut self, answers: &Answers) {
        for ifindex in self
            .lookups
            .pop_front()
            .into_iter()
            .flat_map(|(_, ports)| ports)
        {
            let Some(container) = self.containers.get(&ifindex) else {
                continue;
            };
            let own = container.servers.clone();
            for ((_, name), addresses) in answers.iter().filter(|((servers, _), _)| *servers == own)
            {
                self.allow(ifindex, name, addresses);
            }
        }
    }

    /// Allows a name's addresses if a port's policies have it. Returns false if there is no room.
    fn allow(&mut self, ifindex: u32, name: &str, addresses: &[(IpAddr, u32)]) -> bool {
        let container = self
            .containers
            .get_mut(&ifindex)
            .filter(|container| container.rules.names(name));
        let inserted = container.map_or(Ok(false), |container| container.allow(name, addresses));
        match inserted {
            Ok(false) => {}
            Ok(true) => {
                self.stale.insert(ifindex);
                self.unsaved.insert(ifindex);
            }
            Err(Full) => self.sweep_after(URGENT_SWEEP_INTERVAL, Duration::ZERO),
        }
        inserted.is_ok()
    }

    fn schedule_sweep(&mut self, ifindex: u32) {
        let Some(Container { cache, .. }) = self.containers.get(&ifindex) else {
            return;
        };
        if cache.is_urgent() {
            self.sweep_after(URGENT_SWEEP_INTERVAL, Duration::ZERO);
        } else if let Some(expiry) = cache.next_expiry() {
            self.sweep_after(
                SWEEP_INTERVAL,
                Duration::from_secs(expiry.saturating_sub(now())),
            );
        }
    }

    /// Has a sweep start after `delay`, but no sooner than `interval` after the last one.
    fn sweep_after(&mut self, interval: Duration, delay: Duration) {
        let due = (Instant::now() + delay).max(self.last_sweep + interval);
        self.next_sweep = Some(self.next_sweep.map_or(due, |it| it.min(due)));
    }

    fn start_sweep(&mut self) {
        let sources = self.containers.values().flat_map(|it| &it.sources);
        let sources: HashSet<IpAddr> = sources.copied().collect();
        let (time, mut names) = (now(), Names::new());
        for Container {
            cache,
            rules,
            servers,
            ..
        } in self.containers.values()
        {
            let expired = cache.expired_names(time).filter(|name| rules.names(name));
            names.extend(expired.map(|name| (servers.clone(), name.clone())));
        }
        self.sweeping = Some(tokio::spawn(Survey::run(
            Arc::clone(&self.resolver),
            time,
            names,
            sources,
        )));
    }

    fn finish_sweep(&mut self, survey: io::Result<Survey>) {
        (self.sweeping, self.next_sweep, self.last_sweep) = (None, None, Instant::now());
        let survey = match survey {
            Ok(survey) => survey,
            Err(error) => {
                tracing::warn!(
                    %error,
                    "can't read the host's conntrack, so resolved addresses stay allowed"
                );
                return self.sweep_after(SWEEP_INTERVAL, Duration::ZERO);
            }
        };
        for (
            ifindex,
            Container {
                cache,
                sources,
                servers,
                ..
            },
        ) in &mut self.containers
        {
            if survey.apply(cache, servers, sources) {
                self.stale.insert(*ifindex);
                self.unsaved.insert(*ifindex);
            }
        }
        for ifindex in Vec::from_iter(self.containers.keys().copied()) {
            self.schedule_sweep(ifindex);
        }
    }
}

impl Container {
    fn allow(&mut self, name: &str, addresses: &[(IpAddr, u32)]) -> Result<bool, Full> {
        let inserted = self.cache.insert(name, addresses, now());
        if !std::mem::replace(&mut self.is_full, inserted.is_err()) && self.is_full {
            tracing::warn!(
                container = %self.name, %name,
                "the container has reached the limit of {MAX_ENTRIES} resolved addresses, so DNS \
             queries for more fail: allow an address range instead"
            );
        }
        inserted
    }
}

/// Seconds on a clock that all agents since the boot share.
fn now() -> u64 {
    clock_gettime(ClockId::Boottime).tv_sec.unsigned_abs()
}
