//! Docker's network and IPAM driver, which the agent serves on a unix socket as a legacy plugin.
//! Its scope is local: each Docker creates its own network, and all that have the same
//! `-o overlay-dp.network=NAME` are one network.
//!
//! Docker calls the `plugin`. The `observer` reads what Docker doesn't tell plugins, the `model` decides,
//! and the `executor` acts.
//!
//! Swarm only accepts managed plugins, so there is a second driver, of global scope (`swarm`).

mod endpoints;
mod executor;
#[doc(hidden)]
pub mod fuzzing;
pub mod installation;
mod ipam;
#[cfg(test)]
mod labels_page_tests;
mod lifecycle;
mod model;
mod networks;
mod observer;
pub mod options;
mod plugin;
mod port_ranges;
mod records;
pub mod relay;
pub mod replacement;
mod swarm;
mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use overlay_agent::AgentHandle;
use overlay_agent::ingress::Sandbox;
use overlay_api::findings::{Code, Finding};
use overlay_core::model::HostId;
use overlay_docker_api as client;
pub use overlay_docker_api::SWARM_DRIVER;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use client::{Client, NodeState};
use endpoints::Endpoints;
use executor::Executor;
use ipam::Ipam;
use lifecycle::Lifecycle;
use model::{Input, Model, swarm_finding};
pub use networks::NetworkCreator;
use observer::Observer;
pub use observer::{
    BIND, SERVICE_LABEL, bound_port, is_service_label, unenforced_policies, unknown_label,
};
pub use overlay_docker_api::TaskCounts;
use records::Store;
use swarm::Swarm;
pub use swarm::explain::{Explanation, HostModeTask};
pub use swarm::{
    StaleCopies, hold_warnings, ingress_ports, local_tasks, network_refusals, promote,
    release_plugin, service_label_mistakes, uninstall, with_stand_in, withdraw_driver,
};
pub use wire::GENERIC;

/// The name of both drivers in Docker.
pub const DRIVER: &str = "overlay-dp";
/// The name of Docker's own overlay driver.
pub const DOCKERS_DRIVER: &str = "overlay";
/// Names the cluster's network, in `-o` and `--ipam-opt`.
pub const NETWORK_OPTION: &str = "overlay-dp.network";
/// Also creates the network in the Docker of every other host.
const EVERYWHERE_OPTION: &str = "overlay-dp.everywhere";
/// Value of [`EVERYWHERE_OPTION`] in networks that an agent has created in Docker.
const FOLLOWS: &str = "follows";
/// The VNI of the network, if the cluster doesn't have it yet.
const VNI_OPTION: &str = "overlay-dp.vni";
/// Encrypts the network. If the cluster already has it, it must be encrypted.
pub const ENCRYPTED_OPTION: &str = "encrypted";
/// Adds IPv6 to one of Swarm's networks. A stack file can't say `enable_ipv6`.
pub const IPV6_OPTION: &str = "overlay-dp.ipv6";
/// How the network handles broadcast and multicast, if the cluster doesn't have it yet.
const MULTICAST_OPTION: &str = "overlay-dp.multicast";
/// The network's default for traffic that no policy matches.
pub const DEFAULT_OPTION: &str = "overlay-dp.policy-default";

/// Begins the problem that `status` shows while this node can't offer [`SWARM_DRIVER`].
pub const DRIVER_FAILURE: &str = "can't offer the driver to Swarm";

/// How long `verify` waits for one of Docker's lists.
pub const LIST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a stopping agent waits for requests in progress.
const ANSWER_WAIT: Duration = Duration::from_secs(5);

/// How long a stopping agent waits for Docker's response, and then for its tasks to drain.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// How long Docker may take to say whether it is in a swarm. At boot, it may be waiting for this
/// agent.
const SWARM_TIMEOUT: Duration = Duration::from_secs(2);

/// The options of `attach` for Docker.
#[derive(Clone, Debug)]
pub struct Options {
    /// The plugin's socket; `None` to serve no plugin.
    pub plugin: Option<PathBuf>,
    /// The socket of Docker's API.
    pub daemon: PathBuf,
    /// Whether this host is known to have Docker, even before Docker uses our networks.
    pub is_required: bool,
}

/// What the agent's API may ask of the plugin.
pub struct Plugin(Arc<Executor>);

/// The running plugin.
pub struct Docker {
    plugin: Arc<Plugin>,
    stop: oneshot::Sender<()>,
    served: JoinHandle<()>,
    socket: PathBuf,
}

