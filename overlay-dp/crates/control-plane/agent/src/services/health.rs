//! Health checks of this host's tasks, for services that have one. They run inside the tasks'
//! network namespaces, so they also work in internal networks and cause no traffic between hosts.
//! Each host checks its own tasks, and announces the results to the others.

use std::collections::HashMap;
use std::net::IpAddr;

use anyhow::{Result, bail};
use http_body_util::Empty;
use hyper::Request as HttpRequest;
use hyper::body::Bytes;
use hyper::client::conn::http1::handshake;
use hyper::header::{CONNECTION, HOST, USER_AGENT};
use hyper_util::rt::TokioIo;
use overlay_api::NetnsSpec;
use overlay_core::health::{Health, HealthCheck, HttpPath, Probe};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::desired::Port;
use crate::local::open_netns;

/// The number of results that may wait for the event loop.
const QUEUE: usize = 64;

/// The running checks.
pub struct Checks {
    /// By the ifindex of the task's port. Dropping one stops it.
    running: HashMap<u32, (Target, JoinSet<()>)>,
    sender: mpsc::Sender<Outcome>,
    results: mpsc::Receiver<Outcome>,
}

/// A task has started or stopped passing a check.
struct Outcome {
    ifindex: u32,
    target: Target,
    ready: bool,
}

/// A check, and the task that it is for.
#[derive(Clone, PartialEq)]
struct Target {
    check: HealthCheck,
    netns: NetnsSpec,
    ip: IpAddr,
}

impl Checks {
    /// Starts without any checks.
    pub fn new() -> Checks {
        let (sender, results) = mpsc::channel(QUEUE);
        Checks {
            running: HashMap::new(),
            sender,
            results,
        }
    }

    /// Starts, replaces or stops the check of a port.
    pub fn set(&mut self, ifindex: u32, port: Option<&Port>) {
        let Some((port, target)) = port.and_then(|port| Some((port, Target::of(port)?))) else {
            self.running.remove(&ifindex);
            return;
        };
        if self.running.get(&ifindex).map(|(it, _)| it) != Some(&target) {
            let (ready, mut task) = (!port.port.endpoint.unready, JoinSet::new());
            task.spawn(watch(ifindex, target.clone(), ready, self.sender.clone()));
            self.running.insert(ifindex, (target, task));
        }
    }

    /// Waits until a task starts or stops passing its check. Returns the ifindex of its port, and
    /// whether it passes. Cancel safe.
    pub async fn next(&mut self) -> Option<(u32, bool)> {
        loop {
            let outcome = self.results.recv().await?;
            // The check may have been replaced or stopped while its result waited.
            let running = self.running.get(&outcome.ifindex);
            if running.is_some_and(|(target, _)| *target == outcome.target) {
                return Some((outcome.ifindex, outcome.ready));
            }
        }
    }
}

async fn watch(ifindex: u32, target: Target, ready: bool, results: mpsc::Sender<Outcome>) {
    let check = &target.check;
    let mut health = Health::new(ready);
    loop {
        let tried = timeout(check.timeout(), target.attempt()).await;
        let good = matches!(tried, Ok(Ok(())));
        if let Some(ready) = health.tried(good, check) {
            let outcome = Outcome {
                ifindex,
                target: target.clone(),
                ready,
            };
            if results.send(outcome).await.is_err() {
                return;
            }
        }
        sleep(health.pause(check)).await;
    }
}

impl Target {
    fn of(Port { port, check, .. }: &Port) -> Option<Target> {
        Some(Target {
            check: check.clone()?,
            netns: port.netns.clone(),
            ip: port.routable_ips().next()?,
        })
    }

    async fn attempt(&self) -> Result<()> {
        let (netns, ip) = (self.netns.clone(), self.ip);
        let open = move || match ip {
            IpAddr::V4(_) => TcpSocket::new_v4(),
            IpAddr::V6(_) => TcpSocket::new_v6(),
        };
        let made = tokio::task::spawn_blocking(move || anyhow::Ok(open_netns(&netns)?.run(open)??));
        let socket = made.await??;
        let stream = socket.connect((ip, self.check.probe.port()).into()).await?;
        match &self.check.probe {
            Probe::Tcp(_) => Ok(()),
            Probe::Http(_, path) => get(stream, ip, path).await,
        }
    }
}

async fn get(stream: TcpStream, ip: IpAddr, path: &HttpPath) -> Result<()> {
    let (mut sender, connection) = handshake(TokioIo::new(stream)).await?;
    // Dropping this at the end stops the connection's task.
    let mut driver = JoinSet::new();
    driver.spawn(connection);
    let host = match ip {
        IpAddr::V4(ip) => ip.to_string(),
        IpAddr::V6(ip) => format!("[{ip}]"),
    };
    let request = HttpRequest::get(path.target())
        .header(HOST, host)
        .header(USER_AGENT, "overlay-dp")
        .header(CONNECTION, "close")
        .body(Empty::<Bytes>::new())?;
    let status = sender.send_request(request).await?.status();
    if status.is_client_error() || status.is_server_error() {
        bail!("{status}");
    }
    Ok(())
}
