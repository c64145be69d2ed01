//! Loads the nftables tables in the namespaces of Docker's containers, and reads them back.
//!
//! A container gets a table for each port that needs one, with a [`SandboxFilter`], a task's
//! [aliases for clients](super::aliases::add_for_task), and the [marks for its VPN](super::tunnels). Each table has a worker, because a change takes the
//! kernel some milliseconds.

mod bypass;
mod damage;
mod loader;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use futures_util::FutureExt as _;
use futures_util::future::{Shared, join_all};
use overlay_api::findings::Code;
use overlay_common::counters::DropReason;
use overlay_core::model::Vni;
use overlay_host::Error::{NamespaceGone, NoProcess};
use overlay_host::Netlink;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::desired::Port;
use crate::egress::Readiness;
use crate::filters::audit::BridgeFlows;
use crate::filters::sandbox::SandboxFilter;
use crate::local::{ContainerPort, Sandbox};
use crate::report::Report;
use damage::DamageWatch;
use loader::{Loader, Progress};

/// Limits the threads that load tables at the same time.
static THREADS: Semaphore = Semaphore::const_new(8);

/// The tables of all containers.
pub struct SandboxTables {
    host: Netlink,
    /// The namespaces in which Docker has started containers, by the ifindex of their ports.
    sandboxes: BTreeMap<u32, Sandbox>,
    /// Likewise by ifindex.
    workers: BTreeMap<u32, Worker>,
    /// Whether somebody runs `monitor`.
    is_watched: bool,
    /// See [`SandboxTables::policy_counts`].
    totals: Arc<Mutex<[u64; 2]>>,
}

/// The handle of a table's worker, which exits when this is dropped.
struct Worker {
    wanted: watch::Sender<Wanted>,
    /// The number of the last request that was handled, and what went wrong.
    applied: watch::Receiver<(u64, Option<String>)>,
    loader: Arc<Mutex<Loader>>,
}

#[derive(Clone)]
struct Wanted {
    /// Rises with each request.
    number: u64,
    port: ContainerPort,
    filter: Option<SandboxFilter>,
    has_aliases: bool,
    is_watched: bool,
    /// The host's table changes first, because it takes over from [`SandboxFilter::exempted`].
    host_table: Shared<Readiness>,
}

impl SandboxTables {
    /// Starts without any tables. Those of an earlier agent stay until their ports are set.
    pub fn new(host: &Netlink) -> SandboxTables {
        SandboxTables {
            host: host.clone(),
            sandboxes: BTreeMap::new(),
            workers: BTreeMap::new(),
            is_watched: false,
            totals: Arc::default(),
        }
    }

    /// Records where to find a new port's container until it runs.
    pub fn add_sandbox(&mut self, ifindex: u32, sandbox: Sandbox) {
        self.sandboxes.insert(ifindex, sandbox);
    }

    /// Sets the table of a port. It is loaded when the future from `host_table` has completed.
    pub fn set(
        &mut self,
        port: &Port,
        filter: Option<SandboxFilter>,
        host_table: impl FnOnce() -> Readiness,
    ) {
        let Port { port, host_ips, .. } = port;
        let has_aliases = port.mesh_ip.is_some() && !host_ips.is_empty();
        let worker = self.workers.get(&port.ifindex());
        let (is_current, number) = match worker.map(|worker| worker.wanted.borrow()) {
            Some(last) => {
                let is_same = last.filter == filter && last.has_aliases == has_aliases;
                let is_there = last.port.netns == port.netns
                    && last.port.sandbox == port.sandbox
                    && last.port.bridge.is_some() == port.bridge.is_some();
                (is_same && is_there, last.number + 1)
            }
            // An earlier agent may have left a table.
            None => (
                filter.is_none()
                    && port.mesh_ip.is_none()
                    && port.labels.foreign_networks().next().is_none(),
                1,
            ),
        };
        if is_current {
            return;
        }
        let wanted = Wanted {
            number,
            port: port.clone(),
            filter,
            has_aliases,
            is_watched: self.is_watched,
            host_table: host_table().shared(),
        };
        if let Some(worker) = worker {
            worker.wanted.send_replace(wanted);
            return;
        }
        let loader = Arc::new(Mutex::new(Loader::new(
            &self.host,
            port.endpoint.vni,
            self.sandboxes.remove(&port.ifindex()),
            &self.totals,
        )));
        let (wanted, requests) = watch::channel(wanted);
        let (done, applied) = watch::channel((0, None));
        tokio::spawn(run(Arc::clone(&loader), requests, done));
        self.workers.insert(
            port.ifindex(),
            Worker {
                wanted,
                applied,
                loader,
            },
        );
    }

    /// Forgets a port, and removes its table.
    pub fn remove(&mut self, ifindex: u32) {
        self.sandboxes.remove(&ifindex);
        if let Some(Worker { loader, wanted, .. }) = self.workers.remove(&ifindex) {
            spawn_blocking(move || loader.lock().unload(&wanted.borrow().port));
        }
    }

    /// Starts or stops to trace the packets that are denied on other drivers' networks.
    pub fn set_watched(&mut self, is_watched: bool) {
        self.is_watched = is_watched;
        for worker in self.on_foreign_networks() {
            worker.wanted.send_modify(|wanted| {
                (wanted.is_watched, wanted.number) = (is_watched, wanted.number + 1)
            });
        }
    }

    /// The headers of those packets.
    pub fn denied_packets(&self, limit: usize) -> impl Iterator<Item = (DropReason, Vec<u8>)> {
        let idle = self
            .on_foreign_networks()
            .filter_map(|worker| worker.loader.try_lock());
        idle.flat_map(move |mut loader| loader.denied_packets(limit))
            .take(limit)
    }