/// Marks the addresses that Docker has as used, and starts to serve it if `options` have a socket.
/// Without `resume`, the records in `state_dir` belong to another cluster and are ignored.
///
/// # Errors
/// Fails if the records can't be read or saved, or if the socket can't be created.
pub fn start(
    options: &Options,
    state_dir: &Path,
    agent: AgentHandle,
    resume: bool,
) -> Result<Option<Docker>> {
    let store = Store::open(state_dir, resume)?;
    store.keep(&agent.addresses, |name| {
        agent.cluster.state(|it| it.network_named(name).cloned())
    });
    let Some(socket) = &options.plugin else {
        return Ok(None);
    };
    let has_joined = !resume && agent.cluster.control().managers != [agent.cluster.me().id];
    store.update(|records| {
        records.socket = Some(socket.to_owned());
        records.is_unreached |= has_joined;
    })?;
    let listener = wire::http::listen(socket)?;
    let executor = Arc::new(assemble(agent, store, socket, options));
    let plugin = Arc::new(Plugin(Arc::clone(&executor)));
    let (stop, stopped) = oneshot::channel::<()>();
    let serve = async move {
        executor.restore().await?;
        let server = axum::serve(listener, plugin::router(Arc::clone(&executor)));
        tokio::select! {
            served = server.with_graceful_shutdown(async { drop(stopped.await) }) => served?,
            () = executor.run() => {}
        }
        anyhow::Ok(())
    };
    let served = tokio::spawn(async {
        if let Err(error) = serve.await {
            tracing::error!("the Docker plugin stopped unexpectedly: {error:#}");
        }
    });
    Ok(Some(Docker {
        plugin,
        stop,
        served,
        socket: socket.to_owned(),
    }))
}

fn assemble(agent: AgentHandle, store: Store, socket: &Path, options: &Options) -> Executor {
    let daemon = &*options.daemon;
    let (store, client) = (Arc::new(store), Arc::new(Client::new(daemon.to_owned())));
    let lifecycle = Arc::<Lifecycle>::default();
    let ipam = Arc::new(Ipam {
        agent: agent.clone(),
        store: Arc::clone(&store),
        pending_name: Mutex::default(),
    });
    let endpoints = Arc::new(Endpoints {
        agent: agent.clone(),
        store: Arc::clone(&store),
        client: Arc::clone(&client),
        ipam: Arc::clone(&ipam),
        lifecycle: Arc::clone(&lifecycle),
    });
    let creator = NetworkCreator {
        agent: agent.clone(),
        store: Arc::clone(&store),
        client: Arc::clone(&client),
        ipam: Arc::clone(&ipam),
        endpoints: Arc::clone(&endpoints),
        creating: tokio::sync::Mutex::default(),
    };
    Executor {
        is_docker_required: options.is_required,
        observer: Observer::new(&client),
        swarm: Swarm::new(&agent, &store, &client, socket, daemon),
        agent,
        store,
        client,
        lifecycle,
        ipam,
        endpoints,
        creator,
    }
}

/// Whether this is the name of one of our network drivers.
pub fn is_our_driver(driver: &str) -> bool {
    [DRIVER, SWARM_DRIVER].contains(&driver)
}

/// Checks that Docker answers, and returns whether this host is in a swarm.
///
/// # Errors
/// Returns an error if it doesn't answer in time.
pub async fn ask_swarm(options: &Options) -> anyhow::Result<bool> {
    let client = Client::new(options.daemon.clone());
    let info = tokio::time::timeout(SWARM_TIMEOUT, client.swarm()).await??;
    Ok(info.local_node_state != NodeState::Inactive)
}

/// Whether Docker says that this host is in a swarm.
pub async fn is_in_swarm(options: &Options) -> bool {
    ask_swarm(options).await.unwrap_or(false)
}

impl Docker {
    /// The plugin, for callers that create networks in Docker.
    pub fn plugin(&self) -> &Arc<Plugin> {
        &self.plugin
    }

    /// Drains Swarm's tasks if Docker is shutting down, which also stops an agent in a container. The agent must
    /// still take requests.
    pub async fn drain_if_stopping(&self) {
        let Executor {
            client, lifecycle, ..
        } = &*self.plugin.0;
        let has_ready_tasks = || lifecycle.read(Model::has_ready_tasks);
        if !has_ready_tasks() || client.responds(DRAIN_TIMEOUT).await {
            return;
        }
        lifecycle.submit(Input::ApiClosed);
        let started = Instant::now();
        while has_ready_tasks() && started.elapsed() < DRAIN_TIMEOUT {
            // The last pause lets the announcement reach the other hosts.
            tokio::time::sleep(DRAIN_TIMEOUT / 10).await;
        }
    }

