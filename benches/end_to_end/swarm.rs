//! A real swarm of two nodes, with services of Docker's driver and of ours side by side.
//!
//! ```text
//!   outside ── router ─┬─ host1: a client task for each driver
//!                      └─ host2: a server task for each driver, and one with `mode=host`
//! ```
//!
//! On a kernel without IPVS, Docker still builds the namespaces of its balancers. Each then gets one
//! DNAT rule to the task and masquerading, in place of IPVS.

use std::fs;
use std::net::IpAddr;
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result};
use overlay_lab::{AgentProc, Debian, Dockerd, IMAGE, Lab, Ns, join_args, wait_until};
use serde_json::Value;

use crate::bed::Peer;
use crate::http::PORT;
use crate::published::port_of;

const DRIVER: &str = "overlay-dp:swarm";
const SWARM_TIMEOUT: Duration = Duration::from_secs(240);
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// The daemons and agents of both nodes. Dropping it stops them, in the order of the fields.
pub struct Swarm {
    worker: Dockerd,
    manager: Dockerd,
    _agents: [AgentProc; 2],
    _debian: Option<Debian>,
}

/// A client and a server on one network.
pub struct Tasks {
    /// Their namespaces.
    pub ends: [Ns; 2],
    /// The client's address, and the server's VIP.
    pub ips: [IpAddr; 2],
}

impl Swarm {
    /// Starts the swarm with the Docker in `OVERLAY_DP_ENGINES`, or else with this machine's.
    pub fn start(lab: &Lab) -> Result<Swarm> {
        let debian = Debian::tree().ok().map(|_| Debian::with_engines());
        let debian = debian.transpose()?;
        let start = |number| {
            let mut daemon = match &debian {
                Some(debian) => Dockerd::start_of(debian, lab, number)?,
                None => Dockerd::start(lab, number)?,
            };
            daemon.wait()?;
            daemon.load_image(&[]).map(|()| daemon)
        };
        let (manager, worker) = (start(1)?, start(2)?);
        let ip = manager.host().ip;
        manager.docker(&format!("swarm init --advertise-addr {ip}"))?;
        let token = manager.docker("swarm join-token -q worker")?;
        worker.docker(&format!("swarm join --token {token} {ip}"))?;
        let first = lab.start_agent(1, &Dockerd::agent_args(lab, 1))?;
        let join = join_args(lab.host(1), false)?;
        let second = lab.start_agent(2, &format!("{} {join}", Dockerd::agent_args(lab, 2)))?;
        let nodes = manager.docker("node ls -q")?;
        poll(&manager, &format!("node inspect {nodes}"), |nodes| {
            nodes.matches(DRIVER).count() >= 2
        })?;
        Ok(Swarm {
            worker,
            manager,
            _agents: [first, second],
            _debian: debian,
        })
    }

    /// Creates a peer's network and services. The tasks sleep: the benchmark's programs enter their namespaces.
    pub fn deploy(&self, lab: &Lab, peer: Peer) -> Result<Tasks> {
        let (driver, mode) = match peer {
            Peer::Mesh => ("overlay", "ingress"),
            Peer::HostMode => ("overlay", "host"),
            _ => (DRIVER, "ingress"),
        };
        let port = port_of(peer);
        let [network, client, server] =
            ["net", "client", "server"].map(|name| format!("{name}{port}"));
        let create = format!("network create -d {driver} {network}");
        let network_id = self.manager.docker(&create)?;
        let publish = format!("-p published={port},target={PORT},mode={mode}");
        let client_task = self.run_task(&self.manager, &client, &format!("--network {network}"))?;
        let server_task = self.run_task(
            &self.worker,
            &server,
            &format!("--network {network} {publish}"),
        )?;
        let (client_ns, client_ip) = self.manager.adopt(lab, &client_task, &network)?;
        let (server_ns, server_ip) = self.worker.adopt(lab, &server_task, &network)?;
        let vip = self.vip(&server, &network_id)?;
        if peer == Peer::Mesh && !Path::new("/proc/net/ip_vs").exists() {
            let balancer = format!("lb_{}", &network_id[..9]);
            run_in_balancer(
                lab,
                1,
                &balancer,
                &format!("ip addr replace {vip}/32 dev eth0"),
            )?;
            replace_ipvs(lab, 1, &balancer, PORT, &server_ip.to_string())?;
            let task = self
                .worker
                .inspect(&server_task, ".NetworkSettings.Networks.ingress.IPAddress")?;
            for (number, daemon) in [(1, &self.manager), (2, &self.worker)] {
                replace_ipvs(lab, number, "ingress_sbox", port, &task)?;
                forward_to_ingress(daemon, port)?;
            }
        }
        Ok(Tasks {
            ends: [client_ns, server_ns],
            ips: [client_ip, vip],
        })
    }

    /// Creates a service with one task on `node`, and returns the id of its container.
    fn run_task(&self, node: &Dockerd, name: &str, options: &str) -> Result<String> {
        let hostname = node.host().ns.name();
        self.manager.docker(&format!(
            "service create -d --no-resolve-image --init --name {name} {options} \
             --constraint node.hostname=={hostname} {IMAGE} /busybox sleep 3600"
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
        address(&vip.context("the service has no VIP")?["Addr"])
    }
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

fn replace_ipvs(lab: &Lab, number: usize, balancer: &str, port: u16, task: &str) -> Result<()> {
    [
        "sysctl -qw net.ipv4.ip_forward=1",
        &format!("iptables -t nat -A PREROUTING -p tcp --dport {port} -j DNAT --to {task}"),
        &format!("iptables -t nat -A POSTROUTING -d {task} -j MASQUERADE"),
    ]
    .into_iter()
    .try_for_each(|command| run_in_balancer(lab, number, balancer, command))
}

/// Adds the host's rules that Docker would put into DOCKER-INGRESS.
fn forward_to_ingress(daemon: &Dockerd, port: u16) -> Result<()> {
    let bridge: Value = serde_json::from_str(&daemon.docker("network inspect docker_gwbridge")?)?;
    let balancer = address(&bridge[0]["Containers"]["ingress-sbox"]["IPv4Address"])?;
    let host = &daemon.host().ns;
    host.run(&format!(
        "iptables -t nat -A PREROUTING -p tcp --dport {port} -j DNAT --to {balancer}"
    ))?;
    let accept = |chain| {
        host.run(&format!(
            "iptables -I {chain} -p tcp --dport {port} -j ACCEPT"
        ))
    };
    // Docker before 28 has no DOCKER-FORWARD.
    accept("DOCKER-FORWARD")
        .or_else(|_| accept("DOCKER"))
        .map(drop)
}

/// Runs a command in one of Docker's own network namespaces, which only dockerd's mounts show.
fn run_in_balancer(lab: &Lab, number: usize, balancer: &str, command: &str) -> Result<()> {
    let dir = Dockerd::dir(lab, number);
    let pid = fs::read_to_string(dir.join("dockerd.pid"))?;
    let netns = format!(
        "/proc/{}/root{}/exec/netns/{balancer}",
        pid.trim(),
        dir.display()
    );
    let host = &lab.host(number).ns;
    host.run(&format!("nsenter --net={netns} {command}"))
        .map(drop)
}

fn address(cidr: &Value) -> Result<IpAddr> {
    let ip = cidr.as_str().and_then(|cidr| cidr.split('/').next());
    Ok(ip
        .with_context(|| format!("{cidr} is no address"))?
        .parse()?)
}
