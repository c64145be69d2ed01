//! What the host's own network stack does for networks: masquerading outgoing traffic, and
//! forwarding published ports. A task of its own makes the changes, so nothing else has to wait for
//! them. It restores them when the kernel reports that another program has undone one.

mod aliases;
mod balanced;
mod bridge_ports;
mod conntrack;
mod events;
mod iptables;
mod marks;
mod matches;
mod needs;
mod obstacles;
mod parts;
mod pods;
mod published;
mod reconcile;
mod rules;
mod sandboxes;
mod shadowed;
mod sysctl;
mod table;
mod trace;
mod tunnels;
pub mod withdraw;

use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use overlay_api::findings::Code;
use overlay_api::trace::Step;
use overlay_api::{Instance, PortProtocol};
use overlay_common::counters::DropReason;
use overlay_host::Netlink;
use overlay_netfilter::nftables::Nftables;
use overlay_netfilter::trace::Traces;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep, sleep_until};

use events::{Due, Events};
use marks::Marks;
pub use parts::Owner;
use parts::Update;
use reconcile::Reconciler;
pub use rules::{EgressInterface, PortOptions, Rules};
pub use sandboxes::SandboxTables;
pub use trace::{Departure, Entry, misrouted_reply};

use crate::filters::audit::BridgeFlows;
use crate::filters::verdicts;

/// How often to check what the kernel sends no notification for.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The pause before a failed change is tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The pause after another program's change, which usually is one of several.
const SETTLE_TIME: Duration = Duration::from_millis(50);

/// The running task. Dropping this stops it, and leaves all rules in place.
pub struct Firewall {
    /// What has been set since the last commit.
    staged: Update,
    /// What has been committed, until the task takes it.
    committed: Arc<Mutex<Update>>,
    wanted: watch::Sender<Wanted>,
    /// The number of the last request that was handled, and what went wrong.
    applied: watch::Receiver<(u64, Option<String>)>,
    took_over: bool,
    /// The name of our nftables table.
    table: String,
    reconciler: Arc<Mutex<Reconciler>>,
    task: JoinSet<()>,
}

/// What the task is asked to do.
#[derive(Clone, Copy, Default)]
struct Wanted {
    /// Rises with each request. While it is 0, no rules have been set.
    number: u64,
    /// The number of the last request to check everything.
    check: u64,
}

impl Firewall {
    /// Starts the task. What an earlier agent left stays until the first commit.
    ///
    /// # Errors
    /// Returns an error if the file with the recorded changes can't be read.
    pub fn start(instance: &Instance, data_port: u16) -> Result<Firewall> {
        let reconciler = Reconciler::new(instance, data_port)?;
        let events = Events::subscribe(table::name(instance), reconciler.port())
            .context("can't subscribe to changes of the firewall")?;
        let took_over = reconciler.took_over();
        let reconciler = Arc::new(Mutex::new(reconciler));
        let (wanted, requests) = watch::channel(Wanted::default());
        let (done, applied) = watch::channel((0, None));
        let committed = Arc::<Mutex<Update>>::default();
        let shared = (Arc::clone(&reconciler), Arc::clone(&committed));
        let task = JoinSet::from_iter([run(shared, events, requests, done)]);
        Ok(Firewall {
            staged: Update::default(),
            committed,
            wanted,
            applied,
            took_over,
            table: table::name(instance),
            reconciler,
            task,
        })
    }

    /// Whether an earlier agent left rules, which still apply until new ones are set.
    pub fn took_over(&self) -> bool {
        self.took_over
    }

    /// Sets the rules of one object, from the next commit on.
    pub fn set(&mut self, owner: Owner, rules: Rules) {
        self.staged.parts.insert(owner, rules);
    }

