//! Services and plain containers, and their form in Docker's API.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use overlay_lab::IMAGE;
use serde_json::{Value, json};

/// The ports on which every task listens.
pub const TARGETS: [u16; 2] = [80, 81];
/// As process 1, this ignores SIGTERM.
const COMMAND: [&str; 3] = ["/busybox", "sleep", "7200"];
/// An hour, in nanoseconds. No step takes that long.
const FOREVER: u64 = 3_600_000_000_000;

/// The names of a container's networks, each with the container's aliases there.
pub type Attachments = BTreeMap<String, BTreeSet<String>>;

/// How far an update gets.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Progress {
    /// It replaces all tasks at once.
    #[default]
    Complete,
    /// It replaces one task, and waits.
    Delayed,
    /// Its first task never passes a health check.
    Unhealthy,
}

/// A version of a service.
#[derive(Clone, Debug, Default)]
pub struct Spec {
    pub name: String,
    /// The service's first revision, which distinguishes it from earlier services with its name.
    pub service: u32,
    /// Identifies the tasks' part of the spec within a group.
    pub revision: u32,
    pub networks: Attachments,
    /// Target ports by published port.
    pub ports: BTreeMap<u16, u16>,
    pub is_dnsrr: bool,
    pub replicas: usize,
    /// The limit of replicas on one node.
    pub max_per_node: Option<usize>,
    pub starts_first: bool,
    pub progress: Progress,
}

impl Spec {
    /// Whether `name` is the service's name or one of its aliases on a network.
    pub fn has_name(&self, network: &str, name: &str) -> bool {
        let aliases = self.networks.get(network);
        aliases.is_some_and(|aliases| self.name == name || aliases.contains(name))
    }

    /// The body of a request that creates or updates the service in the group with this seed.
    pub fn to_json(&self, seed: u64) -> Value {
        let networks = (self.networks.iter())
            .map(|(network, aliases)| json!({"Target": network, "Aliases": aliases}));
        let ports = (self.ports.iter())
            .map(|(port, target)| json!({"PublishedPort": port, "TargetPort": target}));
        // The task is starting until its first check, so the check never has to run.
        let health_check = (self.progress == Progress::Unhealthy)
            .then(|| json!({"Test": ["CMD", "/busybox", "false"], "Interval": FOREVER}));
        let update_config = |stalls: bool| {
            json!({
                "Parallelism": u8::from(stalls),
                "Delay": if stalls { FOREVER } else { 0 },
                "Order": if self.starts_first { "start-first" } else { "stop-first" },
                "FailureAction": "continue",
            })
        };
        json!({
            "Name": self.name,
            "Labels": {"seed": seed.to_string(), "service": self.service.to_string()},
            "Mode": {"Replicated": {"Replicas": self.replicas}},
            "TaskTemplate": {
                "ContainerSpec": {
                    "Image": IMAGE,
                    "Command": COMMAND,
                    "Labels": {"revision": self.revision.to_string()},
                    "StopGracePeriod": FOREVER,
                    "Healthcheck": health_check,
                },
                "Networks": Vec::from_iter(networks),
                "Placement": {"MaxReplicas": self.max_per_node},
                "LogDriver": {"Name": "none"},
            },
            "EndpointSpec": {"Mode": self.mode(), "Ports": Vec::from_iter(ports)},
            "UpdateConfig": update_config(self.progress != Progress::Complete),
            "RollbackConfig": update_config(false),
        })
    }

    fn mode(&self) -> &'static str {
        if self.is_dnsrr { "dnsrr" } else { "vip" }
    }
}

impl fmt::Display for Spec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let order = if self.starts_first { "start" } else { "stop" };
        write!(f, "{} r{} x{}, ", self.name, self.revision, self.replicas)?;
        write!(f, "{}, {:?}, ", self.mode(), self.networks)?;
        write!(
            f,
            "ports {:?}, {order}-first, {:?}",
            self.ports, self.progress
        )
    }
}

/// A plain container, as from `docker run --link TARGET:ALIAS`.
#[derive(Clone, Debug)]
pub struct Plain {
    pub name: String,
    /// The index of its node.
    pub node: usize,
    pub networks: Attachments,
    pub link_target: String,
    pub link_alias: String,
}

impl Plain {
    /// The body of a request that creates the container.
    pub fn to_json(&self) -> Value {
        let link = format!("{}:{}", self.link_target, self.link_alias);
        let endpoints = (self.networks.iter())
            .map(|(network, aliases)| (network, json!({"Aliases": aliases, "Links": [link]})));
        json!({
            "Image": IMAGE,
            "Cmd": COMMAND,
            "HostConfig": {"NetworkMode": self.networks.keys().next()},
            "NetworkingConfig": {"EndpointsConfig": BTreeMap::from_iter(endpoints)},
        })
    }
}

/// What is done to both swarms.
pub enum Operation {
    Create(Spec),
    Scale(Spec),
    Update(Spec),
    /// Lets a delayed update go on.
    Resume(Spec),
    /// Has Swarm restore this previous spec.
    RollBack(Spec),
    Remove(String),
    /// Replaces the group's plain container.
    Run(Plain),
    /// Stops the dockerd of the node with this index for a moment.
    Stall(usize),
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Create(spec) => write!(f, "create {spec}"),
            Self::Scale(spec) => write!(f, "scale {} to {}", spec.name, spec.replicas),
            Self::Update(spec) => write!(f, "update {spec}"),
            Self::Resume(spec) => write!(f, "resume the update of {}", spec.name),
            Self::RollBack(spec) => write!(f, "roll back to {spec}"),
            Self::Remove(name) => write!(f, "remove {name}"),
            Self::Run(plain) => write!(f, "run {plain:?}"),
            Self::Stall(node) => write!(f, "stall dockerd on host{}", node + 1),
        }
    }
}
