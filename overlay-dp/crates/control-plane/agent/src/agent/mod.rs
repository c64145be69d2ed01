//! The event loop. It routes events to the components, and then runs the reconciler.

mod cleanup;
mod events;
mod handle;
mod start;
mod stop;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::Result;
use futures_util::FutureExt as _;
use futures_util::future::{LocalBoxFuture, OptionFuture};
use overlay_api::datapath::OnExit;
use overlay_cluster::{Cluster, Event};
use overlay_host::{HostEvent, Netlink};
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval};

use cleanup::Before;
pub use cleanup::clean_up_after_dead_agent;
pub use handle::{AgentHandle, ContainerPolicies};
use stop::Exit;

use crate::multicast;
use crate::options::Options;
use crate::policies::Pods;
use crate::process::{self, Lock, Signals};
use crate::reconciler::{Components, Reconciler};
use overlay_dataplane::TAKEOVER_POLL_INTERVAL;

/// How often next hops are confirmed, and what has failed is tried again.
const TICK: Duration = Duration::from_secs(15);
/// The most events of the cluster that are handled before the reconciler runs. A burst often changes
/// the same objects many times.
const BURST: usize = 1000;
/// Why the agent ends when the stream of cluster events does.
const CLUSTER_STOPPED: &str = "the control plane stopped unexpectedly";

/// The servers that take requests for the agent.
pub trait FrontEnds {
    /// Binds the addresses that may be taken, before the agent changes the host. Returns that of
    /// the status page.
    fn bind(&mut self) -> LocalBoxFuture<'_, Result<Option<SocketAddr>>>;

    /// Starts to serve. `is_resumed` says whether the state directory belongs to this cluster. No
    /// unused address is returned to the managers before this returns.
    fn start(&mut self, agent: AgentHandle, is_resumed: bool) -> Result<()>;

    /// Reports the tasks that stop together with the agent. The agent still takes requests meanwhile.
    fn drain_tasks(&self) -> LocalBoxFuture<'_, ()>;

    /// Stops the plugins of container engines. The agent no longer takes requests by then.
    fn stop_plugins(&mut self) -> LocalBoxFuture<'_, ()>;

    /// Removes the plugins that were installed in container engines, because the host leaves the
    /// cluster. Returns a line for each.
    fn uninstall_plugins(&mut self) -> LocalBoxFuture<'_, Vec<String>>;

    /// Stops the API, once it has answered the requests in progress.
    fn stop_api(&mut self) -> LocalBoxFuture<'_, ()>;
}

/// Work that an [`AgentHandle`] has the loop do.
type Call = Box<dyn for<'a> FnOnce(&'a mut Agent) -> LocalBoxFuture<'a, ()> + Send>;

/// Everything that the loop works on.
struct Agent {
    options: Options,
    cluster: Cluster,
    host: Netlink,
    parts: Components,
    reconciler: Reconciler,
    handle: AgentHandle,
    calls: mpsc::Receiver<Call>,
    cluster_events: mpsc::Receiver<Event>,
    host_events: mpsc::Receiver<HostEvent>,
    /// Where the status page and the metrics are served.
    metrics: Option<SocketAddr>,
    started: Instant,
    /// Whether all hosts had announced their endpoints at the last poll of the takeover.
    was_known: bool,
    /// Why the agent must end, if it must.
    exit: Option<Exit>,
    _lock: Lock,
}

/// Runs the agent until it is told to stop.
///
/// # Errors
/// Returns an error if the agent can't start. It is one line that says what to do, and nothing is
/// left behind.
pub fn run(options: Options, front_ends: &mut dyn FrontEnds) -> LocalBoxFuture<'_, Result<()>> {
    // The box makes the compiler generate the code here, and not again in each caller's crate.
    Box::pin(async move {
        overlay_host::caps::check_privileges()?;
        overlay_dataplane::bpf::require_features()?;
        // This comes before the lock, so that an installer doesn't stop the older agent for this one.
        overlay_dataplane::bpf::check_takeover(&options.instance.pin_dir())?;
        let mut signals = Signals::new()?;
        let instance = options.instance.clone();
        let lock = tokio::select! {
            lock = process::lock(&instance) => lock?,
            () = signals.received() => return Ok(()),
        };
        let before = Before::read(&instance);
        let started = tokio::select! {
            started = start::start(options, lock, front_ends) => Some(started),
            () = signals.received() => None,
        };
        let Some(Ok(mut agent)) = started else {
            front_ends.stop_plugins().await;
            front_ends.stop_api().await;
            before.restore(&instance).await;
            started.transpose()?;
            tracing::info!("stopped before the start was complete");
            return Ok(());
        };
        let mut exit = agent.serve(signals.received().boxed_local()).await;
        if matches!(exit, Exit::Signal) && agent.options.on_exit == OnExit::Keep {
            exit = agent.serve(front_ends.drain_tasks()).await;
            if matches!(exit, Exit::Signal) {
                exit = agent.finish_queries().await;
            }
        }
        agent.stop(exit, front_ends, signals).await
    })
}