    /// Has the task apply what has been set, all at once. See [`Rules::redirects`].
    pub fn commit(&mut self, redirects: bool) {
        let is_first = self.wanted.borrow().number == 0;
        if !is_first && self.staged.parts.is_empty() && self.staged.redirects == redirects {
            return;
        }
        self.staged.redirects = redirects;
        let mut committed = self.committed.lock();
        committed
            .parts
            .extend(std::mem::take(&mut self.staged.parts));
        committed.redirects = redirects;
        self.wanted.send_modify(|wanted| wanted.number += 1);
    }

    /// Checks and restores everything now, without waiting for a notification.
    pub fn check_now(&self) {
        self.wanted.send_if_modified(|wanted| {
            wanted.number += u64::from(wanted.number > 0);
            wanted.check = wanted.number;
            wanted.number > 0
        });
    }

    /// Waits until the rules that were last committed have been applied. Returns what went wrong, if
    /// anything.
    pub fn applied(&self) -> impl Future<Output = Option<String>> + Send + use<> {
        let wanted = self.wanted.borrow().number;
        let mut applied = self.applied.clone();
        async move {
            match applied.wait_for(|(number, _)| *number >= wanted).await {
                Ok(applied) => applied.1.clone(),
                Err(_) => Some("the agent is stopping".to_owned()),
            }
        }
    }

    /// Why the last attempt to apply the rules has failed, if it has.
    pub fn problem(&self) -> Option<String> {
        self.applied.borrow().1.clone()
    }

    /// How the host differs from the rules that were last committed, and what else keeps containers'
    /// traffic from passing it.
    pub fn differences(&self) -> impl Future<Output = Vec<(Code, String)>> + Send + use<> {
        let (applied, reconciler) = (self.applied(), Arc::clone(&self.reconciler));
        async move {
            if let Some(problem) = applied.await {
                return vec![(Code::Firewall, problem)];
            }
            let all = async {
                let (all, rules) = spawn_blocking(move || {
                    let mut snapshot = reconciler.lock().snapshot();
                    if snapshot.differences().is_empty() {
                        return (Vec::new(), snapshot.rules);
                    }
                    // The task may have changed the host since the snapshot. Only the lock tells
                    // its changes from those of another program.
                    let reconciler = reconciler.lock();
                    let mut snapshot = reconciler.snapshot();
                    (snapshot.differences(), snapshot.rules)
                })
                .await?;
                let all = all.into_iter().map(|problem| (Code::Firewall, problem));
                anyhow::Ok(all.chain(obstacles::find(&rules).await?).collect())
            };
            all.await
                .unwrap_or_else(|error| vec![(Code::Firewall, format!("{error:#}"))])
        }
    }

    /// How many packets policies have denied here since the table was loaded, and how many they would
    /// have without audit mode.
    pub fn policy_counts(&self) -> impl Future<Output = [u64; 2]> + Send + use<> {
        let table = self.table.clone();
        let read = move || Some(verdicts::counts(&mut Nftables::open().ok()?, &table));
        async {
            spawn_blocking(read)
                .await
                .ok()
                .flatten()
                .unwrap_or_default()
        }
    }

    /// The headers of such packets, while the rules are [watched](Rules::is_watched).
    pub fn denied_packets(&self, traces: &mut Traces, limit: usize) -> Vec<(DropReason, Vec<u8>)> {
        traces.read(&self.table, &verdicts::WATCHED, limit)
    }

    /// Takes the connections that Docker's gateway bridge has carried in audit mode.
    pub fn take_audited(&self) -> JoinHandle<BridgeFlows> {
        let reconciler = Arc::clone(&self.reconciler);
        spawn_blocking(move || reconciler.lock().take_audited())
    }

    /// The step of a trace in which this host, whose name is `here`, routes a container's packet.
    pub fn trace(
        &self,
        here: String,
        departure: Departure,
    ) -> impl Future<Output = Result<Step>> + Send + use<> {
        let (applied, reconciler) = (self.applied(), Arc::clone(&self.reconciler));
        async move {
            let Some(problem) = applied.await else {
                let snapshot = spawn_blocking(move || reconciler.lock().snapshot()).await?;
                return trace::step(&here, &snapshot.rules, &departure).await;
            };
            let says = format!("the host's rules are incomplete: {problem}");
            Ok(Step::new(&here, "host", false, says).advice("the agent keeps trying: see its log"))
        }
    }

