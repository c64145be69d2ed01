//! Opens and closes the sockets as the cluster state says, runs the timers, and carries out the
//! commands that need a task.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_core::model::HostId;
use overlay_path::{Command, DuplicateHost, Paths, Remote, Way};
use tokio::task::JoinSet;
use tokio::time::sleep_until;

use super::handshake::Handshakes;
use crate::peer_addresses::AddressBook;
use crate::state::own_host::OwnHost;
use crate::state::replica::Replica;
use crate::transport::paths::streams::RelayStreams;
use crate::transport::paths::{PathEvent, PathLayer};
use crate::transport::sockets::Sockets;

/// How soon a port that is in use is tried again.
const BIND_RETRY: Duration = Duration::from_secs(2);
/// The maximum number of handshakes that this host has begun. Further ones are asked for again.
const MAX_HANDSHAKES: usize = 256;
/// How long this host counts as a clone after another one has said so.
const DUPLICATE_HOLD: Duration = Duration::from_secs(15);
const DUPLICATE: &str = "another machine runs with a copy of this host's state directory, and was there first: run \
                         'overlay-dp detach' here, and join with a token";

/// The parts that the driver and the search for relays use.
pub struct NatPaths {
    pub addresses: Arc<AddressBook>,
    pub own: Arc<OwnHost>,
    pub replica: Arc<Replica>,
    pub paths: Arc<PathLayer>,
    pub sockets: Arc<Sockets>,
    pub relay_streams: Arc<RelayStreams>,
    pub handshakes: Arc<Handshakes>,
}

struct Driver {
    parts: Arc<NatPaths>,
    /// The port of `attach --path-port`.
    own_port: Option<u16>,
    /// The port that the UDP socket was opened for. 0 stands for any.
    udp_port: Option<u16>,
    handshakes: JoinSet<Result<(), DuplicateHost>>,
    last_duplicate: Option<Instant>,
}

impl NatPaths {
    /// Runs for as long as the host does. `own_port` is that of `attach --path-port`.
    pub async fn run(self: Arc<Self>, own_port: Option<u16>) {
        let (layer, mut changed) = (self.paths.clone(), self.replica.changed.subscribe());
        let mut driver = Driver {
            parts: self,
            own_port,
            udp_port: None,
            handshakes: JoinSet::new(),
            last_duplicate: None,
        };
        let mut retry = driver.reconcile();
        loop {
            let commands = std::mem::take(&mut *layer.driver.commands.lock());
            commands.into_iter().for_each(|it| driver.execute(it));
            let deadline = layer.deadline();
            tokio::select! {
                _ = changed.changed() => retry = driver.reconcile(),
                () = sleep_until(retry.unwrap_or(deadline).into()), if retry.is_some() => {
                    retry = driver.reconcile();
                }
                () = layer.driver.wake.notified() => {}
                () = sleep_until(deadline.into()), if driver.udp_port.is_some() => {
                    layer.change(Paths::tick);
                }
                Some(done) = driver.handshakes.join_next() => {
                    if let Ok(Err(DuplicateHost)) = done {
                        driver.last_duplicate = Some(Instant::now());
                        retry = driver.reconcile();
                    }
                }
            }
        }
    }
}

impl Driver {
    /// Brings the sockets in line with the cluster state. Returns when to try again, if there is a
    /// problem.
    fn reconcile(&mut self) -> Option<Instant> {
        let parts = self.parts.clone();
        let settings = parts.replica.state(|state| state.nat_traversal().cloned());
        let is_relay = settings.is_some() && parts.replica.is_manager(parts.own.id);
        let udp_port = settings.as_ref().map(|settings| match self.own_port {
            _ if is_relay => settings.port,
            Some(port) => port,
            // Hosts that share a NAT must not compete for one public port.
            None if parts.own.is_behind_nat() => 0,
            None => settings.port,
        });
        let mut problems = Vec::from_iter(self.open_udp(udp_port).err());
        if udp_port.is_some() {
            problems.extend(
                parts
                    .sockets
                    .open_paths(is_relay)
                    .err()
                    .map(|it| it.to_string()),
            );
            self.configure(is_relay);
        }
        let duplicate = self
            .last_duplicate
            .filter(|at| at.elapsed() < DUPLICATE_HOLD);
        problems.extend(duplicate.map(|_| DUPLICATE.to_owned()));
        let mut known = parts.paths.driver.problems.lock();
        for problem in problems.iter().filter(|it| !known.contains(it)) {
            tracing::error!("{problem}");
        }
        *known = problems;
        (!known.is_empty()).then(|| Instant::now() + BIND_RETRY)
    }

    fn configure(&self, is_relay: bool) {
        let parts = &self.parts;
        let local = SocketAddr::new(parts.own.local(), parts.paths.port().unwrap_or(0));
        let subnets = parts
            .replica
            .state(|state| state.routed_subnets().collect());
        parts.paths.change(|paths, _| {
            paths.set_relay(is_relay);
            paths.set_local(local);
            paths.set_port_forwarded(self.own_port == Some(local.port()));
            paths.set_forbidden(subnets);
        });
    }

    fn open_udp(&mut self, port: Option<u16>) -> Result<(), String> {
        if port == self.udp_port {
            return Ok(());
        }
        let Some(port) = port else {
            self.udp_port = None;
            self.parts.paths.close();
            return Ok(());
        };
        let Err(error) = self.replace_socket(port) else {
            return Ok(());
        };
        // With any port, this host can at least call others.
        if self.udp_port.is_none() {
            let _ = self.replace_socket(0);
        }
        let remedy = match self.own_port == Some(port) {
            true => "attach --path-port",
            false => "cluster nat-traversal on --port",
        };
        Err(port_problem(port, &error, remedy))
    }

    fn replace_socket(&mut self, port: u16) -> io::Result<()> {
        self.parts.paths.open_udp(port)?;
        self.udp_port = Some(port);
        Ok(())
    }

    fn execute(&mut self, command: Command) {
        let parts = &self.parts;
        match command {
            Command::Handshake(target) if self.handshakes.len() < MAX_HANDSHAKES => {
                self.handshakes
                    .spawn(parts.handshakes.clone().initiate(target));
            }
            Command::Handshake(_) | Command::Send(..) => {}
            Command::Connect(id, addr) => parts.relay_streams.connect(id, addr),
            Command::Close(id) => parts.paths.close_stream(id),
            Command::Changed(host, way) => {
                let name_of = |id: HostId| parts.replica.state(|state| state.host_label(id));
                tracing::info!(host = %name_of(host), path = %describe(way, name_of), "path changed");
                parts.paths.report(PathEvent::Changed(host));
            }
        }
    }
}

fn port_problem(port: u16, error: &io::Error, remedy: &str) -> String {
    let cause = match error.kind() {
        ErrorKind::AddrInUse => "another program uses it".to_owned(),
        _ => error.to_string(),
    };
    format!(
        "can't open port {port}/udp for hosts behind NAT ({cause}): free it, or choose another with 'overlay-dp {remedy}'"
    )
}

/// Describes a path for the log.
fn describe(way: Option<Way>, name_of: impl Fn(HostId) -> String) -> String {
    match way {
        None => "none".to_owned(),
        Some(Way::Direct(Remote::Udp(addr))) => format!("direct to {addr}"),
        Some(Way::Direct(Remote::Stream(_))) => "TCP".to_owned(),
        Some(Way::Relay(relay)) => format!("relayed by {}", name_of(relay)),
    }
}
