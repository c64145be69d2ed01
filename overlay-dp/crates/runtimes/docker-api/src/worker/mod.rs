//! Reads the tasks that Swarm has assigned to this node, from the file in which Docker keeps them.
//!
//! The API shows no task's ports, and on a worker no tasks at all. Nor is there an event when Swarm withdraws one.

mod bolt;
mod messages;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fs::File;
use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use ipnetwork::IpNetwork;
use prost::Message as _;

use crate::PublishedPort;
use messages::{INGRESS, PROTOCOLS, RUNNING, SHUTDOWN, Task, TaskStatus};

/// The file, below Docker's data directory.
pub const TASKS_FILE: &str = "swarm/worker/tasks.db";

/// One of this node's tasks.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AssignedTask {
    /// Whether Swarm wants it to stop, or it has ended.
    pub is_over: bool,
    /// Its ports in ingress mode.
    pub ports: Vec<PublishedPort>,
    /// Its places in networks, by their ids.
    pub networks: BTreeMap<String, TaskNetwork>,
}

/// A task's place in a network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TaskNetwork {
    /// Its addresses.
    pub ips: Vec<IpAddr>,
    /// The further names of its service.
    pub aliases: Vec<String>,
    /// Its service's VIP, unless that uses DNS round robin.
    pub vip: Option<IpAddr>,
}

/// Reads the tasks with these ids. One that Swarm has deleted is `None`. Blocks the thread.
///
/// # Errors
/// Fails if the file is missing, damaged, in another format, or no longer the one that Docker writes to.
pub fn read_tasks(
    path: &Path,
    ids: impl IntoIterator<Item = String>,
) -> Result<BTreeMap<String, Option<AssignedTask>>> {
    let file = File::open(path)?;
    let read = |id: String| read_task(&file, &id).map(|task| (id, task));
    let tasks: BTreeMap<_, _> = ids.into_iter().map(read).collect::<Result<_>>()?;
    // Docker holds an exclusive lock on its file. One without it can't tell a deleted task from a new one.
    ensure!(
        tasks.values().all(Option::is_some) || file.try_lock_shared().is_err(),
        "Docker no longer writes to it (if it was replaced, restart Docker)"
    );
    Ok(tasks)
}

fn read_task(file: &File, id: &str) -> Result<Option<AssignedTask>> {
    let records = bolt::view(file, |database, root| {
        let get = |bucket: &[u8], key| {
            database
                .get(bucket, key)?
                .with_context(|| format!("it lacks the key '{key}'"))
        };
        let Some(task) = database.get(&get(&get(root, "v1")?, "tasks")?, id)? else {
            return Ok(None);
        };
        Ok(Some((
            get(&task, "data")?,
            database.get(&task, "status")?.unwrap_or_default(),
        )))
    })?;
    let Some((task, status)) = records else {
        return Ok(None);
    };
    Ok(Some(convert(
        Task::decode(&*task)?,
        &TaskStatus::decode(&*status)?,
    )))
}

fn convert(task: Task, status: &TaskStatus) -> AssignedTask {
    let address = |text: &String| Some(text.parse::<IpNetwork>().ok()?.ip());
    let ports = task
        .endpoint
        .ports
        .iter()
        .filter(|port| port.publish_mode == INGRESS);
    let ports = ports.filter_map(|port| {
        Some(PublishedPort {
            protocol: (*PROTOCOLS.get(port.protocol as usize)?).to_owned(),
            target_port: port.target_port,
            published_port: port.published_port,
            ..PublishedPort::default()
        })
    });
    let networks = task.networks.into_iter().map(|attachment| {
        let (id, mut vips) = (attachment.network.id, task.endpoint.virtual_ips.iter());
        let network = TaskNetwork {
            ips: attachment.addresses.iter().filter_map(address).collect(),
            aliases: attachment.aliases,
            vip: vips
                .find(|vip| vip.network_id == id)
                .and_then(|vip| address(&vip.addr)),
        };
        (id, network)
    });
    AssignedTask {
        // A job's task runs with a desired state between these two.
        is_over: task.desired_state >= SHUTDOWN || status.state > RUNNING,
        ports: ports.collect(),
        networks: networks.collect(),
    }
}
