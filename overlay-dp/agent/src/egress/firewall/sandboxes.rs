//! Loads the nftables tables in the namespaces of Docker's containers, and reads them back.
//!
//! A container gets a table for each port that needs one, with a [`SandboxFilter`] and a task's
//! [aliases for clients](aliases::add_for_task). Each table has a worker, because a change takes the
//! kernel some milliseconds.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures_util::FutureExt as _;
use futures_util::future::{Shared, join_all};
use ipnetwork::IpNetwork;
use nix::ifaddrs::getifaddrs;
use overlay_api::NetnsSpec;
use overlay_core::model::overlap;
use overlay_host::Error::{NamespaceGone, NoProcess};
use overlay_host::{Netlink, Netns};
use overlay_netfilter::nftables::{Nftables, Table};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::aliases;
use super::conntrack::address_of;
use super::reconcile::table_difference;
use crate::desired::Port;
use crate::egress::Readiness;
use crate::local::{ContainerPort, Sandbox, open_sandbox};
use crate::policies::nftables::sandbox::{Mesh, SandboxFilter};
use crate::policies::nftables::verdicts;
use crate::report::Report;

/// Limits the threads that load tables at the same time.
static THREADS: Semaphore = Semaphore::const_new(8);

/// The tables of all containers.
pub struct SandboxTables {
    host: Netlink,
    /// The namespaces in which Docker has started containers, by the ifindex of their ports.
    sandboxes: BTreeMap<u32, Sandbox>,
    /// Likewise by ifindex.
    workers: BTreeMap<u32, Worker>,
    /// The [counts](verdicts::counts) of all tables, including those that are gone.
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
    /// The host's table changes first, because it takes over from [`SandboxFilter::exempted`].
    host_table: Shared<Readiness>,
}

/// Changes and reads one table. Its methods block the thread.
struct Loader {
    host: Netlink,
    name: String,
    sandbox: Option<Sandbox>,
    loaded: Option<(Netns, Table)>,
    /// How much of the table's counts is included in `totals`.
    counted: [u64; 2],
    totals: Arc<Mutex<[u64; 2]>>,
}

impl SandboxTables {
    /// Starts without any tables. Those of an earlier agent stay until their ports are set.
    pub fn new(host: &Netlink) -> SandboxTables {
        SandboxTables {
            host: host.clone(),
            sandboxes: BTreeMap::new(),
            workers: BTreeMap::new(),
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
                (is_same && last.port.netns == port.netns, last.number + 1)
            }
            // An earlier agent may have left a table in a task.
            None => (filter.is_none() && port.mesh_ip.is_none(), 1),
        };
        if is_current {
            return;
        }
        let wanted = Wanted {
            number,
            port: port.clone(),
            filter,
            has_aliases,
            host_table: host_table().shared(),
        };
        if let Some(worker) = worker {
            worker.wanted.send_replace(wanted);
            return;
        }
        let loader = Arc::new(Mutex::new(Loader {
            host: self.host.clone(),
            name: format!("overlay-dp_{}", port.endpoint.vni),
            sandbox: self.sandboxes.remove(&port.ifindex()),
            loaded: None,
            counted: [0; 2],
            totals: Arc::clone(&self.totals),
        }));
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

    /// Forgets a port. Its table goes with the container's namespace.
    pub fn remove(&mut self, ifindex: u32) {
        self.sandboxes.remove(&ifindex);
        self.workers.remove(&ifindex);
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
                    report.add_with(true, "kernel", name, problem);
                } else if let Some(difference) = loader.lock().difference() {
                    report.add("kernel", name, difference);
                }
            }
        }
    }

    /// The [counts](verdicts::counts) of all tables.
    pub fn policy_counts(&self) -> impl Future<Output = [u64; 2]> + Send + use<> {
        let loaders = self.workers.values().map(|worker| &worker.loader);
        let (loaders, totals): (Vec<_>, _) = (loaders.cloned().collect(), Arc::clone(&self.totals));
        let counted = spawn_blocking(move || loaders.iter().for_each(|one| one.lock().count()));
        counted.map(move |_| *totals.lock())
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

async fn run(
    loader: Arc<Mutex<Loader>>,
    mut requests: watch::Receiver<Wanted>,
    done: watch::Sender<(u64, Option<String>)>,
) {
    let (started, mut awaits_namespace) = (Instant::now(), false);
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
        awaits_namespace = matches!(applied, Ok(false));
        // A container that has ended needs no table.
        let error = applied
            .err()
            .filter(|error| !matches!(error.downcast_ref(), Some(NoProcess(_) | NamespaceGone(_))));
        let describe = |error| format!("can't load the nftables table in its namespace: {error:#}");
        done.send_replace((number, error.map(describe)));
        tokio::select! {
            changed = requests.changed() => if changed.is_err() { return },
            () = sleep(Sandbox::POLL_INTERVAL), if awaits_namespace => {}
        }
    }
}

