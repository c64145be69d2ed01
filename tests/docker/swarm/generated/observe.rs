//! Snapshots of a swarm. They use Docker's API, because starting its CLI for each poll is too slow.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::docker::swarm::bed::EVENTUALLY;

/// The socket of a Docker daemon.
pub struct Api(pub PathBuf);

impl Api {
    /// Sends a request without a body. Returns `None` if the object is gone, or being removed.
    pub fn request(&self, method: &str, path: &str) -> Result<Option<String>> {
        let mut stream = UnixStream::connect(&self.0)?;
        stream.set_read_timeout(Some(EVENTUALLY))?;
        // With HTTP/1.0, the body isn't chunked, and ends with the connection.
        stream.write_all(format!("{method} {path} HTTP/1.0\r\n\r\n").as_bytes())?;
        let mut bytes = Vec::new();
        stream.read_to_end(&mut bytes)?;
        let response = String::from_utf8_lossy(&bytes);
        let (head, body) = response.split_once("\r\n\r\n").context("no response")?;
        let status = head.split(' ').nth(1).context("no status")?;
        if matches!(status, "404" | "409") {
            return Ok(None);
        }
        ensure!(status.starts_with('2'), "{method} {path}: {status} {body}");
        Ok(Some(body.to_owned()))
    }

    /// Returns an object, or null if it doesn't exist.
    pub fn get(&self, path: &str) -> Result<Value> {
        let body = self.request("GET", path)?;
        Ok(serde_json::from_str(body.as_deref().unwrap_or("null"))?)
    }

    /// Returns a list of objects.
    pub fn list(&self, path: &str) -> Result<Vec<Value>> {
        Ok(serde_json::from_value(self.get(path)?)?)
    }

    /// Returns the daemon's networks that belong to Swarm.
    pub fn networks(&self) -> Result<Vec<Value>> {
        let mut networks = self.list("/networks")?;
        networks.retain(|network| network["Scope"] == "swarm");
        Ok(networks)
    }

    /// Returns the ids of those of Swarm's networks whose names end with `suffix`.
    pub fn network_ids(&self, suffix: &str) -> Result<BTreeSet<String>> {
        let mut networks = self.networks()?;
        networks.retain(|network| text(&network["Name"]).ends_with(suffix));
        let ids = networks.iter().map(|network| network["Id"].to_string());
        Ok(ids.collect())
    }
}

/// The state of a swarm, in the format of Docker's API.
#[derive(Default)]
pub struct Snapshot {
    pub nodes: Vec<Value>,
    pub services: Vec<Value>,
    pub tasks: Vec<Value>,
    /// The manager's networks.
    pub networks: Vec<Value>,
    /// The workers' copies of networks.
    pub network_copies: Vec<Value>,
    /// Tasks' containers by task id, and plain ones by name. Each has its output in `Log`.
    containers: BTreeMap<String, Value>,
    /// How often each one-shot service has run.
    pub runs: BTreeMap<String, usize>,
}

impl Snapshot {
    /// Reads only the services and tasks.
    pub fn of_tasks(manager: &Api) -> Result<Self> {
        Ok(Self {
            services: manager.list("/services")?,
            tasks: manager.list("/tasks")?,
            ..Self::default()
        })
    }

    /// Adds everything else. The first daemon is the manager.
    pub fn complete(mut self, daemons: &[Api], runs: &Path) -> Result<Self> {
        self.nodes = daemons[0].list("/nodes")?;
        self.networks = daemons[0].networks()?;
        for worker in &daemons[1..] {
            self.network_copies.extend(worker.networks()?);
        }
        for daemon in daemons {
            self.read_containers(daemon)?;
        }
        for file in runs.read_dir()? {
            let file = file?;
            let count = std::fs::read_to_string(file.path())?.lines().count();
            self.runs
                .insert(file.file_name().to_string_lossy().into_owned(), count);
        }
        Ok(self)
    }

