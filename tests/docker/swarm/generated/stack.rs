//! A generated stack, and its stack file.

use std::path::PathBuf;

use serde_json::{Value, json};

/// Containers end after this many seconds, even if their daemon is gone.
pub const LIFETIME: u32 = 4 * 3600;
/// Swarm's default number of tasks that it keeps for each slot.
const TASK_HISTORY: usize = 5;

/// The values in a stack file that depend on the lab.
pub struct Environment {
    /// The tasks' image. Its tag `volume` declares a volume at /data.
    pub image: String,
    /// A directory that all nodes share. Each run of a one-shot service appends a line to its file.
    pub runs: PathBuf,
    /// The nodes' names.
    pub hostnames: Vec<String>,
    /// Each node's memory, in bytes.
    pub memory: u64,
}

/// Services that share a default network.
#[derive(Default)]
pub struct Stack {
    pub name: String,
    /// The first one is a server.
    pub services: Vec<Service>,
    /// The first three bytes of the default network's subnet, unless Swarm chooses it.
    pub prefix: Option<String>,
    /// Whether the second network stays with Docker's driver.
    pub keeps_second_network: bool,
    /// Whether each deployment has a new registry token.
    pub has_token: bool,
    /// Whether it is deployed a second time before it moves.
    pub is_deployed_twice: bool,
    pub plain: Option<Plain>,
}

/// A container from `docker run` on the stack's default network.
#[derive(Debug)]
pub struct Plain {
    pub name: String,
    pub kind: PlainKind,
    pub host: usize,
}

/// The state of a plain container.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum PlainKind {
    Running,
    RunningAtFixedAddress,
    Stopped,
    /// Its only start has failed, because its port was in use at that time.
    NeverStarted,
}

/// A service of a stack.
#[derive(Default)]
pub struct Service {
    /// The name in Swarm, which begins with the stack's.
    pub name: String,
    /// `None` for a global service.
    pub replicas: Option<usize>,
    /// Whether it is scaled up and down again, so that only slot 2 is left.
    pub lacks_first_slot: bool,
    pub is_one_per_node: bool,
    /// Whether its tasks finish at once. Otherwise it is a server.
    pub is_one_shot: bool,
    pub volume: Volume,
    pub restart_condition: &'static str,
    pub max_attempts: Option<usize>,
    /// The reserved share of a node's memory.
    pub reserved_percent: Option<u64>,
    /// The numbers of the only hosts on which it may run, if there are any.
    pub nodes: Vec<usize>,
    pub host_port: Option<u16>,
    pub has_health_check: bool,
    /// How long a task takes to exit after SIGTERM.
    pub stop_seconds: u32,
    pub starts_first: bool,
    pub has_vip: bool,
    pub has_second_network: bool,
}

/// What a server has at /data.
#[derive(Clone, Copy, Default, PartialEq)]
pub enum Volume {
    #[default]
    None,
    Tmpfs,
    Named,
    PerSlot,
    Bind,
    Anonymous,
    /// Only the image declares it.
    Image,
    /// Only the image declares it, and the task writes no file.
    EmptyImage,
}

impl Volume {
    /// Whether the next task on the same node finds the files.
    pub fn is_persistent(self) -> bool {
        matches!(self, Self::Named | Self::PerSlot | Self::Bind)
    }

    /// Whether files stay behind in the previous task's volume.
    pub fn stays_behind(self) -> bool {
        matches!(self, Self::Anonymous | Self::Image)
    }

    /// Whether nothing is stored on the node.
    pub fn is_stateless(self) -> bool {
        matches!(self, Self::None | Self::Tmpfs)
    }
}

impl Stack {
    /// The services that keep running.
    pub fn servers(&self) -> impl Iterator<Item = &Service> {
        self.services.iter().filter(|service| !service.is_one_shot)
    }

    /// The names of the networks that change their driver.
    pub fn moving_networks(&self) -> Vec<String> {
        let mut names = vec![format!("{}_default", self.name)];
        let mut services = self.services.iter();
        if services.any(|service| service.has_second_network) && !self.keeps_second_network {
            names.push(format!("{}_second", self.name));
        }
        names
    }

    /// The stack file, with one line for each service.
    pub fn file(&self, environment: &Environment) -> String {
        let mut file = "services:\n".to_owned();
        for service in &self.services {
            let key = &service.name[self.name.len() + 1..];
            file += &format!("  {key}: {}\n", service.definition(environment));
        }
        let mut networks = json!({"default": {"attachable": self.plain.is_some()}, "second": {}});
        if let Some(prefix) = &self.prefix {
            networks["default"]["ipam"] = json!({"config": [{"subnet": format!("{prefix}.0/24")}]});
        }
        let volumes = json!({"named": {}, "slot": {"name": "{{.Service.Name}}-{{.Task.Slot}}"}});
        file + &format!("networks: {networks}\nvolumes: {volumes}\n")
    }
}

