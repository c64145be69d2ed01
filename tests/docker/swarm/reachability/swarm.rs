//! What an operator does with the stacks, and the machines that result.

use std::collections::BTreeMap;
use std::fs;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context as _, Result, ensure};
use ipnetwork::Ipv4Network;
use overlay_lab::{Background, Dockerd, IMAGE, NameServer};
use serde_json::Value;

use super::NODES;
use super::machine::{Interface, Machine};
use super::oracle::Oracle;
use super::stack::{Form, STRANGER, Stack};
use crate::docker::swarm::bed::{Bed, EVENTUALLY, wait_slowly};
use crate::docker::swarm::generated::observe::{Api, Snapshot, text};

/// A container of a stack.
pub struct Task {
    pub machine: Machine,
    pub seed: u64,
    /// Its service's key in the file.
    pub key: &'static str,
    pub node: usize,
    /// Its addresses, by the names of Swarm's networks.
    addresses: BTreeMap<String, Ipv4Addr>,
    /// Its service's VIPs, likewise.
    pub vips: BTreeMap<String, Ipv4Addr>,
}

/// The machines that aren't containers.
pub struct Surroundings {
    pub nodes: Vec<Machine>,
    pub router: Machine,
    pub outside: Machine,
    /// The names of the networks' router interfaces on the nodes.
    pub router_interfaces: BTreeMap<String, String>,
}

/// Forms the swarm, and gives the machine outside its other addresses.
pub fn start(bed: &mut Bed) -> Result<()> {
    let others = [
        Ipv4Addr::new(203, 0, 113, 200),
        Ipv4Addr::new(198, 51, 100, 7),
        NameServer::ADDRESS,
    ];
    for address in others {
        bed.outside
            .ns
            .run(&format!("ip address add {address} dev eth0"))?;
        bed.lab
            .router()
            .run(&format!("ip route add {address} via {}", bed.outside.ip))?;
    }
    // The hosts are in Swarm's default pool, and a task can't reach a node in its own subnet.
    bed.start_swarm_with_driver("--default-addr-pool 10.200.0.0/16")
}

/// Deploys or updates the stacks, and waits until their tasks run.
pub fn deploy(bed: &Bed, stacks: &[Stack]) -> Result<()> {
    let start = |stack: &Stack| {
        let (file, name) = (write_file(bed, stack, Form::Deployed)?, stack.name());
        let line = format!(
            "stack deploy --resolve-image never -c {} {name}",
            file.display()
        );
        bed.docker(1).start_docker(&line, &[])
    };
    for command in stacks
        .iter()
        .map(start)
        .collect::<Result<Vec<Background>>>()?
    {
        command.finish(EVENTUALLY)?.ok()?;
    }
    wait_slowly("the stacks run", || {
        let snapshot = Snapshot::of_tasks(&api(bed, 1))?;
        for stack in stacks {
            for service in &stack.services {
                let (name, count) = (
                    stack.qualified(service.key),
                    service.node.map_or(NODES, |_| 1),
                );
                let is_current = |task: &Value| {
                    task["Spec"]["ContainerSpec"]["Labels"]["revision"] == service.revision()
                };
                ensure!(
                    snapshot.is_stable(&name, count)
                        && snapshot.slots(&name).into_values().all(is_current),
                    "{name} doesn't run: {:?}",
                    Vec::from_iter(
                        snapshot
                            .tasks_of(&name)
                            .iter()
                            .map(|task| task["Status"].to_string())
                    )
                );
            }
        }
        Ok(true)
    })
}

/// Removes the stacks, and waits until Docker can deploy them again.
pub fn remove(bed: &Bed, stacks: &[Stack]) -> Result<()> {
    let names = Vec::from_iter(stacks.iter().map(Stack::name)).join(" ");
    // Swarm refuses to remove a network until it has noticed that the tasks are to end.
    wait_slowly("Swarm removes the stacks", || {
        Ok(bed.docker(1).docker(&format!("stack rm {names}")).is_ok())
    })?;
    for node in 1..=NODES {
        wait_slowly("the stacks' containers and networks are gone", || {
            let api = api(bed, node);
            Ok(api.list("/containers/json")?.is_empty()
                && api
                    .networks()?
                    .iter()
                    .all(|network| network["Name"] == "ingress"))
        })?;
    }
    Ok(())
}

/// Runs `stack check` on the manager, where it sees the subnets that Swarm has chosen.
pub fn check(bed: &Bed, stack: &Stack, form: Form) -> Result<Oracle> {
    let (file, socket) = (write_file(bed, stack, form)?, api(bed, 1).0);
    let report = bed.lab.host(1).overlay_json(&format!(
        "stack check --docker-socket {} -c {} {}",
        socket.display(),
        file.display(),
        stack.name()
    ));
    Ok(serde_json::from_value(
        report.with_context(|| self::file(bed, stack, form))?,
    )?)
}

/// The text of a stack's file.
pub fn file(bed: &Bed, stack: &Stack, form: Form) -> String {
    let hostnames = Vec::from_iter(bed.lab.hosts().iter().map(|host| host.ns.name()));
    stack.file(form, &hostnames)
}

