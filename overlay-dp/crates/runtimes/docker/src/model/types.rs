//! The model's inputs and actions.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use overlay_agent::{Bridge, Labels, SwarmTask};
use overlay_api::Publish;
use overlay_api::findings::Finding;
use overlay_core::model::{Ingress, SwarmService, Vni};

use super::GatewayBridge;
use crate::client::worker::AssignedTask;

/// Something that has happened. Strings are Docker's ids, unless they are called names.
#[derive(Debug)]
pub enum Input {
    /// Docker has created an endpoint.
    Created(String, Attachment),
    /// An endpoint had joined a container before this agent knew it.
    Restored {
        endpoint: String,
        is_bridged: bool,
        port: RestoredPort,
    },
    /// An endpoint is joining a container. Docker waits for an [`Action::Reply`].
    Join { endpoint: String, is_bridged: bool },
    /// An endpoint has left its container.
    Left(String),
    /// An endpoint is being deleted.
    Deleted(String),
    /// Docker's event stream has opened or closed.
    Connected(bool),
    /// Docker has stopped serving its API. At a shutdown, it stops all containers right after that.
    ApiClosed,
    /// A container has changed.
    ContainerChanged(String),
    /// A container has failed its health check for good. Swarm stops such a task, even if it recovers.
    ContainerUnhealthy(String),
    /// The Swarm service with this name has changed.
    ServiceChanged(String),
    /// A node, a network or a plugin has changed.
    SwarmChanged,
    /// A node has been updated. Docker doesn't say whether that is the start of a demotion.
    NodeUpdated,
    /// Swarm may have changed one of this node's tasks.
    TasksChanged,
    /// The cluster state has changed.
    Cluster(ClusterView),
    /// Swarm has committed a change, so it has a leader.
    SwarmCommitted,
    /// One of the cluster's managers has stopped responding. Its node may be Swarm's leader.
    ManagerLost,
    /// A job has ended.
    Done(Job, Result<Outcome, String>),
}

/// What the executor has to do.
#[derive(Debug)]
pub enum Action {
    /// Answer the Join of an endpoint.
    Reply(String, Result<(), String>),
    /// Do some work, and report the result with [`Input::Done`].
    Run(Job, Work),
}

/// Identifies work that must not run twice at the same time.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Job {
    Identify(String),
    /// Fails a Join that has taken too long. The model does this by itself.
    JoinTimeout(String),
    Port(String),
    Inspect(String),
    ListEndpoints(String),
    ListBridge,
    ReadTasks,
    /// Completes the withdrawal of an endpoint's task. The model does this by itself.
    Withdraw(String),
    Announce,
    Ping,
    /// Drains the tasks of a daemon that doesn't respond. The model does this by itself.
    SilenceTimeout,
    Sweep,
    Republish,
    Release(Leftover),
    Revive,
    /// By container.
    KillStranded(String),
    Everywhere,
    Swarm,
    Plugin,
    Nodes,
    Services,
}

/// The work of a [`Job`].
#[derive(Debug)]
pub enum Work {
    /// Find the container that an endpoint is joining.
    Identify(String, Attachment),
    /// Create an endpoint's port. Without a container, the port is closed.
    Attach(String, Option<Box<Container>>),
    /// Give an endpoint's port what is known about its container.
    Describe(String, Box<Container>, Option<Bridge>),
    /// Read an endpoint's container. Docker delays this while it starts the container.
    Inspect {
        endpoint: String,
        container: String,
        is_swarm: bool,
    },
    /// Read a network's endpoints.
    ListEndpoints(String),
    /// Read who is on Docker's gateway bridge.
    ListBridge,
    /// Read what Swarm has assigned to the tasks with these ids.
    ReadTasks(BTreeSet<String>),
    /// Announce the states of these endpoints' tasks, in this order.
    Announce(Vec<(String, SwarmTask)>),
    /// Check that Docker responds.
    Ping,
    /// List what may be left over.
    Sweep,
    /// Publish the recorded ports of all endpoints again.
    Republish,
    /// Release something that Docker no longer has.
    Release(Leftover),
    /// Start the containers that Docker couldn't start without an agent.
    Revive,
    /// Kill the task with this container if it runs without its networks.
    KillStranded(String),
    /// Create and remove the networks that every host's Docker has.
    Everywhere,
    /// Read this node's role in Swarm, and reconcile the cluster's networks with Swarm's.
    Swarm,
    /// Compare Swarm's nodes with the cluster's hosts.
    Nodes,
    /// Install or remove the managed plugin.
    Plugin { is_wanted: bool },
    /// Copy the Swarm services with these names to the cluster state, or all of them.
    Services(Option<BTreeSet<String>>),
}