    /// The steps of a trace in which a packet from outside reaches a published port of this host.
    pub fn trace_entry(
        &self,
        here: String,
        packet: (IpAddr, SocketAddr, PortProtocol),
    ) -> impl Future<Output = Result<Entry>> + Send + use<> {
        let (applied, reconciler) = (self.applied(), Arc::clone(&self.reconciler));
        async move {
            if let Some(problem) = applied.await {
                anyhow::bail!("the rules of {here} are incomplete: {problem}");
            }
            let snapshot = spawn_blocking(move || reconciler.lock().snapshot()).await?;
            trace::enter(&here, &snapshot.rules, packet).await
        }
    }

    /// Stops the task, once it has finished what it is applying.
    pub async fn stop(mut self) {
        self.task.abort_all();
        let reconciler = Arc::clone(&self.reconciler);
        // Waits for whoever holds the lock.
        let _ = spawn_blocking(move || drop(reconciler.lock())).await;
    }
}

async fn run(
    (reconciler, committed): (Arc<Mutex<Reconciler>>, Arc<Mutex<Update>>),
    mut events: Events,
    mut requests: watch::Receiver<Wanted>,
    done: watch::Sender<(u64, Option<String>)>,
) {
    let mut next_poll = Instant::now() + POLL_INTERVAL;
    loop {
        let (handled, last_problem) = done.borrow().clone();
        let mut due = Due::default();
        tokio::select! {
            Ok(()) = requests.changed() => {}
            () = sleep_until(next_poll) => {
                due = Due::SILENT;
                next_poll = Instant::now() + POLL_INTERVAL;
            }
            () = events.wait(&mut due) => {
                sleep(SETTLE_TIME).await;
                // This returns at once, with what has come meanwhile.
                events.wait(&mut due).await;
            }
        }
        let wanted = *requests.borrow_and_update();
        if wanted.number == 0 {
            continue;
        }
        if wanted.check > handled || last_problem.is_some() {
            due = Due::ALL;
        }
        let reconciler = Arc::clone(&reconciler);
        let update = {
            let mut committed = committed.lock();
            Update {
                parts: std::mem::take(&mut committed.parts),
                redirects: committed.redirects,
            }
        };
        let applied = spawn_blocking(move || reconciler.lock().apply(update, due));
        let applied = applied.await.unwrap_or_else(|panic| Err(panic.into()));
        let problem = applied.err().map(|error| format!("{error:#}"));
        if let Some(problem) = &problem {
            next_poll = Instant::now() + RETRY_INTERVAL;
            if last_problem.as_ref() != Some(problem) {
                tracing::error!("the rules for traffic out of networks are incomplete: {problem}");
            }
        }
        done.send_replace((wanted.number, problem));
    }
}

/// Whether an agent of this instance has recorded changes that weren't undone, or may have.
pub fn has_changed_host(instance: &Instance) -> bool {
    let is_new = matches!(instance.state_dir().try_exists(), Ok(false));
    !is_new && !Marks::load(instance).is_ok_and(|marks| marks.is_empty())
}

/// Undoes the changes that an agent of this instance made. Returns a line for each.
pub async fn restore_host(instance: &Instance, host: &Netlink) -> Vec<String> {
    if !instance.state_dir().exists() {
        return Vec::new();
    }
    let (instance, host) = (instance.clone(), host.clone());
    let undone = spawn_blocking(move || match Marks::load(&instance) {
        Ok(mut marks) => marks.undo(&instance, &host),
        Err(error) => vec![Err(error)],
    });
    let undone = undone.await.unwrap_or_else(|panic| vec![Err(panic.into())]);
    let log = |error: anyhow::Error| tracing::error!("{error:#}");
    undone
        .into_iter()
        .filter_map(|line| line.map_err(log).ok())
        .collect()
}
