//! What a migration needs to know about a service.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use overlay_docker::client::{Client, Node, items, text};
use serde_json::{Value, json};

/// A service as Docker's API has it.
#[derive(Clone, Debug)]
pub struct Service {
    pub object: Value,
    /// Its tasks, except those on nodes that are down.
    pub tasks: Vec<Value>,
}

/// Lists the services on any of these networks, by name.
pub async fn on_networks(
    client: &Client,
    networks: &[&Value],
    nodes: &[Node],
) -> Result<Vec<Service>> {
    let all: Vec<Value> = client
        .get("/services?status=true")
        .await?
        .context("can't list Swarm's services")?;
    let mut all = Vec::from_iter(all.into_iter().map(|object| Service {
        object,
        tasks: Vec::new(),
    }));
    all.retain(|service| networks.iter().any(|network| service.is_on(network)));
    all.sort_by(|a, b| a.name().cmp(b.name()));
    if all.is_empty() {
        return Ok(all);
    }
    let ids = Vec::from_iter(all.iter().map(|service| &service.object["ID"]));
    let mut tasks = client.list("tasks", json!({"service": ids})).await?;
    tasks.retain(|task| {
        text(&task["NodeID"]).is_empty()
            || nodes
                .iter()
                .any(|node| task["NodeID"] == node.id && node.is_ready)
    });
    for Service { object, tasks: own } in &mut all {
        own.extend(tasks.extract_if(.., |task| task["ServiceID"] == object["ID"]));
    }
    Ok(all)
}

/// The networks in a service's spec, with its aliases and options in each.
pub fn attachments(spec: &Value) -> std::slice::Iter<'_, Value> {
    // Older clients put them at the top.
    items(
        spec["TaskTemplate"]
            .get("Networks")
            .unwrap_or(&spec["Networks"]),
    )
}

pub fn names<'a>(services: impl IntoIterator<Item = &'a Service>) -> String {
    Vec::from_iter(services.into_iter().map(Service::name)).join(", ")
}

impl Service {
    pub fn spec(&self) -> &Value {
        &self.object["Spec"]
    }

    pub fn name(&self) -> &str {
        text(&self.spec()["Name"])
    }

    pub fn labels(&self) -> impl Iterator<Item = &String> {
        self.spec()["Labels"]
            .as_object()
            .into_iter()
            .flat_map(|labels| labels.keys())
    }

    pub fn is_on(&self, network: &Value) -> bool {
        attachments(self.spec()).any(|attachment| attachment["Target"] == network["Id"])
    }

    /// `None` for a global service or a job.
    pub fn replicas(&self) -> Option<u64> {
        self.spec()["Mode"]["Replicated"]["Replicas"].as_u64()
    }

    pub fn desired_tasks(&self) -> usize {
        self.object["ServiceStatus"]["DesiredTasks"]
            .as_u64()
            .unwrap_or(0) as usize
    }

    /// Whether it takes requests from outside, as a proxy does.
    pub fn is_front(&self) -> bool {
        items(&self.object["Endpoint"]["Ports"]).len() > 0 || self.is_traefik()
    }

    pub fn is_traefik(&self) -> bool {
        let container = self.container();
        let image = text(&container["Image"])
            .rsplit('/')
            .next()
            .unwrap_or_default();
        image.starts_with("traefik")
            || ["Command", "Args"]
                .iter()
                .flat_map(|key| items(&container[key]))
                .any(|word| text(word).contains("--providers."))
    }

    pub fn has_traefiks_labels(&self) -> bool {
        self.labels().any(|key| key.starts_with("traefik."))
    }

    /// Whether an update leaves it without a task for a moment.
    pub fn is_down_in_updates(&self) -> bool {
        let config = &self.spec()["UpdateConfig"];
        let at_once = config["Parallelism"].as_u64().unwrap_or(1) as usize;
        (config["Order"] != "start-first" || self.needs_its_place())
            && self.desired_tasks() > 0
            && (at_once == 0 || at_once >= self.desired_tasks())
    }

    /// Whether a node may have no room for a second task, so that `start-first` would wait forever.
    pub fn needs_its_place(&self) -> bool {
        let is_fixed = |port: &Value| {
            port["PublishMode"] == "host" && port["PublishedPort"].as_u64() > Some(0)
        };
        let limit = self.spec()["TaskTemplate"]["Placement"]["MaxReplicas"]
            .as_u64()
            .unwrap_or(0) as usize;
        items(&self.spec()["EndpointSpec"]["Ports"]).any(is_fixed)
            || limit > 0 && limit * self.nodes().len() <= self.desired_tasks()
    }

    /// The ids of the nodes that have its tasks.
    pub fn nodes(&self) -> BTreeSet<&str> {
        self.current_tasks()
            .map(|task| text(&task["NodeID"]))
            .filter(|id| !id.is_empty())
            .collect()
    }