    /// Finishes requests in progress, and removes the socket.
    pub async fn stop(mut self) {
        let _ = self.stop.send(());
        let _ = tokio::time::timeout(ANSWER_WAIT, &mut self.served).await;
        self.served.abort();
        remove_socket(&self.socket);
    }
}

/// Removes the socket of an agent that has crashed. It is not in the agent's own directories.
pub fn clean_up(state_dir: &Path) {
    if state_dir.join(records::FILE).exists()
        && let Ok(store) = Store::open(state_dir, true)
        && let Some(socket) = store.read(|records| records.socket.clone())
    {
        remove_socket(&socket);
    }
}

/// Also removes the directories that were created for the socket, if they are empty.
fn remove_socket(socket: &Path) {
    if let Err(error) = std::fs::remove_file(socket)
        && error.kind() != std::io::ErrorKind::NotFound
    {
        tracing::error!(
            socket = %socket.display(), %error,
            "can't remove the Docker plugin's socket"
        );
    }
    let dirs = socket.ancestors().skip(1).take(2);
    let plugins = |dir: &&Path| dir.ends_with("docker/plugins") || dir.ends_with("run/docker");
    for dir in dirs.take_while(plugins) {
        if std::fs::remove_dir(dir).is_err() {
            break;
        }
    }
}

impl Plugin {
    /// Creates the cluster's networks in Docker.
    pub fn networks(&self) -> &NetworkCreator {
        &self.0.creator
    }

    /// The names of running containers, each with a description of an ignored label or a lost interface.
    ///
    /// # Errors
    /// Fails if Docker doesn't answer.
    pub async fn verify_containers(&self) -> Result<Vec<(String, String)>> {
        if !self.0.lifecycle.read(|model| model.is_connected()) {
            // The agent waits a minute for a Docker that accepts connections and then hangs.
            let is_awaited = self.0.needs_docker() && self.0.client.daemon().await.is_ok();
            anyhow::ensure!(!is_awaited || self.responds().await, "no response in time");
            return Ok(Vec::new());
        }
        let is_known = |id: &str| {
            self.0
                .store
                .read(|records| records.endpoints.contains_key(id))
        };
        tokio::time::timeout(LIST_TIMEOUT, self.0.observer.container_problems(is_known)).await?
    }

    /// Describes the options of this Docker's own networks that have no effect.
    pub async fn verify_networks(&self) -> Vec<String> {
        if !self.0.lifecycle.read(|model| model.is_connected()) {
            return Vec::new();
        }
        let networks = self.0.store.read(|records| {
            let local = records
                .networks
                .iter()
                .filter(|(_, network)| !network.swarm);
            Vec::from_iter(local.map(|(id, network)| (id.clone(), network.name.clone())))
        });
        let mut all = Vec::new();
        let list = async {
            for (id, name) in networks {
                if let Ok(Some(theirs)) = self.0.observer.network(&id).await
                    && let Ok(wanted) = options::Wanted::of(&theirs)
                    && let Some(ours) = self
                        .0
                        .agent
                        .cluster
                        .state(|state| state.find_network(&name).cloned())
                {
                    all.extend(wanted.warnings(&ours));
                }
            }
        };
        // `verify_containers` reports a Docker that doesn't answer.
        let _ = tokio::time::timeout(LIST_TIMEOUT, list).await;
        all
    }

    /// Where Docker's ingress takes the published ports to. `None` if this node has no ingress.
    ///
    /// # Errors
    /// Fails if Docker doesn't answer.
    pub async fn ingress_sandbox(&self) -> Result<Option<Sandbox>> {
        if !self.0.lifecycle.read(|model| model.is_swarm_member()) {
            return Ok(None);
        }
        let found = self.0.observer.gateway_bridge().await?;
        let address = found
            .addresses
            .get("ingress-sbox")
            .and_then(|all| all.iter().copied().find(IpAddr::is_ipv4));
        let release = self.0.client.release().await?.unwrap_or_default();
        Ok(address.map(|address| Sandbox {
            bridge: found.ifname,
            address,
            release,
        }))
    }

    /// Whether Docker answers a request in time.
    pub async fn responds(&self) -> bool {
        self.0.client.responds(LIST_TIMEOUT).await
    }

