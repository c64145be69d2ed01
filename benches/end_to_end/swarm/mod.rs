//! A real swarm of two nodes. Each peer has its own, so Docker's packets pass no hook of ours in the baseline.
//!
//! ```text
//!   outside ── router, with the registry and the nodes' resolver ─┬─ host1: the client tasks
//!                                                                 └─ host2: the server tasks
//! ```
//!
//! All swarms have the same services. Their tasks sleep: the benchmark's programs enter their namespaces.

mod ipvs;

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result};
use overlay_lab::{Debian, Dockerd, IMAGE, Lab, NameServer, Ns, Outside, Registry, wait_until};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::http::PORT;
use crate::published::PUBLISHED_PORT;

/// The service with a VIP and a published port.
pub const SERVICE: &str = "server";
/// The router's address for the registry and the resolver.
const ROUTER: &str = "203.0.113.1";
/// The tasks' image, under a name that Swarm can't pull.
const TASK_IMAGE: &str = "localhost:0/lab";
/// The services on the network `net`. Each has the most aliases with which its announcement is known to be complete.
const ALIASED: [&str; 3] = ["client", SERVICE, "host-mode"];
const ALIASES: usize = 63;
const HOST_MODE_PORT: u16 = 9092;
const SWARM_TIMEOUT: Duration = Duration::from_secs(240);
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// Traffic that passes a node's hooks, but none of our networks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Bystander {
    /// From a task with a published port to the outside.
    Egress,
    /// From outside to a port with `mode: host`.
    HostMode,
    /// From outside to a server of the node itself.
    Node,
    /// Between tasks on a network with Docker's driver.
    DockersOverlay,
}

/// The running swarm. Dropping it stops it.
pub struct Swarm {
    /// The namespaces of the client's task, and of that of [`SERVICE`].
    pub ends: [Ns; 2],
    /// The client's address, and the service's VIP.
    pub ips: [IpAddr; 2],
    host_mode: Ns,
    on_dockers_overlay: [(Ns, IpAddr); 2],
    nodes: Nodes,
}

/// The daemons, which stop in the order of the fields.
struct Nodes {
    worker: Dockerd,
    manager: Dockerd,
    _debian: Debian,
    _resolver: NameServer,
}

impl Bystander {
    /// All kinds.
    pub const ALL: [Bystander; 4] = [
        Bystander::Egress,
        Bystander::HostMode,
        Bystander::Node,
        Bystander::DockersOverlay,
    ];
}

impl Swarm {
    /// Starts the swarm with the Docker in `OVERLAY_DP_ENGINES`. An `agent` is installed as README says, with
    /// these options of `attach`.
    pub fn start(lab: &Lab, agent: Option<&Path>, options: &str) -> Result<Swarm> {
        let nodes = Nodes::start(lab)?;
        let Nodes {
            manager, worker, ..
        } = &nodes;
        let mut driver = "overlay";
        if let Some(agent) = agent {
            nodes.install(lab, agent, options)?;
            driver = "overlay-dp:swarm";
        }
        let network = manager.docker(&format!("network create -d {driver} net"))?;
        manager.docker("network create -d overlay dockers")?;
        let run = |node: &Dockerd, name, network, options: &str| {
            let aliases = aliases_of(name).filter(|_| ALIASED.contains(&name));
            let aliases = String::from_iter(aliases.map(|alias| format!(",alias={alias}")));
            let task = nodes.run_task(
                node,
                name,
                &format!("--network name={network}{aliases} {options}"),
            )?;
            node.adopt(lab, &task, network)
        };
        let (client, client_ip) = run(manager, "client", "net", "")?;
        let (server, server_ip) = run(
            worker,
            SERVICE,
            "net",
            &format!("-p {PUBLISHED_PORT}:{PORT}"),
        )?;
        let publish = format!("-p published={HOST_MODE_PORT},target={PORT},mode=host");
        let (host_mode, _) = run(worker, "host-mode", "net", &publish)?;
        let on_dockers_overlay = [
            run(manager, "first", "dockers", "")?,
            run(worker, "second", "dockers", "")?,
        ];
        let quickly =
            "--replicas 2 --update-order start-first --update-parallelism 0 --update-monitor 1ms";
        nodes.run_task(worker, "other", &format!("--network net {quickly}"))?;
        let vip = nodes.vip(SERVICE, &network)?;
        if agent.is_none() && ipvs::is_missing() {
            ipvs::imitate_vip(lab, &network, vip, server_ip)?;
            let task = worker.docker(&format!("ps -q -f name={SERVICE}"))?;
            let in_mesh = worker.inspect(&task, ".NetworkSettings.Networks.ingress.IPAddress")?;
            ipvs::imitate_mesh(lab, [manager, worker], &in_mesh)?;
        }
        Ok(Swarm {
            ends: [client, server],
            ips: [client_ip, vip],
            host_mode,
            on_dockers_overlay,
            nodes,
        })
    }