impl Loader {
    /// Makes the kernel's table match. Returns false if Docker has yet to create the namespace.
    fn apply(&mut self, wanted: &Wanted, waited: Duration) -> Result<bool> {
        let mut table = Table::default();
        let inside = if matches!(wanted.port.netns, NetnsSpec::Pid(_)) {
            let inside = Handle::current().block_on(wanted.port.open_container(&self.host))?;
            inside.run(|| add_for_running(&mut table, wanted))??;
            inside
        } else if wanted.filter.is_none() && self.loaded.is_none() {
            return Ok(true);
        } else {
            let sandbox = self.sandbox.as_ref().context("its process is unknown")?;
            let Some(inside) = open_sandbox(&sandbox.path)? else {
                ensure!(
                    waited < Sandbox::TIMEOUT,
                    "{} does not exist",
                    sandbox.path.display()
                );
                return Ok(false);
            };
            if let Some(filter) = &wanted.filter {
                let own = filter.mesh_ip.map(|ip| sandbox.mesh.unwrap_or(ip.into()));
                filter.add_to(&mut table, own.map(Mesh::Expected));
            }
            inside
        };
        self.count();
        inside.run(|| self.load(&table))??;
        self.loaded = (!table.chains.is_empty()).then_some((inside, table));
        Ok(true)
    }

    /// Loads a table into the thread's namespace.
    fn load(&mut self, table: &Table) -> Result<()> {
        let (mut nftables, name) = (Nftables::open()?, &self.name);
        if table.chains.is_empty() {
            if nftables.has_table(name)? {
                nftables.remove(name)?;
            }
        } else if let Some((_, before)) = &self.loaded
            && table_difference(&mut nftables, name, before).is_none()
        {
            nftables.update(name, before, table)?;
        } else {
            nftables.replace(name, table)?;
        }
        let counts = verdicts::counts(&mut nftables, name);
        self.counted = [0, 1].map(|index| counts[index].min(self.counted[index]));
        Ok(())
    }

    /// Describes how the kernel's table differs from the one that was loaded.
    fn difference(&self) -> Option<String> {
        let (inside, table) = self.loaded.as_ref()?;
        let compare = || table_difference(&mut Nftables::open().ok()?, &self.name, table);
        Some(format!("its {}", inside.run(compare).ok()??))
    }

    /// Adds to the totals what the table has counted since the last call.
    fn count(&mut self) {
        let read = || Nftables::open().map(|mut open| verdicts::counts(&mut open, &self.name));
        if let Some((inside, table)) = &self.loaded
            && table.chains.contains_key(verdicts::DENIED)
            && let Ok(Ok(counts)) = inside.run(read)
        {
            for (index, total) in self.totals.lock().iter_mut().enumerate() {
                // A container with CAP_NET_ADMIN can set its counters to anything.
                *total = total.saturating_add(counts[index].saturating_sub(self.counted[index]));
            }
            self.counted = counts;
        }
    }
}

/// Adds the chains for a container that has all its interfaces. The thread must be in its namespace.
fn add_for_running(table: &mut Table, wanted: &Wanted) -> Result<()> {
    let addresses = ipv4_addresses()?;
    let find = |ip: IpAddr| {
        let found = addresses.iter().find(|(_, address)| address.ip() == ip);
        found.with_context(|| format!("it has no interface with {ip}"))
    };
    if let Some(filter) = &wanted.filter {
        let mesh = filter.mesh_ip.map(find).transpose()?;
        filter.add_to(table, mesh.map(|(ifname, _)| Mesh::Named(ifname)));
    }
    if let Some(ip) = wanted.port.routable_ips().find(|_| wanted.has_aliases) {
        let (ifname, own) = find(ip)?;
        let others = addresses.iter().map(|(_, address)| *address);
        let others: Vec<_> = others.filter(|other| !overlap(*other, *own)).collect();
        aliases::add_for_task(table, ifname, *own, &others);
    }
    Ok(())
}

/// The interfaces of the thread's namespace with their IPv4 addresses, except for loopback addresses.
fn ipv4_addresses() -> Result<Vec<(String, IpNetwork)>> {
    let entries = getifaddrs()?.filter_map(|entry| {
        let ip = address_of(&entry).filter(|ip| !ip.is_loopback())?;
        let mask = entry.netmask?.as_sockaddr_in()?.ip();
        Some((
            entry.interface_name,
            IpNetwork::with_netmask(ip, mask.into()).ok()?,
        ))
    });
    Ok(entries.collect())
}
