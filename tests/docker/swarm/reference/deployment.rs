//! A group's networks, services and containers in one swarm.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use super::plan::{CLIENTS, Plan};
use super::sockets::Namespace;
use super::spec::{Operation, Plain, Progress, Spec};
use super::swarm::Swarm;
use super::tasks::{State, Task, Tasks};
use crate::docker::swarm::bed::wait_slowly;

/// The group's objects, as of the last [`Deployment::refresh`].
pub struct Deployment<'a> {
    pub swarm: &'a Swarm,
    pub plan: &'a Plan,
    pub tasks: Tasks<'a>,
    /// The service of each current or former VIP. Swarm uses up a subnet before it reuses an address.
    pub vips: BTreeMap<Ipv4Addr, u32>,
    /// The VIPs that their services still have.
    pub current_vips: BTreeSet<Ipv4Addr>,
    pub plain: Option<Container<'a>>,
    /// Swarm's tasks that haven't ended, including those that haven't started.
    pub unfinished: Vec<Value>,
    /// The response with the tasks, which is only parsed when it changes.
    listing: String,
}

/// The running plain container.
pub struct Container<'a> {
    pub spec: &'a Plain,
    pub addresses: Vec<Ipv4Addr>,
    namespace: Namespace,
}

/// A container that looks up names, and connects to their addresses.
pub struct Client<'a> {
    pub name: String,
    pub node: usize,
    pub namespace: &'a Namespace,
    /// The client's spec, unless it is a task. Client tasks are on all networks.
    pub plain: Option<&'a Plain>,
}

impl<'a> Deployment<'a> {
    /// Returns a deployment without objects.
    pub fn new(swarm: &'a Swarm, plan: &'a Plan) -> Self {
        Self {
            swarm,
            plan,
            tasks: Tasks::new(),
            vips: BTreeMap::new(),
            current_vips: BTreeSet::new(),
            plain: None,
            unfinished: Vec::new(),
            listing: String::new(),
        }
    }

    /// Creates the plan's networks.
    pub fn create_networks(&self) -> Result<()> {
        self.plan.subnets().try_for_each(|(name, subnet)| {
            let network = json!({
                "Name": name,
                "Driver": self.swarm.driver,
                "Attachable": true,
                "IPAM": {"Config": [{"Subnet": format!("{subnet}/24")}]},
            });
            self.swarm.manager().post("/networks/create", &network)
        })
    }

    /// Starts an operation, and doesn't wait for tasks. Stalls are left to the caller.
    pub fn apply(&mut self, operation: &'a Operation) -> Result<()> {
        let manager = self.swarm.manager();
        match operation {
            Operation::Create(spec) => {
                manager.post("/services/create", &spec.to_json(self.plan.seed))
            }
            Operation::Scale(spec) | Operation::Update(spec) | Operation::Resume(spec) => {
                self.update(spec, "")
            }
            Operation::RollBack(spec) => self.update(spec, "&rollback=previous"),
            Operation::Remove(name) => manager.delete(&format!("/services/{name}")),
            Operation::Run(plain) => self.run_plain(plain),
            Operation::Stall(_) => Ok(()),
        }
    }

    /// Reads the tasks and VIPs from the manager.
    pub fn refresh(&mut self) -> Result<()> {
        let listing = self.list("tasks")?;
        if listing != self.listing {
            self.unfinished = serde_json::from_str(&listing)?;
            self.unfinished.retain(|task| {
                let state = text(&task["Status"]["State"]);
                !matches!(state, "complete" | "shutdown" | "failed" | "rejected")
            });
            self.listing = listing;
            let mut vips = BTreeMap::new();
            for service in self.services()? {
                let number = text(&service["Spec"]["Labels"]["service"]).parse()?;
                for vip in items(&service["Endpoint"]["VirtualIPs"]) {
                    vips.extend(address(&vip["Addr"]).map(|ip| (ip, number)));
                }
            }
            self.current_vips = vips.keys().copied().collect();
            self.vips.extend(vips);
        }
        for listed in &self.unfinished {
            let id = text(&listed["ID"]);
            if !self.tasks.contains_key(id)
                && let Some(task) = self.adopt(listed)
            {
                self.tasks.insert(id.to_owned(), task);
            }
        }
        self.tasks.retain(|_, task| task.is_running());
        let mut counts = BTreeMap::new();
        for (id, task) in &mut self.tasks {
            let listed = self.unfinished.iter().find(|listed| listed["ID"] == *id);
            task.label.state = match listed.filter(|listed| listed["DesiredState"] == "running") {
                Some(listed) if listed["Status"]["State"] == "running" => State::Ready,
                Some(_) => State::Unhealthy,
                None => State::Withdrawn,
            };
            let count = counts
                .entry((task.label.revision, task.label.state))
                .or_default();
            *count += 1;
            task.label.index = *count;
        }
        Ok(())
    }