/// The result of some [`Work`].
#[derive(Debug)]
pub enum Outcome {
    Done,
    /// Docker is restarting its containers, and doesn't serve its API yet.
    Unavailable,
    /// The container, unless Docker doesn't show it with this endpoint.
    Container(Option<Box<Container>>),
    /// The port is in place. `has_name` is false while another endpoint has the container's name.
    Port {
        is_identified: bool,
        has_name: bool,
    },
    /// The id and name of each endpoint's container, unless the network is gone.
    Endpoints(Option<BTreeMap<String, (String, String)>>),
    Bridge(GatewayBridge),
    /// By their ids, with `None` for those that Swarm has deleted.
    Tasks(BTreeMap<String, Option<AssignedTask>>),
    /// The services whose copies may change without an event.
    Unsettled(BTreeSet<String>),
    /// What is wrong with Swarm's nodes.
    Nodes(Vec<Finding>),
    Announced(Vec<(String, SwarmTask)>),
    /// The recorded networks, and the addresses without an endpoint.
    Swept {
        networks: Vec<String>,
        unused: Vec<Leftover>,
    },
    Swarm {
        is_member: bool,
        is_manager: bool,
        problems: Vec<Finding>,
    },
}

/// Something that is recorded for Docker.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Leftover {
    Endpoint(String),
    Network(String),
    /// An address in the cluster's network with this name. The serial tells it from a later lease.
    Address {
        network: String,
        offset: u32,
        serial: u64,
    },
}

/// An endpoint's place in one of Docker's networks.
#[derive(Clone, Debug)]
pub struct Attachment {
    pub network: String,
    pub ips: Vec<IpAddr>,
    /// Whether the network belongs to Swarm.
    pub is_swarm: bool,
}

/// The port that an earlier agent has left for an endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RestoredPort {
    Missing,
    /// The port's container has not been identified.
    Closed,
    /// It enforces its container's policies. A task that has been ready also has its announcement.
    Enforced(Option<SwarmTask>),
}

/// An endpoint's container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Container {
    pub id: String,
    pub name: String,
    /// The name of its service. One from a label may be invalid.
    pub service: Option<String>,
    /// Whether that is one of Swarm's.
    pub is_task: bool,
    /// Swarm's id of the task, as a label claims it.
    pub task_id: Option<String>,
    pub labels: Labels,
    /// Its address in Docker's ingress network.
    pub mesh: Option<IpNetwork>,
    pub running: Option<Running>,
}

/// What Docker only shows of a container once it runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Running {
    pub pid: u32,
    pub hostname: String,
    pub aliases: Vec<String>,
    /// The UDP ports that Docker publishes for it.
    pub udp_ports: Vec<Publish>,
    /// Whether it fails its health check, or has yet to pass the first one.
    pub is_unhealthy: bool,
}

/// The parts of the cluster state that the model depends on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterView {
    /// Swarm's networks whose services are copied to the cluster state, by Docker's id.
    pub with_copies: BTreeMap<String, (Vni, Ingress)>,
    /// The copies, by name.
    pub services: BTreeMap<String, SwarmService>,
    /// All networks, each with whether it is one of Swarm's that could be removed.
    pub networks: Vec<(Vni, bool)>,
    /// The networks that every host's Docker has.
    pub everywhere: Vec<Vni>,
    /// The numbers of hosts and of managers.
    pub hosts: (usize, usize),
    /// Whether any network has an egress policy.
    pub has_egress_policies: bool,
}