impl Agent {
    /// Leaves new DNS queries to the next agent, and answers those in progress. That takes the loop,
    /// which allows the addresses in responses.
    async fn finish_queries(&mut self) -> Exit {
        self.parts.datapath.slow().hold_queries();
        let answered = self.parts.dns.hand_over();
        let exit = self.serve(answered.boxed_local()).await;
        self.parts.datapath.unset_socket();
        exit
    }

    /// The loop. It ends with [`Exit::Signal`] when `until` is ready.
    async fn serve(&mut self, mut until: LocalBoxFuture<'_, ()>) -> Exit {
        let mut tick = interval(TICK);
        tick.reset();
        let mut takeover = interval(TAKEOVER_POLL_INTERVAL);
        takeover.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            self.reconcile().await;
            if let Some(exit) = self.exit.take() {
                return exit;
            }
            let parts = &mut self.parts;
            let slow = parts.datapath.slow();
            let is_taking_over =
                parts.datapath.bpf().has_other_layouts() || parts.dns.resolver().is_learning();
            tokio::select! {
                Some(call) = self.calls.recv() => {
                    self.catch_up().await;
                    call(self).await;
                }
                Some(request) = parts.ports.next_request() => {
                    self.catch_up().await;
                    self.on_port_request(request).await;
                }
                event = self.cluster_events.recv() => match event {
                    Some(event) => self.on_cluster_burst(event).await,
                    None => self.fail(CLUSTER_STOPPED),
                },
                event = self.host_events.recv() => match event {
                    Some(event) => self.on_host(&event).await,
                    None => self.fail("the netlink event stream closed"),
                },
                due = parts.underlay.wait() => self.on_underlay(due).await,
                Some((ifindex, ready)) = parts.services.next_health_change() => {
                    parts.ports.set_ready(ifindex, ready, &parts.datapath);
                }
                () = parts.policies.wait() => parts.policies.enforce_saved(&mut parts.datapath),
                Some(()) = OptionFuture::from(parts.pods.as_mut().map(Pods::wait)) => {}
                () = parts.domains.wait() => {}
                () = parts.monitor.wait() => parts.monitor.stop(&mut parts.datapath, &mut parts.egress),
                () = parts.egress.wait() => {}
                () = parts.encryption.wait() => parts.encryption.end_hold(&self.cluster),
                () = slow.wait_for_updates() => parts.datapath.take_updates(),
                () = slow.wait_for_members() => {
                    multicast::announce_groups(&self.cluster, &parts.datapath);
                }
                () = self.reconciler.wait() => self.reconciler.restore_drifted(parts).await,
                _ = tick.tick() => self.on_tick().await,
                _ = takeover.tick(), if is_taking_over => self.on_takeover_poll(),
                () = &mut until => return Exit::Signal,
            }
        }
    }

    /// Applies all changes so far, each after the cluster's events that belong to it.
    async fn reconcile(&mut self) {
        while self.reconciler.run(&mut self.parts).await.is_err() {
            match self.cluster_events.recv().await {
                Some(event) => self.on_cluster_burst(event).await,
                None => return self.fail(CLUSTER_STOPPED),
            }
        }
    }

    /// Handles an event of the cluster, and those queued behind it.
    async fn on_cluster_burst(&mut self, first: Event) {
        self.on_cluster(first).await;
        self.drain_cluster_events().await;
    }

    /// Lets a request see what has happened before it was made.
    async fn catch_up(&mut self) {
        self.drain_cluster_events().await;
        self.reconciler.refresh_lans(&mut self.parts).await;
        self.reconcile().await;
    }

    async fn drain_cluster_events(&mut self) {
        for _ in 0..self.cluster_events.len().min(BURST) {
            if let Ok(event) = self.cluster_events.try_recv() {
                self.on_cluster(event).await;
            }
        }
    }

    /// Ends the agent for this reason, unless it already ends for another one.
    fn fail(&mut self, why: impl ToString) {
        self.exit.get_or_insert(Exit::Failed(why.to_string()));
    }
}
