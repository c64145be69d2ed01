//! Egress by DNS name: allows the addresses that a container has resolved from the names in its policies.
//!
//! The resolver holds a response back until its addresses are in the BPF maps, in the firewall, and in
//! a file. An address is only removed while the kernel's conntrack shows no connection to it.

mod cache;
mod check;
mod seen;
mod store;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::OptionFuture;
use overlay_api::Instance;
use overlay_core::policy::DomainPattern;
use overlay_netfilter::conntrack::{self, Filter};
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::{mpsc, oneshot};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, sleep_until};

use cache::{Cache, Full, MAX_ENTRIES};
pub use check::check_queries;
pub use seen::SeenNames;
use store::Store;

use crate::datapath::Datapath;
use crate::desired::{Delta, Port};
use crate::dns::Resolution;
use crate::egress::Egress;
use crate::local::LocalState;

/// How many responses may wait for the event loop.
const QUEUE: usize = 1024;
/// The shortest time between two sweeps for expired addresses. Each reads all of conntrack.
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);
/// The same if a container has too many addresses.
const URGENT_SWEEP_INTERVAL: Duration = Duration::from_millis(200);

/// The clients and servers of open connections.
type Connections = HashSet<(IpAddr, IpAddr)>;

/// The addresses of all containers with egress policies.
pub struct Domains {
    store: Store,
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
    sweeping: Option<JoinHandle<io::Result<Connections>>>,
    last_sweep: Instant,
    next_sweep: Option<Instant>,
}

#[derive(Default)]
struct Container {
    name: String,
    patterns: BTreeSet<DomainPattern>,
    /// Its own addresses, as conntrack sees them.
    sources: Vec<IpAddr>,
    is_bridged: bool,
    cache: Cache,
    seen: SeenNames,
    /// Whether its last response was refused.
    is_full: bool,
}

impl Domains {
    /// Loads what an earlier agent has allowed. Returns the resolver's end, too.
    pub fn new(instance: &Instance, local: &LocalState) -> (Domains, mpsc::Sender<Resolution>) {
        let (sender, resolutions) = mpsc::channel(QUEUE);
        let (store, loaded) = Store::open(instance, local);
        let domains = Domains {
            store,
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
        };
        (domains, sender)
    }

    /// Applies the change of a container's port.
    pub fn on_port(&mut self, Delta { key, after, .. }: &Delta<u32, Port>) {
        let loaded = self.loaded.remove(key);
        let watched = after
            .as_ref()
            .and_then(|it| Some((it, it.policies.domains.as_ref()?)));
        let Some((Port { port, host_ips, .. }, patterns)) = watched else {
            if self.containers.remove(key).is_some() || loaded.is_some() {
                self.stale.insert(*key);
                self.unsaved.insert(*key);
            }
            return;
        };
        let container = self.containers.entry(*key).or_default();
        container.name.clone_from(&port.endpoint.name);
        container.patterns.clone_from(patterns);
        container.sources = [host_ips, port.bridge_ips()].concat();
        container.is_bridged = port.bridge.is_some();
        if let Some(cache) = loaded {
            container.cache = cache;
        }
        self.stale.insert(*key);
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
            Some(_) = OptionFuture::from(self.saving.as_mut()) => self.saving = None,
            Some(()) = OptionFuture::from(next_sweep.map(sleep_until)) => self.start_sweep(),
            Some(done) = OptionFuture::from(self.sweeping.as_mut()) => {
                self.finish_sweep(done.unwrap_or_else(|panic| Err(panic.into())));
            }
            else => std::future::pending().await,
        }
    }

    /// Passes the changed addresses on to the tables.
    pub fn apply(&mut self, datapath: &Datapath) {
        for ifindex in std::mem::take(&mut self.stale) {
            let container = self.containers.get(&ifindex);
            let resolved = container
                .map(|it| it.cache.resolve(&it.patterns))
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
                    tracing::warn!(%error, "can't save resolved addresses: after a restart, containers must resolve them again");
                }
            }
        };
        let waiters = std::mem::take(&mut self.waiters);
        self.saving = Some(tokio::spawn(async {
            let _ = tokio::join!(spawn_blocking(save), OptionFuture::from(firewall));
            for waiter in waiters {
                let _ = waiter.send(());
            }
        }));
    }

    /// The names from which the container behind a port has got an address, the latest first.
    pub fn names_of(&self, ifindex: u32, ip: IpAddr) -> impl Iterator<Item = &str> {
        let container = self.containers.get(&ifindex).into_iter();
        container.flat_map(move |it| it.seen.names_of(ip).chain(it.cache.names_of(ip)))
    }

    /// The first of these.
    pub fn name_of(&self, ifindex: u32, ip: IpAddr) -> Option<String> {
        self.names_of(ifindex, ip).next().map(str::to_owned)
    }

    /// The names that the container behind a port has resolved lately.
    pub fn seen_by(&self, ifindex: u32) -> SeenNames {
        self.containers
            .get(&ifindex)
            .map(|it| it.seen.clone())
            .unwrap_or_default()
    }

    fn on_resolution(
        &mut self,
        Resolution {
            ports,
            name,
            addresses,
            mut allowed,
        }: Resolution,
    ) {
        for ifindex in ports {
            let Some(container) = self.containers.get_mut(&ifindex) else {
                continue;
            };
            container
                .seen
                .insert(&name, addresses.iter().map(|(ip, _)| *ip));
            if allowed.is_none() || !container.patterns.iter().any(|it| it.matches(&name)) {
                continue;
            }
            let inserted = container.cache.insert(&name, &addresses, now());
            let was_full = std::mem::replace(&mut container.is_full, inserted.is_err());
            match inserted {
                Ok(false) => {}
                Ok(true) => {
                    self.stale.insert(ifindex);
                    self.unsaved.insert(ifindex);
                }
                Err(Full) => {
                    if !was_full {
                        tracing::warn!(container = %container.name, %name, "it has {MAX_ENTRIES} resolved addresses, so queries for more fail: allow an address range instead");
                    }
                    allowed = None;
                    self.sweep_after(URGENT_SWEEP_INTERVAL, Duration::ZERO);
                }
            }
        }
        self.waiters.extend(allowed);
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
        self.sweeping = Some(spawn_blocking(move || {
            let mut open = Connections::new();
            conntrack::for_each_open(Filter::All, |flow| {
                let ends = (flow.from.ip(), flow.to.ip());
                open.extend(sources.contains(&ends.0).then_some(ends));
            })?;
            Ok(open)
        }));
    }

    fn finish_sweep(&mut self, open: io::Result<Connections>) {
        (self.sweeping, self.next_sweep, self.last_sweep) = (None, None, Instant::now());
        let open = match open {
            Ok(open) => open,
            Err(error) => {
                tracing::warn!(%error, "can't read the host's conntrack, so resolved addresses stay allowed");
                return self.sweep_after(SWEEP_INTERVAL, Duration::ZERO);
            }
        };
        for (ifindex, Container { cache, sources, .. }) in &mut self.containers {
            if cache.sweep(now(), |ip| {
                sources.iter().any(|own| open.contains(&(*own, ip)))
            }) {
                self.stale.insert(*ifindex);
                self.unsaved.insert(*ifindex);
            }
        }
        for ifindex in Vec::from_iter(self.containers.keys().copied()) {
            self.schedule_sweep(ifindex);
        }
    }
}

/// Seconds on a clock that all agents since the boot share.
fn now() -> u64 {
    clock_gettime(ClockId::Boottime).tv_sec.unsigned_abs()
}
