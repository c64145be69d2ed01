//! One of the two swarms, and its daemons' API.

use std::io::{Read as _, Write as _};
use std::net::Ipv4Addr;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{Dockerd, NameServer};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::sockets::Namespace;
use crate::docker::swarm::bed::{Bed, EVENTUALLY, RESOLVER};

/// The number of nodes in each swarm.
pub const NODES: usize = 2;
/// The default pool would contain the hosts' addresses, and a stalled node must not count as down.
const OPTIONS: &str = "--default-addr-pool 10.200.0.0/16 --default-addr-pool-mask-length 20 \
                       --task-history-limit 1 --dispatcher-heartbeat 20s";

/// A swarm, which all groups share.
pub struct Swarm {
    /// The driver of the groups' networks.
    pub driver: &'static str,
    /// The first node is the manager.
    pub nodes: Vec<Node>,
    /// The client of published ports.
    pub outside: Namespace,
    /// Without an upstream resolver, lookups of unknown names would wait for a timeout.
    _upstream: NameServer,
}

impl Swarm {
    /// Joins the bed's daemons.
    pub fn create(bed: &Bed, driver: &'static str) -> Result<Self> {
        bed.init_swarm(OPTIONS)?;
        bed.join_swarm("worker")?;
        let mut nodes = Vec::new();
        for number in 1..=NODES {
            // Docker copies the image for each container, so this one has only busybox.
            bed.docker(number).load_image(&[])?;
            let dir = Dockerd::dir(bed.lab, number);
            let pid = std::fs::read_to_string(dir.join("dockerd.pid"))?;
            nodes.push(Node {
                id: bed.node_id(number)?,
                ip: bed.lab.host(number).ip,
                pid: Pid::from_raw(pid.trim().parse()?).context("dockerd has no pid")?,
                dir,
            });
        }
        Ok(Self {
            driver,
            nodes,
            outside: Namespace::open(bed.outside.ns.path())?,
            _upstream: NameServer::start(bed.lab.router(), RESOLVER)?,
        })
    }

    /// The only manager.
    pub fn manager(&self) -> &Node {
        &self.nodes[0]
    }
}

/// A node and its dockerd.
pub struct Node {
    pub id: String,
    pub ip: Ipv4Addr,
    pid: Pid,
    dir: PathBuf,
}

impl Node {
    /// Returns an object or a list.
    pub fn get(&self, path: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.request("GET", path, "")?)?)
    }

    /// Creates or changes an object.
    pub fn post(&self, path: &str, body: &Value) -> Result<()> {
        self.request("POST", path, &body.to_string()).map(drop)
    }

    /// Removes an object.
    pub fn delete(&self, path: &str) -> Result<()> {
        self.request("DELETE", path, "").map(drop)
    }

    /// Returns the response's body. Fails unless the status means success.
    pub fn request(&self, method: &str, path: &str, body: &str) -> Result<String> {
        let mut stream = UnixStream::connect(self.dir.join("docker.sock"))?;
        stream.set_read_timeout(Some(EVENTUALLY))?;
        let request = format!(
            "{method} /v1.44{path} HTTP/1.0\r\nContent-Type: application/json\r\n\
             Content-Length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(request.as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        let (head, body) = response.split_once("\r\n\r\n").context("no response")?;
        ensure!(head.starts_with("HTTP/1.0 2"), "{method} {path}: {body}");
        Ok(body.to_owned())
    }

    /// The namespace from which Docker's balancer connects to tasks on the ingress network.
    pub fn ingress(&self) -> Result<Namespace> {
        let (pid, dir) = (self.pid.as_raw_nonzero(), self.dir.display());
        Namespace::open(format!("/proc/{pid}/root{dir}/exec/netns/ingress_sbox"))
    }

    /// Runs `job` while dockerd is stopped.
    pub fn while_stalled<T>(&self, job: impl FnOnce() -> Result<T>) -> Result<T> {
        kill_process(self.pid, Signal::STOP)?;
        let result = job();
        kill_process(self.pid, Signal::CONT)?;
        result
    }
}