impl Service {
    /// Whether a pause updates it one task at a time, because its replicas have data on several nodes.
    pub fn keeps_running(&self) -> bool {
        self.volume.is_persistent() && self.nodes.len() > 1
    }

    /// The number of tasks that Swarm keeps for each slot.
    pub fn task_history(&self) -> usize {
        self.max_attempts
            .map_or(TASK_HISTORY, |attempts| attempts + 1)
    }

    fn definition(&self, environment: &Environment) -> Value {
        let mut service = json!({
            "image": environment.image,
            "init": true,
            "command": ["/bin/sh", "-c", self.script()],
            "environment": {"TASK": "{{.Task.ID}}"},
            "stop_grace_period": if self.stop_seconds > 5 { "2m" } else { "15s" },
            "deploy": self.deploy_section(environment),
        });
        match self.volume {
            Volume::None if self.is_one_shot => {
                service["volumes"] = json!([format!("{}:/runs", environment.runs.display())]);
            }
            Volume::None => {}
            Volume::Tmpfs => service["volumes"] = json!([{"type": "tmpfs", "target": "/data"}]),
            Volume::Named => service["volumes"] = json!(["named:/data"]),
            Volume::PerSlot => service["volumes"] = json!(["slot:/data"]),
            Volume::Bind => service["volumes"] = json!([format!("/var/lib/{}:/data", self.name)]),
            Volume::Anonymous => service["volumes"] = json!(["/data"]),
            Volume::Image | Volume::EmptyImage => {
                service["image"] = json!(format!("{}:volume", environment.image));
            }
        }
        if self.has_second_network {
            service["networks"] = json!({"default": {}, "second": {"aliases": ["member"]}});
        }
        if let Some(port) = self.host_port {
            service["ports"] = json!([{"mode": "host", "published": port, "target": 80}]);
        }
        if self.has_health_check {
            service["healthcheck"] = json!({
                "test": ["CMD", "/busybox", "test", "-e", "/ready"],
                "start_period": "2m",
                "start_interval": "1s",
            });
        }
        service
    }

    fn deploy_section(&self, environment: &Environment) -> Value {
        let mut deploy = json!({
            "endpoint_mode": if self.has_vip { "vip" } else { "dnsrr" },
            "restart_policy": {
                "condition": self.restart_condition,
                // The first slot must stay down until it is scaled away.
                "delay": if self.lacks_first_slot { "20s" } else { "1s" },
            },
            "update_config": {
                "order": if self.starts_first { "start-first" } else { "stop-first" },
                "monitor": "500ms",
            },
        });
        match self.replicas {
            Some(replicas) => deploy["replicas"] = json!(replicas),
            None => deploy["mode"] = json!("global"),
        }
        if self.is_one_shot {
            // The first task that finishes pauses the update, which would then skip the others.
            deploy["update_config"]["parallelism"] = json!(0);
        }
        if let Some(attempts) = self.max_attempts {
            deploy["restart_policy"]["max_attempts"] = json!(attempts);
        }
        if let Some(percent) = self.reserved_percent {
            let bytes = environment.memory / 100 * percent;
            deploy["resources"]["reservations"]["memory"] = json!(bytes.to_string());
        }
        if !self.nodes.is_empty() {
            let others = (1..)
                .zip(&environment.hostnames)
                .filter(|(number, _)| !self.nodes.contains(number));
            deploy["placement"]["constraints"] = others
                .map(|(_, name)| format!("node.hostname != {name}"))
                .collect();
        }
        if self.is_one_per_node {
            deploy["placement"]["max_replicas_per_node"] = json!(1);
        }
        deploy
    }

    /// A server creates a file named after its task, and logs `started` with all files that it has.
    fn script(&self) -> String {
        if self.is_one_shot {
            return format!("echo $$TASK >>/runs/{}; echo started", self.name);
        }
        let mut script = format!("trap '/busybox sleep {}; exit 0' TERM; ", self.stop_seconds);
        if self.volume.is_persistent() || self.volume.stays_behind() {
            script += "echo rows >/data/$$TASK; ";
        }
        if self.has_health_check {
            script += "/busybox sleep 2; : >/ready; ";
        }
        script + &format!("echo started /data/*; /busybox sleep {LIFETIME} & wait")
    }
}