    /// Whether Swarm could move its tasks away from their data.
    pub fn needs_pinning(&self) -> bool {
        self.replicas().is_some()
            && self.local_mounts().next().is_some()
            && !self.nodes().is_empty()
    }

    pub fn is_updating(&self) -> bool {
        matches!(
            text(&self.object["UpdateStatus"]["State"]),
            "updating" | "rollback_started"
        )
    }

    /// Whether Swarm has given up its last update.
    pub fn is_paused(&self) -> bool {
        text(&self.object["UpdateStatus"]["State"]).ends_with("paused")
    }

    /// Whether all its tasks run, and Swarm has no more to replace because of these networks.
    pub fn is_settled(&self, networks: [&Value; 2]) -> bool {
        let is_settled = |task: &Value| {
            let has = |network: &Value| {
                items(&task["NetworksAttachments"]).any(|own| own["Network"]["ID"] == network["Id"])
            };
            match text(&task["Status"]["State"]) {
                "running" => {
                    self.is_paused()
                        || networks
                            .iter()
                            .all(|network| has(network) == self.is_on(network))
                }
                "assigned" | "accepted" | "preparing" | "ready" | "starting" => false,
                _ => true,
            }
        };
        self.running_tasks().count() >= self.desired_tasks() && self.tasks.iter().all(is_settled)
    }

    /// Says so if Swarm has stopped replacing its failed tasks.
    pub fn given_up(&self) -> Option<String> {
        (self.current_tasks().count() < self.desired_tasks() && !self.is_updating()).then(|| {
            format!(
                "Swarm no longer restarts the tasks of service '{0}': see 'docker service ps \
                 --no-trunc {0}', repair it, and run 'docker service update --force {0}'",
                self.name()
            )
        })
    }

    /// Refuses a service whose tasks must run only once.
    pub fn would_run_again(&self) -> Option<String> {
        let (name, mode) = (self.name(), &self.spec()["Mode"]);
        if mode
            .get("ReplicatedJob")
            .or(mode.get("GlobalJob"))
            .is_some()
        {
            return Some(format!(
                "an update would run the job '{name}' again: remove it first"
            ));
        }
        let is_finished = |task: &Value| {
            task["Status"]["State"] == "complete" && !self.nodes().contains(text(&task["NodeID"]))
        };
        let condition = text(&self.spec()["TaskTemplate"]["RestartPolicy"]["Condition"]);
        let runs_once = match condition {
            "none" => self.replicas() != Some(0),
            // A finished replica shows as a missing task.
            "on-failure" => self.replicas().is_none() && self.tasks.iter().any(is_finished),
            _ => false,
        };
        runs_once.then(|| {
            format!(
                "service '{name}' has the restart condition '{condition}', but an update would \
                 run it again: when it has finished, remove it or scale it to 0"
            )
        })
    }

    /// An update would run a finished service again, and take the last tasks from a failing one.
    pub fn unhealthy(&self) -> Option<String> {
        let (name, running, desired) = (
            self.name(),
            self.running_tasks().count(),
            self.desired_tasks(),
        );
        if self.is_paused()
            && self
                .running_tasks()
                .any(|task| task["Spec"]["ContainerSpec"] != *self.container())
        {
            return Some(format!(
                "the last update of service '{name}' has failed: repair it or roll it back first"
            ));
        }
        (running < desired && !self.is_updating()).then(|| {
            format!(
                "service '{name}' runs {running} of {desired} tasks: repair it, scale it down, or \
                 remove it first"
            )
        })
    }

    /// Describes data that the next task may not find, even on the same nodes.
    pub fn lost_data(&self) -> Option<String> {
        self.local_mounts()
            .filter(|_| !self.nodes().is_empty())
            .find_map(|mount| {
                let source = text(&mount["Source"]);
                let cause = if source.is_empty()
                    || source.contains(".Task.ID")
                    || source.contains(".Task.Name")
                {
                    "each task gets a new volume"
                } else if source.contains(".Task.Slot") && self.nodes().len() > 1 {
                    "Swarm can't tie a slot to a node"
                } else {
                    return None;
                };
                Some(format!(
                    "service '{}' may lose its data in {}, because {cause}",
                    self.name(),
                    text(&mount["Target"])
                ))
            })
    }

    fn container(&self) -> &Value {
        &self.spec()["TaskTemplate"]["ContainerSpec"]
    }

    /// A volume's driver doesn't tell whether other nodes have the data, so all volumes count.
    fn local_mounts(&self) -> impl Iterator<Item = &Value> {
        items(&self.container()["Mounts"])
            .filter(|mount| matches!(text(&mount["Type"]), "volume" | "bind" | ""))
    }

    fn current_tasks(&self) -> impl Iterator<Item = &Value> {
        self.tasks
            .iter()
            .filter(|task| matches!(text(&task["DesiredState"]), "ready" | "running"))
    }

    fn running_tasks(&self) -> impl Iterator<Item = &Value> {
        self.current_tasks()
            .filter(|task| task["Status"]["State"] == "running")
    }
}