    /// Returns a job that adds the connections which the tables have recorded. It blocks its thread.
    pub fn take_audited(&self) -> impl FnOnce(BridgeFlows) -> BridgeFlows + Send + use<> {
        let audited = self.on_foreign_networks().filter(|worker| {
            worker
                .wanted
                .borrow()
                .filter
                .iter()
                .any(|filter| !filter.audited.is_empty())
        });
        let loaders = Vec::from_iter(audited.map(|worker| Arc::clone(&worker.loader)));
        move |mut all| {
            loaders
                .iter()
                .for_each(|loader| loader.lock().take_audited(&mut all));
            all
        }
    }

    fn on_foreign_networks(&self) -> impl Iterator<Item = &Worker> {
        self.workers
            .values()
            .filter(|worker| worker.wanted.borrow().has_foreign_networks())
    }

    /// Loads the tables again that have failed. With `all`, also restores those that were changed.
    pub fn retry(&self, all: bool) {
        for Worker {
            wanted, applied, ..
        } in self.workers.values()
        {
            if all || applied.borrow().1.is_some() {
                wanted.send_modify(|wanted| wanted.number += 1);
            }
        }
    }

    /// Completes once the filters of the selected ports are loaded, or only wait for Docker to create a
    /// namespace. Returns the first failure.
    pub fn enforced(&self, is_selected: impl Fn(u32) -> bool) -> Readiness {
        let workers = self.workers.iter().filter(|(ifindex, worker)| {
            is_selected(**ifindex) && worker.wanted.borrow().filter.is_some()
        });
        let all = join_all(workers.map(|(_, worker)| worker.applied()));
        async move { all.await.into_iter().flatten().next() }.boxed()
    }

    /// Returns a job that compares the tables with the kernel's. It blocks its thread.
    pub fn check(&self) -> impl Fn(&mut Report) + Send + use<> {
        let workers = self.workers.values();
        let all: Vec<_> = workers
            .map(|worker| (worker.problem(), worker.name(), Arc::clone(&worker.loader)))
            .collect();
        move |report| {
            for (problem, name, loader) in &all {
                if let Some(problem) = problem {
                    // A task's interfaces go before its port.
                    report.add_with(true, Code::ContainerRules, name, problem);
                } else if let Some(difference) = loader.lock().difference() {
                    report.add(Code::ContainerRules, name, difference);
                }
            }
        }
    }

    /// How many packets all tables have denied and audited, including the tables that are gone.
    pub fn policy_counts(&self) -> impl Future<Output = [u64; 2]> + Send + use<> {
        let loaders = self.workers.values().map(|worker| &worker.loader);
        let (loaders, totals): (Vec<_>, _) = (loaders.cloned().collect(), Arc::clone(&self.totals));
        let counted = spawn_blocking(move || loaders.iter().for_each(|one| one.lock().count()));
        counted.map(move |_| *totals.lock())
    }
}

impl Wanted {
    fn has_foreign_networks(&self) -> bool {
        self.filter.iter().any(|filter| !filter.foreign.is_empty())
    }
}

impl Worker {
    fn name(&self) -> String {
        self.wanted.borrow().port.endpoint.name.clone()
    }

    /// Why the last request is not in effect, if it isn't.
    fn problem(&self) -> Option<String> {
        let (number, problem) = self.applied.borrow().clone();
        let is_pending = number < self.wanted.borrow().number;
        problem.or(is_pending.then(|| "its nftables table is not loaded yet".to_owned()))
    }

    /// Waits for the last request, and returns what went wrong.
    fn applied(&self) -> impl Future<Output = Option<String>> + Send + use<> {
        let (name, wanted) = (self.name(), self.wanted.borrow().number);
        let mut applied = self.applied.clone();
        async move {
            let done = applied.wait_for(|(number, _)| *number >= wanted).await;
            Some(format!("container {name}: {}", done.ok()?.1.as_ref()?))
        }
    }
}

/// The name of a container's table for its port in a network.
pub(super) fn table_name(vni: Vni) -> String {
    format!("overlay-dp_{vni}")
}

async fn run(
    loader: Arc<Mutex<Loader>>,
    mut requests: watch::Receiver<Wanted>,
    done: watch::Sender<(u64, Option<String>)>,
) {
    let (started, mut awaits_namespace) = (Instant::now(), false);
    let mut damage = DamageWatch::new(&loader);
    loop {
        let wanted = requests.borrow_and_update().clone();
        if !awaits_namespace {
            wanted.host_table.clone().await;
        }
        let (loader, number) = (Arc::clone(&loader), wanted.number);
        let permit = THREADS.acquire().await;
        let applied = spawn_blocking(move || loader.lock().apply(&wanted, started.elapsed())).await;
        drop(permit);
        let applied = applied.unwrap_or_else(|panic| Err(panic.into()));
        awaits_namespace = matches!(applied, Ok(Progress::AwaitsNamespace));
        let awaits_docker = awaits_namespace || matches!(applied, Ok(Progress::AwaitsInterfaces));
        let is_applied = matches!(applied, Ok(Progress::Done));
        // A container that has ended needs no table.
        let error = applied
            .err()
            .filter(|error| !matches!(error.downcast_ref(), Some(NoProcess(_) | NamespaceGone(_))));
        let describe = |error| format!("can't load the nftables table in its namespace: {error:#}");
        done.send_replace((number, error.map(describe)));
        tokio::select! {
            changed = requests.changed() => if changed.is_err() { return },
            () = sleep(Sandbox::POLL_INTERVAL), if awaits_docker => {}
            () = damage.wait(), if is_applied => {}
        }
    }
}