    /// The namespaces of a bystander's client and server, and where the client connects to.
    pub fn route<'a>(
        &'a self,
        bystander: Bystander,
        outside: &'a Outside,
    ) -> ([&'a Ns; 2], SocketAddr) {
        let (node, [(first, _), (second, ip)]) =
            (self.nodes.worker.host(), &self.on_dockers_overlay);
        match bystander {
            Bystander::Egress => ([&self.ends[1], &outside.ns], (outside.ip, PORT).into()),
            Bystander::HostMode => (
                [&outside.ns, &self.host_mode],
                (node.ip, HOST_MODE_PORT).into(),
            ),
            Bystander::Node => ([&outside.ns, &node.ns], (node.ip, PORT).into()),
            Bystander::DockersOverlay => ([first, second], (*ip, PORT).into()),
        }
    }

    /// 756 names of the services, which all resolve in the client's task.
    pub fn many_names() -> Vec<String> {
        let aliases = ALIASED.into_iter().flat_map(aliases_of);
        let short = aliases.flat_map(|alias| [format!("tasks.{alias}"), alias]);
        short
            .flat_map(|name| [format!("{name}.net"), name])
            .collect()
    }

    /// Has Swarm replace the two tasks of another service during `measure`. Returns when the old ones have ended.
    pub fn during_update<T>(&self, measure: impl FnOnce() -> Result<T>) -> Result<T> {
        let (
            Nodes {
                manager, worker, ..
            },
            list,
        ) = (&self.nodes, "ps -q -f name=other");
        let old = poll(worker, list, |ids| ids.lines().count() == 2)?;
        manager.docker("service update -d --no-resolve-image --force other")?;
        let result = measure()?;
        poll(worker, list, |ids| ids.lines().all(|id| !old.contains(id))).map(|_| result)
    }

    /// The output of `status --json` on both nodes.
    pub fn statuses(&self) -> [Result<Value>; 2] {
        [&self.nodes.manager, &self.nodes.worker].map(|node| {
            Ok(serde_json::from_str(
                &node.docker("exec overlay-dp overlay-dp status --json")?,
            )?)
        })
    }
}

impl Nodes {
    fn start(lab: &Lab) -> Result<Nodes> {
        let debian = Debian::with_engines()?;
        let start = |number| {
            let dir = Dockerd::dir(lab, number);
            fs::create_dir_all(&dir)?;
            fs::write(dir.join("resolv.conf"), format!("nameserver {ROUTER}\n"))?;
            Dockerd::host_agent(lab, number)?;
            let mut daemon = Dockerd::start_of(&debian, lab, number)?;
            daemon.wait()?;
            daemon.load_image(&[])?;
            daemon
                .docker(&format!("tag {IMAGE} {TASK_IMAGE}"))
                .map(|_| daemon)
        };
        let (manager, worker) = (start(1)?, start(2)?);
        let ip = manager.host().ip;
        manager.docker(&format!("swarm init --advertise-addr {ip}"))?;
        let token = manager.docker("swarm join-token -q worker")?;
        worker.docker(&format!("swarm join --token {token} {ip}"))?;
        Ok(Nodes {
            worker,
            manager,
            _debian: debian,
            _resolver: NameServer::start(lab.router(), ROUTER)?,
        })
    }

    fn install(&self, lab: &Lab, agent: &Path, options: &str) -> Result<()> {
        let registry = Registry::start(lab.router(), ROUTER, agent, &Debian::tree()?)?;
        let install = format!(
            "run --rm -v /run/docker.sock:/run/docker.sock {0} swarm install --image {0} -- {options}",
            registry.image
        );
        self.manager
            .start_docker(&install, &[])?
            .finish(SWARM_TIMEOUT)?
            .ok()
            .map(drop)
    }

    /// Creates a service with one task on `node`, and returns the id of its container.
    fn run_task(&self, node: &Dockerd, name: &str, options: &str) -> Result<String> {
        let hostname = node.host().ns.name();
        self.manager.docker(&format!(
            "service create -d --no-resolve-image --init --name {name} {options} \
             --constraint node.hostname=={hostname} {TASK_IMAGE} /busybox sleep 3600"
        ))?;
        poll(node, &format!("ps -q -f name={name}"), |id| !id.is_empty())
    }

    fn vip(&self, service: &str, network_id: &str) -> Result<IpAddr> {
        let shown = self.manager.docker(&format!("service inspect {service}"))?;
        let shown: Value = serde_json::from_str(&shown)?;
        let mut vips = shown[0]["Endpoint"]["VirtualIPs"]
            .as_array()
            .into_iter()
            .flatten();
        let vip = vips.find(|vip| vip["NetworkID"] == network_id);
        ipvs::address(&vip.context("the service has no VIP")?["Addr"])
    }
}

/// Short ones, because Docker's gossip needs a task's record to fit in a datagram.
fn aliases_of(service: &str) -> impl Iterator<Item = String> {
    (0..ALIASES).map(|number| format!("{}{number}", &service[..1]))
}

/// Repeats a Docker command until `is_done` accepts its output, and returns that output.
fn poll(daemon: &Dockerd, command: &str, is_done: impl Fn(&str) -> bool) -> Result<String> {
    let mut output = String::new();
    wait_until(command, SWARM_TIMEOUT, || {
        sleep(POLL_INTERVAL);
        output = daemon.docker(command).unwrap_or_default();
        is_done(&output)
    })?;
    Ok(output)
}