    fn read_containers(&mut self, daemon: &Api) -> Result<()> {
        for listed in daemon.list("/containers/json?all=1")? {
            let name = text(&listed["Names"][0]).trim_start_matches('/');
            // A running command's own containers have no logs.
            if name.starts_with("overlay-dp") || listed["Labels"]["overlay-dp-step"].is_string() {
                continue;
            }
            let path = format!("/containers/{}", text(&listed["Id"]));
            let mut container = daemon.get(&format!("{path}/json"))?;
            if let Some(log) = daemon.request("GET", &format!("{path}/logs?stdout=1"))? {
                container["Log"] = log.into();
                let task = listed["Labels"]["com.docker.swarm.task.id"].as_str();
                self.containers
                    .insert(task.unwrap_or(name).to_owned(), container);
            }
        }
        Ok(())
    }

    /// The service with this name, or null.
    pub fn service(&self, name: &str) -> &Value {
        let found = self
            .services
            .iter()
            .find(|service| service["Spec"]["Name"] == name);
        found.unwrap_or(&Value::Null)
    }

    /// The network with this name, or null.
    pub fn network(&self, name: &str) -> &Value {
        let found = self.networks.iter().find(|network| network["Name"] == name);
        found.unwrap_or(&Value::Null)
    }

    /// The plain container with this name, or null.
    pub fn container(&self, name: &str) -> &Value {
        self.containers.get(name).unwrap_or(&Value::Null)
    }

    /// A task's container, or null.
    pub fn container_of(&self, task: &Value) -> &Value {
        self.container(text(&task["ID"]))
    }

    /// Whether a task's container exists, and has its first line of output.
    pub fn has_log(&self, task: &Value) -> bool {
        text(&self.container_of(task)["Log"]).contains("started")
    }

    /// All tasks of a service, including those that have ended.
    pub fn tasks_of(&self, service: &str) -> Vec<&Value> {
        let id = &self.service(service)["ID"];
        self.tasks
            .iter()
            .filter(|task| !id.is_null() && task["ServiceID"] == *id)
            .collect()
    }

    /// A service's running tasks by slot. A global service's slots are node ids.
    pub fn slots(&self, service: &str) -> BTreeMap<String, &Value> {
        let running = self.tasks_of(service).into_iter().filter(|task| {
            task["Status"]["State"] == "running" && task["DesiredState"] == "running"
        });
        running
            .map(|task| {
                (
                    task.get("Slot").unwrap_or(&task["NodeID"]).to_string(),
                    task,
                )
            })
            .collect()
    }

    /// Whether a service runs exactly `count` tasks, and no other one is starting or stopping.
    pub fn is_stable(&self, service: &str, count: usize) -> bool {
        let active = self.tasks_of(service).into_iter().filter(|task| {
            match text(&task["Status"]["State"]) {
                "complete" | "shutdown" | "failed" | "rejected" | "orphaned" => false,
                "new" | "pending" => matches!(text(&task["DesiredState"]), "ready" | "running"),
                _ => true,
            }
        });
        active.count() == count
            && self.slots(service).len() == count
            && self.service(service)["UpdateStatus"]["State"] != "updating"
    }

    /// The values in a spec by their paths. Network ids become names, and empty values are omitted.
    pub fn flatten(&self, spec: &Value) -> BTreeMap<String, Value> {
        let (mut pending, mut values) = (vec![(String::new(), spec)], BTreeMap::new());
        while let Some((path, value)) = pending.pop() {
            match value {
                Value::Null => {}
                Value::Object(fields) => {
                    pending.extend(
                        fields
                            .iter()
                            .map(|(key, field)| (format!("{path}/{key}"), field)),
                    );
                }
                Value::Array(items) => {
                    let items = items.iter().enumerate();
                    pending.extend(items.map(|(index, item)| (format!("{path}/{index}"), item)));
                }
                _ => {
                    let network = self.networks.iter().find(|network| network["Id"] == *value);
                    values.insert(
                        path,
                        network.map_or(value, |network| &network["Name"]).clone(),
                    );
                }
            }
        }
        values
    }
}

/// A string's contents. Any other value counts as empty.
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Whether both values are UTC timestamps, and the first is earlier. The nodes share one clock.
pub fn is_earlier(first: &Value, second: &Value) -> bool {
    // Without the suffix, they sort as text, whatever the length of their fractions.
    let [first, second] = [first, second].map(|time| text(time).strip_suffix('Z'));
    first
        .zip(second)
        .is_some_and(|(first, second)| first < second)
}