/// Opens the sockets in the stacks' running tasks.
pub fn tasks(bed: &Bed, stacks: &[Stack]) -> Result<Vec<Task>> {
    let snapshot = Snapshot::of_tasks(&api(bed, 1))?;
    let node_ids: Vec<_> = (1..=NODES)
        .map(|node| bed.node_id(node))
        .collect::<Result<_>>()?;
    let ip = |address: &Value| anyhow::Ok(text(address).parse::<Ipv4Network>()?.ip());
    let mut tasks = Vec::new();
    for stack in stacks {
        for service in &stack.services {
            let name = stack.qualified(service.key);
            let all_vips = snapshot.service(&name)["Endpoint"]["VirtualIPs"].as_array();
            for task in snapshot.slots(&name).into_values() {
                let node = node_ids.iter().position(|id| task["NodeID"] == *id);
                let node = node.context("unknown node")? + 1;
                let (mut addresses, mut vips) = (BTreeMap::new(), BTreeMap::new());
                for attachment in task["NetworksAttachments"].as_array().into_iter().flatten() {
                    let network = &attachment["Network"];
                    let name = text(&network["Spec"]["Name"]);
                    addresses.insert(name.to_owned(), ip(&attachment["Addresses"][0])?);
                    let mut candidates = all_vips.into_iter().flatten();
                    if let Some(vip) = candidates.find(|vip| vip["NetworkID"] == network["ID"]) {
                        vips.insert(name.to_owned(), ip(&vip["Addr"])?);
                    }
                }
                let container = text(&task["Status"]["ContainerStatus"]["ContainerID"]);
                let machine = enter(bed, node, container, &name)?;
                tasks.push(Task {
                    machine,
                    seed: stack.seed,
                    key: service.key,
                    node,
                    addresses,
                    vips,
                });
            }
        }
    }
    Ok(tasks)
}

/// Ends a service's only task, and gives its address on a network to a plain container on the same node.
pub fn replace_by_stranger(bed: &Bed, stack: &Stack, task: Task, network: &str) -> Result<Task> {
    let (service, network) = (task.machine.name.clone(), stack.qualified(network));
    let (name, node, ip) = (
        stack.qualified(STRANGER),
        task.node,
        task.addresses[&network],
    );
    drop(task);
    bed.docker(1)
        .docker(&format!("service scale -d {service}=0"))?;
    wait_slowly("Swarm has freed the address", || {
        Ok(Snapshot::of_tasks(&api(bed, 1))?
            .tasks_of(&service)
            .is_empty())
    })?;
    bed.docker(node).docker(&format!(
        "run -d --name {name} --network {network} --ip {ip} {IMAGE} /busybox sleep 3600"
    ))?;
    Ok(Task {
        machine: enter(bed, node, &name, &name)?,
        seed: stack.seed,
        key: STRANGER,
        node,
        addresses: [(network, ip)].into(),
        vips: BTreeMap::new(),
    })
}

impl Task {
    /// Its interface on one of Swarm's networks.
    pub fn on(&self, network: &str) -> Option<&Interface> {
        let ip = self.addresses.get(network)?;
        self.machine
            .interfaces
            .iter()
            .find(|interface| interface.ip() == *ip)
    }

    /// Its interfaces on our networks, each with the network's name.
    pub fn overlays(&self) -> impl Iterator<Item = (&str, &Interface)> {
        let networks = self
            .addresses
            .keys()
            .filter(|network| *network != "ingress");
        networks.filter_map(|network| Some((network.as_str(), self.on(network)?)))
    }

    /// Its interface on `docker_gwbridge`.
    pub fn bridge(&self) -> Option<&Interface> {
        let mut interfaces = self.machine.interfaces.iter();
        interfaces.find(|interface| self.addresses.values().all(|ip| *ip != interface.ip()))
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        // The name would keep the namespace after its container. The lab removes one that is left.
        let _ = self.machine.ns.delete();
    }
}

impl Surroundings {
    pub fn open(bed: &Bed) -> Result<Surroundings> {
        let open = |ns: &overlay_lab::Ns| Machine::open(ns.label(), ns, false);
        let networks = bed.lab.host(1).overlay_json("network ls")?;
        let networks = networks.as_array().context("no list of networks")?.iter();
        Ok(Surroundings {
            nodes: bed
                .lab
                .hosts()
                .iter()
                .map(|host| open(&host.ns))
                .collect::<Result<_>>()?,
            router: open(bed.lab.router())?,
            outside: open(&bed.outside.ns)?,
            router_interfaces: networks
                .map(|network| {
                    (
                        text(&network["name"]).to_owned(),
                        format!("ovr-{}", network["vni"]),
                    )
                })
                .collect(),
        })
    }
}

fn enter(bed: &Bed, node: usize, container: &str, name: &str) -> Result<Machine> {
    static COUNT: AtomicUsize = AtomicUsize::new(0);
    let container = api(bed, node).get(&format!("/containers/{container}/json"))?;
    let pid = container["State"]["Pid"]
        .as_u64()
        .with_context(|| format!("{name} has ended"))?;
    let label = format!("probed{}", COUNT.fetch_add(1, Ordering::Relaxed));
    Machine::open(name, &bed.lab.adopt(&label, pid.try_into()?)?, true)
}

fn write_file(bed: &Bed, stack: &Stack, form: Form) -> Result<PathBuf> {
    let path = Dockerd::dir(bed.lab, 1).join(format!("{}.yml", stack.name()));
    fs::write(&path, file(bed, stack, form))?;
    Ok(path)
}

fn api(bed: &Bed, node: usize) -> Api {
    Api(Dockerd::dir(bed.lab, node).join("docker.sock"))
}
