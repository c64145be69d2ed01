//! Gets the cluster state from managers that this host's own copy may not name, or has other
//! addresses of.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use overlay_core::backoff::Backoff;
use overlay_core::format::Only;
use overlay_core::model::HostId;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::control::client::ControlClient;
use crate::history::History;
use crate::identity::pki::MANAGER_NAME;
use crate::managers::RaftSlot;
use crate::members::Members;
use crate::members::links::Links;
use crate::peer_addresses::dial::Dialer;
use crate::state::events::Events;
use crate::state::own_host::OwnHost;
use crate::state::replica::Replica;
use crate::transport::framing::{StreamError, within};
use crate::transport::request::exchange_on;
use crate::transport::resolve::resolve_for;
use crate::transport::sockets::Sockets;
use crate::transport::tls::Tls;
use crate::transport::wire::{Request, RequestEnvelope, Response};
use crate::transport::{self, REQUEST_TIMEOUT};

/// How long a host that has started waits for the others before it trusts its stored state.
const SYNC_TIMEOUT: Duration = Duration::from_secs(2);
/// How often it checks whether all have been heard.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The delay between two attempts to reach a manager.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(10));
/// How often a manager that the user has named is tried. Its address may be obsolete.
const ATTEMPTS: usize = 8;
/// How often a host that may have to look for the managers checks whether it reaches them.
const CONTACT_INTERVAL: Duration = Duration::from_secs(1);

/// Finds managers that have moved or are new.
pub struct ManagerSearch {
    pub me: HostId,
    pub own: Arc<OwnHost>,
    pub events: Arc<Events>,
    pub replica: Arc<Replica>,
    pub tls: Arc<Tls>,
    pub sockets: Arc<Sockets>,
    pub dialer: Arc<Dialer>,
    pub links: Arc<Links>,
    pub members: Arc<Members>,
    pub raft: Arc<RaftSlot>,
    pub history: Arc<History>,
    pub client: Arc<ControlClient>,
}

impl ManagerSearch {
    /// Compares the stored state with that of the other hosts, because the machine may have been put
    /// back to a snapshot.
    pub async fn first_sync(self: Arc<Self>) {
        let refresh = self.client.exchange(Request::ClusterState);
        let compared = async { tokio::join!(refresh, self.confirm_all_claims()) };
        let _ = timeout(SYNC_TIMEOUT, compared).await;
        self.history.set_synced();
    }

    /// Asks the manager that the user has `given` for this start. Later asks it again, and those behind
    /// the `name` that was kept, whenever managers are out of reach: they may have moved.
    pub async fn find_managers(self: Arc<Self>, given: Option<String>, name: Option<String>) {
        let mut attempts = if given.is_some() { ATTEMPTS } else { 0 };
        let mut sources: Vec<String> = given.into_iter().chain(name).collect();
        sources.dedup();
        let (mut backoff, mut is_logged) = (BACKOFF, false);
        while !sources.is_empty() && !self.events.is_expelled() {
            if attempts == 0 && self.reaches_managers() {
                (backoff, is_logged) = (BACKOFF, false);
                sleep(CONTACT_INTERVAL).await;
                continue;
            }
            attempts = match self.request_state_at(&sources).await {
                true => 0,
                false => attempts.saturating_sub(1),
            };
            if backoff.is_at_max() && !is_logged && !self.reaches_managers() {
                tracing::warn!(
                    "managers are out of reach, and not found at {}: if they have moved, start with --join \
                     and a manager's new address",
                    sources.join(" and ")
                );
                is_logged = true;
            }
            sleep(backoff.next_delay()).await;
        }
    }

    /// A worker needs most managers. A manager looks for all: two that reach only a third one keep
    /// taking the lead from each other.
    fn reaches_managers(&self) -> bool {
        let is_reached = |id| id == self.me || self.links.get(id).is_some();
        self.replica.state(|state| {
            let reached = state.managers().filter(|host| is_reached(host.id)).count();
            match self.raft.get() {
                Some(_) => reached == state.managers().count(),
                None => 2 * reached > state.managers().count(),
            }
        })
    }

    /// Asks at all addresses behind these names. Returns whether the cluster state has come.
    async fn request_state_at(self: &Arc<Self>, sources: &[String]) -> bool {
        let own = self.own.info();
        let own = [own.vtep, self.own.local()].map(|ip| SocketAddr::new(ip, own.control_port));
        let mut requests = JoinSet::new();
        for source in sources {
            let found = resolve_for(source, self.own.local()).await;
            let found =
                found.inspect_err(|error| tracing::debug!(%error, "can't look for managers"));
            for addr in found
                .into_iter()
                .flatten()
                .filter(|addr| !own.contains(addr))
            {
                let this = self.clone();
                requests.spawn(async move {
                    if this.raft.get().is_some() {
                        this.request_moved_managers(addr).await;
                    }
                    this.catch_up(addr).await
                });
            }
        }
        requests.join_all().await.contains(&true)
    }

    /// Asks another manager where it has seen the rest.
    async fn request_moved_managers(&self, addr: SocketAddr) {
        let response = self.request(addr, Request::MovedManagers(Only)).await;
        if let Ok(Response::MovedManagers(moved, _)) = response {
            for (host, ip) in moved {
                self.dialer.record_address(host, ip);
            }
        }
    }

    /// On a manager, waits until all hosts have named their state, and compares these.
    async fn confirm_all_claims(&self) {
        let Some(raft) = self.raft.get() else { return };
        let is_heard = |id| id == self.me || self.members.releases.format_of(id).is_some();
        while !self
            .replica
            .state(|state| state.hosts().all(|host| is_heard(host.id)))
        {
            sleep(POLL_INTERVAL).await;
        }
        // Without a quorum nothing is granted anyway.
        let _ = self.history.claims.confirm(&raft).await;
    }

    /// Asks a host that acts as a manager, although it is a worker in this host's state.
    pub async fn sync_with_new_manager(self: Arc<Self>, host: HostId) {
        let mut backoff = BACKOFF;
        while let Some(addr) = self
            .dialer
            .control_addr(host)
            .filter(|_| !self.replica.is_manager(host))
            && !self.catch_up(addr).await
        {
            sleep(backoff.next_delay()).await;
        }
    }

    /// Asks for the cluster state, and applies it. Returns false if that must be tried again.
    async fn catch_up(&self, addr: SocketAddr) -> bool {
        match self.request(addr, Request::ClusterState).await {
            // Only a signed update says that it was made for this host's state.
            Ok(Response::Done { news, .. }) => {
                news.proof.is_none() || self.members.apply_update(news)
            }
            Ok(_) => false,
            Err(error) => {
                tracing::debug!(%addr, %error, "can't ask for the cluster state");
                false
            }
        }
    }

    /// Asks whoever has a manager's certificate at this address.
    async fn request(&self, addr: SocketAddr, request: Request) -> Result<Response, StreamError> {
        let connecting = self
            .sockets
            .connect(self.tls.control_client(), addr, MANAGER_NAME)?;
        let connection = within(REQUEST_TIMEOUT, connecting).await??;
        if let Some(host) = transport::peer(&connection) {
            self.dialer.record_address(host, addr.ip());
        }
        let request = RequestEnvelope::new(self.replica.state_id(), request);
        exchange_on(&connection, &request).await
    }
}