    /// The clients, in the same order for both swarms.
    pub fn clients(&self) -> Vec<Client<'_>> {
        let tasks = self
            .tasks
            .values()
            .filter(|task| task.spec.revision == CLIENTS);
        let mut clients = Vec::from_iter(tasks.map(|task| Client {
            name: format!("the client on host{}", task.node + 1),
            node: task.node,
            namespace: &task.namespace,
            plain: None,
        }));
        clients.sort_by_key(|client| client.node);
        clients.extend(self.plain.iter().map(|container| Client {
            name: container.spec.name.clone(),
            node: container.spec.node,
            namespace: &container.namespace,
            plain: Some(container.spec),
        }));
        clients
    }

    /// Ends the graceful stop of the withdrawn tasks.
    pub fn kill_withdrawn(&self) {
        let tasks = self.tasks.values();
        tasks
            .filter(|task| task.label.state == State::Withdrawn)
            .for_each(Task::kill);
    }

    /// Removes all objects.
    pub fn remove(&mut self) -> Result<()> {
        let manager = self.swarm.manager();
        self.remove_plain()?;
        for service in self.services()? {
            manager.delete(&format!("/services/{}", text(&service["ID"])))?;
        }
        wait_slowly("the tasks have ended", || {
            self.refresh()?;
            self.kill_withdrawn();
            Ok(self.tasks.is_empty() && self.unfinished.is_empty())
        })?;
        self.plan.networks.iter().try_for_each(|network| {
            wait_slowly("the network is removed", || {
                manager
                    .delete(&format!("/networks/{network}"))
                    .map(|()| true)
            })
        })
    }

    fn list(&self, kind: &str) -> Result<String> {
        let filters = json!({"label": [format!("seed={}", self.plan.seed)]});
        let path = format!("/{kind}?filters={filters}");
        self.swarm.manager().request("GET", &path, "")
    }

    /// The VIPs of the services for which Swarm wants a task, and whose latest specs have a name.
    pub fn wanted_vips(&self, name: &str) -> Result<BTreeSet<Ipv4Addr>> {
        let mut vips = BTreeSet::new();
        for service in self.services()? {
            let spec = &service["Spec"];
            for vip in items(&service["Endpoint"]["VirtualIPs"]) {
                let mut networks = items(&spec["TaskTemplate"]["Networks"]);
                let network = networks.find(|network| network["Target"] == vip["NetworkID"]);
                let mut aliases = network
                    .into_iter()
                    .flat_map(|network| items(&network["Aliases"]));
                let has_name = spec["Name"] == name || aliases.any(|alias| alias == name);
                if has_name && spec["Mode"]["Replicated"]["Replicas"] != 0 {
                    vips.extend(address(&vip["Addr"]));
                }
            }
        }
        Ok(vips)
    }

    fn services(&self) -> Result<Vec<Value>> {
        Ok(serde_json::from_str(&self.list("services")?)?)
    }

    fn update(&self, spec: &Spec, options: &str) -> Result<()> {
        let (manager, path) = (self.swarm.manager(), format!("/services/{}", spec.name));
        // Swarm changes the version too, as when an earlier update completes.
        wait_slowly("Swarm accepts the update", || {
            let version = &manager.get(&path)?["Version"]["Index"];
            let path = format!("{path}/update?version={version}{options}");
            manager.post(&path, &spec.to_json(self.plan.seed))?;
            Ok(true)
        })
    }

    /// Returns `None` unless the task's process runs.
    fn adopt(&self, listed: &Value) -> Option<Task<'a>> {
        let revision = text(&listed["Spec"]["ContainerSpec"]["Labels"]["revision"]);
        let spec = &self.plan.specs[revision.parse::<usize>().ok()?];
        let (status, nodes) = (&listed["Status"], &self.swarm.nodes);
        if status["State"] != "running" && spec.progress != Progress::Unhealthy {
            return None;
        }
        let node = nodes.iter().position(|node| listed["NodeID"] == node.id)?;
        let id = status["ContainerStatus"]["ContainerID"].as_str()?;
        let container = nodes[node].get(&format!("/containers/{id}/json")).ok()?;
        let mut task = Task::adopt(spec, node, container["State"]["Pid"].as_i64()? as i32).ok()?;
        for attachment in items(&listed["NetworksAttachments"]) {
            let network = text(&attachment["Network"]["Spec"]["Name"]).to_owned();
            task.addresses
                .insert(network, address(&attachment["Addresses"][0])?);
        }
        Some(task)
    }

    fn run_plain(&mut self, spec: &'a Plain) -> Result<()> {
        self.remove_plain()?;
        let (node, name) = (&self.swarm.nodes[spec.node], &spec.name);
        node.post(&format!("/containers/create?name={name}"), &spec.to_json())?;
        node.request("POST", &format!("/containers/{name}/start"), "")?;
        let container = node.get(&format!("/containers/{name}/json"))?;
        let endpoints = &container["NetworkSettings"]["Networks"];
        let addresses = (spec.networks.keys())
            .map(|network| address(&endpoints[network]["IPAddress"]).context("no address"));
        self.plain = Some(Container {
            spec,
            addresses: addresses.collect::<Result<_>>()?,
            namespace: Namespace::open(format!("/proc/{}/ns/net", container["State"]["Pid"]))?,
        });
        Ok(())
    }

    fn remove_plain(&mut self) -> Result<()> {
        self.plain.take().map_or(Ok(()), |Container { spec, .. }| {
            self.swarm.nodes[spec.node].delete(&format!("/containers/{}?force=1", spec.name))
        })
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// Parses an address with an optional prefix length.
fn address(value: &Value) -> Option<Ipv4Addr> {
    text(value).split('/').next()?.parse().ok()
}
