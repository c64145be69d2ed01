//! Connects to a host at whichever of its addresses responds first.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_core::model::{HostId, is_path_addr};
use parking_lot::Mutex;
use quinn::{ClientConfig, Connection};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::AddressBook;
use crate::identity::pki::host_name;
use crate::state::replica::Replica;
use crate::transport::framing::StreamError;
use crate::transport::paths::PathLayer;
use crate::transport::sockets::Sockets;

/// How long an address of a host has to answer before the next one is tried too (RFC 8305).
const HEAD_START: Duration = Duration::from_millis(250);
/// How often a call that isn't answered checks whether the host has another address by now.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often a call checks whether there is a path yet.
const PATH_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a host that has moved calls the managers in vain before it tries its path to them.
const PATH_FALLBACK: Duration = Duration::from_secs(5);

/// Chooses among the addresses of other hosts.
pub struct Dialer {
    pub addresses: Arc<AddressBook>,
    pub replica: Arc<Replica>,
    pub paths: Arc<PathLayer>,
    pub sockets: Arc<Sockets>,
    /// Since when the managers haven't known this host's address, as far as dialing has noticed.
    pub unannounced_since: Mutex<Option<Instant>>,
}

impl Dialer {
    /// Connects to a host that advertises `addr`, at whichever of its addresses answers first.
    /// That includes those which become known meanwhile.
    pub async fn dial(
        &self,
        host: HostId,
        addr: SocketAddr,
        config: ClientConfig,
    ) -> Result<Connection, StreamError> {
        const SHUT_DOWN: StreamError = StreamError::Protocol("this host has shut down");
        let (mut attempts, mut tried) = (JoinSet::new(), Vec::new());
        let mut failure = None;
        loop {
            let mut untried = self.candidates(host, addr.ip());
            untried.retain(|ip| !tried.contains(ip));
            // QUIC would only repeat a lost first packet after a second.
            let awaits_path = untried.contains(&host.path_addr()) && !self.paths.want(host);
            untried.retain(|ip| !(awaits_path && is_path_addr(*ip)));
            if let Some(&ip) = untried.first() {
                tried.push(ip);
                let to = SocketAddr::new(ip, addr.port());
                let connecting = self.sockets.connect(config.clone(), to, &host_name(host));
                attempts.spawn(async move { connecting?.await });
            }
            let pause = match untried.is_empty() {
                true if awaits_path => PATH_POLL_INTERVAL,
                true => POLL_INTERVAL,
                false => HEAD_START,
            };
            if awaits_path && attempts.is_empty() {
                sleep(pause).await;
                continue;
            }
            match timeout(pause, attempts.join_next()).await {
                Ok(Some(Ok(Ok(connection)))) => {
                    self.record_address(host, connection.remote_address().ip());
                    return Ok(connection);
                }
                Ok(Some(Ok(Err(error)))) => failure = Some(error),
                Ok(_) => return Err(failure.unwrap_or(SHUT_DOWN)),
                Err(_) => {}
            }
        }
    }

    /// Records where a host has shown its certificate, to this host or to a manager.
    pub fn record_address(&self, host: HostId, ip: IpAddr) {
        let manager = self
            .replica
            .state(|state| Some(state.host(host).filter(|it| it.manager)?.vtep));
        let mut table = self.addresses.table.lock();
        match manager {
            Some(vtep) if vtep != ip && !is_path_addr(ip) => table.seen.insert(host, ip),
            _ => table.seen.remove(&host),
        };
    }

    /// The addresses at which to call a host that advertises `vtep`, the best one first.
    fn candidates(&self, host: HostId, vtep: IpAddr) -> Vec<IpAddr> {
        let default = |vtep| self.addresses.default_for(host, vtep);
        let mut all = self.addresses.table.lock().candidates(host, default(vtep));
        all.extend(
            self.replica
                .state(|state| state.host(host).map(|it| default(it.vtep))),
        );
        // The managers may not hear of a new address in any other way, if UDP is blocked there.
        let has_paths = self.replica.state(|state| state.nat_traversal().is_some());
        if has_paths && self.replica.is_manager(host) && self.is_long_unannounced() {
            all.push(host.path_addr());
        }
        all
    }

    fn is_long_unannounced(&self) -> bool {
        let is_unannounced = self.replica.unannounced_info().is_some();
        let mut since = self.unannounced_since.lock();
        *since = since.or(Some(Instant::now())).filter(|_| is_unannounced);
        since.is_some_and(|since| since.elapsed() >= PATH_FALLBACK)
    }

    /// The address of a host's control port.
    pub fn control_addr(&self, host: HostId) -> Option<SocketAddr> {
        self.replica.state(|state| {
            let host = state.host(host)?;
            let ip = self.addresses.default_for(host.id, host.vtep);
            Some(SocketAddr::new(ip, host.control_port))
        })
    }
}