    /// The id of this host's node. It is empty if Docker is in no swarm.
    ///
    /// # Errors
    /// Fails if Docker doesn't answer.
    pub async fn swarm_node(&self) -> Result<String> {
        Ok(self.0.client.swarm().await?.node_id)
    }

    /// On a manager of Swarm, says why the first existing one of these services has no ready task on our networks.
    /// Returns `None` if that is unknown.
    pub async fn explain_service(&self, names: &[&str]) -> Option<Explanation> {
        let explained = swarm::explain::explain_service(&self.0.client, names);
        self.on_manager(explained).await?
    }

    /// On a manager of Swarm, describes the tasks of the first existing one of these services that have failed
    /// lately, if there are any.
    pub async fn recent_failures(&self, names: &[&str]) -> Option<Explanation> {
        let found = swarm::explain::recent_failures(&self.0.client, names);
        self.on_manager(found).await?
    }

    /// On a manager of Swarm, how many tasks each service runs and should run, by its name.
    pub async fn task_counts(&self) -> Option<BTreeMap<String, TaskCounts>> {
        self.on_manager(self.0.client.task_counts()).await
    }

    /// Reads from Swarm. Returns `None` unless this is a manager that answers in time.
    async fn on_manager<T>(&self, read: impl Future<Output = anyhow::Result<T>>) -> Option<T> {
        if !self.0.lifecycle.read(|model| model.is_swarm_manager()) {
            return None;
        }
        tokio::time::timeout(LIST_TIMEOUT, read).await.ok()?.ok()
    }

    /// On a manager of Swarm, the hosts of the drained workers.
    pub fn drained_hosts(&self) -> BTreeSet<HostId> {
        self.0.swarm.drained_hosts.lock().clone()
    }

    /// On a manager of Swarm, the tasks that publish a port in host mode. Returns `None` if that is unknown.
    pub async fn host_mode_tasks(&self, protocol: &str, port: u16) -> Option<Vec<HostModeTask>> {
        let found = swarm::explain::host_mode_tasks(&self.0.client, protocol, port);
        self.on_manager(found).await
    }

    /// Describes this node's copies of networks that Swarm has removed.
    pub async fn verify_network_copies(&self) -> Vec<String> {
        if !self.0.lifecycle.read(|model| model.is_swarm_member()) {
            return Vec::new();
        }
        self.0.swarm.verify_network_copies().await
    }

    /// On a manager of Swarm, describes the VIPs and ports that differ from Swarm's current ones, and updates
    /// the nodes in [`Plugin::swarm_problems`].
    pub async fn verify_swarm(&self) -> Vec<String> {
        if !self.0.lifecycle.read(|model| model.is_swarm_manager()) {
            return Vec::new();
        }
        let swarm = &self.0.swarm;
        let found = async {
            let mut differences = swarm.verify_services().await?;
            differences.extend(installation::describe_duplicates(&self.0.client).await?);
            swarm.check_agents().await.map(|()| differences)
        }
        .await;
        found.unwrap_or_else(|error| {
            vec![format!("can't compare Swarm with the cluster: {error:#}")]
        })
    }

    /// What keeps Docker and Swarm on this host from working with the cluster.
    pub fn swarm_problems(&self) -> Vec<Finding> {
        let Executor {
            agent,
            lifecycle,
            observer,
            swarm,
            ..
        } = &*self.0;
        let mut all = lifecycle.read(|model| {
            let mut all = model.problems(Instant::now());
            if model.is_connected() {
                all.extend(swarm.problems(model.is_swarm_manager()));
            }
            all.extend(model.vips().filter_map(|(network, service, vip)| {
                let host = agent.cluster.state(|state| {
                    let network = swarm::find_network(state, network)
                        .filter(|_| state.service(service).is_none())?;
                    Some(
                        state
                            .host(state.owner(network.vni, network.offset_of(vip)?)?)?
                            .name
                            .clone(),
                    )
                })?;
                Some(swarm_finding(Code::SwarmService, format!(
                    "the VIP of '{service}' is not served, because host '{host}' has not returned \
                     {vip}: start its agent, or run 'overlay-dp host rm {host}' if it is gone"
                )))
            }));
            all
        });
        all.extend(
            agent
                .cluster
                .state(swarm::nearly_full_subnets)
                .into_iter()
                .map(|(_, text)| swarm_finding(Code::SubnetNearlyFull, text)),
        );
        let unreachable = observer.unreachable();
        all.extend(unreachable.map(|text| Finding::new(Code::DockerUnreachable, "Docker", text)));
        all.sort();
        all.dedup();
        all
    }
}
