//! Running tasks, and connections to them.
//!
//! A task's process only sleeps. The test listens in the task's namespace, so the listener that
//! accepts a connection identifies the task and the target port.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use super::sockets::{Connection, Namespace};
use super::spec::{Spec, TARGETS};

/// A handshake takes microseconds, and a comparison that fails is repeated.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);
/// The number of connections that may find an unexpected task.
const MIN_SAMPLES: usize = 6;
/// The number of connections after which an expected task counts as missing.
const MAX_SAMPLES: usize = 48;

/// What Swarm thinks of a running task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum State {
    Unhealthy,
    Ready,
    Withdrawn,
}

/// Names corresponding tasks in both swarms.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Label {
    pub revision: u32,
    pub state: State,
    /// Numbers the tasks with the same revision and state, which are interchangeable.
    pub index: usize,
}

impl fmt::Debug for Label {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "r{}.{} {:?}", self.revision, self.index, self.state)
    }
}

/// A task whose process has started.
pub struct Task<'a> {
    pub spec: &'a Spec,
    pub label: Label,
    /// The index of its node.
    pub node: usize,
    /// Its addresses by the names of the networks.
    pub addresses: BTreeMap<String, Ipv4Addr>,
    pub namespace: Namespace,
    process: OwnedFd,
    listeners: Vec<TcpListener>,
    /// The first connection over each path stays open.
    held: RefCell<BTreeMap<String, Connection>>,
}

impl<'a> Task<'a> {
    /// Starts listening in the namespace of a task's process.
    pub fn adopt(spec: &'a Spec, node: usize, pid: i32) -> Result<Self> {
        let namespace = Namespace::open(format!("/proc/{pid}/ns/net"))?;
        let mut listeners = Vec::new();
        for port in TARGETS {
            let listener =
                namespace.within(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)))??;
            listener.set_nonblocking(true)?;
            listeners.push(listener);
        }
        Ok(Self {
            spec,
            label: Label {
                revision: spec.revision,
                state: State::Unhealthy,
                index: 0,
            },
            node,
            addresses: BTreeMap::new(),
            namespace,
            process: pidfd_open(Pid::from_raw(pid).context("no pid")?, PidfdFlags::empty())?,
            listeners,
            held: RefCell::default(),
        })
    }

    /// Whether the task should get new connections.
    pub fn is_ready(&self) -> bool {
        self.label.state == State::Ready
    }

    /// Whether its process still exists.
    pub fn is_running(&self) -> bool {
        let mut exit = [PollFd::new(&self.process, PollFlags::IN)];
        poll(&mut exit, Some(&Timespec::default())) != Ok(1)
    }

    /// Closes the held connections, and ends the process.
    pub fn kill(&self) {
        self.held.take();
        // This only fails if the process has already ended.
        let _ = pidfd_send_signal(&self.process, Signal::KILL);
    }

    /// Uses the held connections, and describes the first broken one. That closes all of them,
    /// because each might take a timeout.
    pub fn check_connections(&self) -> Option<String> {
        let broken = self.held.borrow().iter().find_map(|(path, connection)| {
            let error = connection.exchange().err()?;
            Some(format!(
                "{path} to {:?} on host{}: {error}",
                self.label,
                self.node + 1
            ))
        })?;
        self.held.take();
        self.is_running().then_some(broken)
    }
}

/// A group's running tasks in one swarm, by id.
pub type Tasks<'a> = BTreeMap<String, Task<'a>>;

/// Where connections to one address have led.
#[derive(Debug, Default)]
pub struct Reached {
    /// The tasks, each with its target port.
    pub targets: BTreeSet<(Label, u16)>,
    /// Whether a connection has reached no task.
    pub has_failed: bool,
}

/// A client, and the address to which it connects.
pub struct Path<'a> {
    pub from: &'a Namespace,
    pub to: SocketAddr,
    /// Connections are held under this name of the client, which must outlive the tasks.
    pub holder: Option<&'a str>,
}

impl Path<'_> {
    /// Connects until `expected` tasks have been reached, or a connection fails.
    pub fn sample(&self, tasks: &Tasks, expected: usize) -> Result<Reached> {
        let mut reached = Reached::default();
        for count in 1..=MAX_SAMPLES {
            let target = self.connect(tasks)?;
            reached.has_failed = target.is_none();
            reached.targets.extend(target);
            if reached.has_failed || (count >= MIN_SAMPLES && reached.targets.len() >= expected) {
                break;
            }
        }
        Ok(reached)
    }

    /// Connects once. Returns the task that has accepted the connection, and the target port.
    pub fn connect(&self, tasks: &Tasks) -> Result<Option<(Label, u16)>> {
        let connect = || TcpStream::connect_timeout(&self.to, CONNECT_TIMEOUT);
        // The token distinguishes this connection from earlier ones that have timed out.
        let token: [u8; 8] = rand::random();
        let Ok(mut client) = self.from.within(connect)? else {
            return Ok(None);
        };
        let accepted = client
            .write_all(&token)
            .ok()
            .and_then(|()| accept(tasks, token));
        let Some((task, server)) = accepted else {
            return Ok(None);
        };
        let target = server.local_addr()?.port();
        if let Some(holder) = self.holder {
            let mut held = task.held.borrow_mut();
            let path = format!("from {holder} through {}", self.to);
            held.entry(path).or_insert(Connection { client, server });
        }
        Ok(Some((task.label, target)))
    }
}

fn accept<'a>(tasks: &'a Tasks, token: [u8; 8]) -> Option<(&'a Task<'a>, TcpStream)> {
    let started = Instant::now();
    while started.elapsed() < CONNECT_TIMEOUT {
        for task in tasks.values() {
            for (mut server, _) in task.listeners.iter().flat_map(TcpListener::accept) {
                let mut received = [0; 8];
                server.set_read_timeout(Some(CONNECT_TIMEOUT)).ok()?;
                if server.read_exact(&mut received).is_ok() && received == token {
                    return Some((task, server));
                }
            }
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    None
}
