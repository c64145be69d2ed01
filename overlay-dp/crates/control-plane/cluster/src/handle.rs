//! The agent's handle to the cluster.

mod authority;
mod dispatch;
mod endpoints;
mod launch;
mod membership;
mod nat_traversal;
mod networks;
mod parts;
mod recover;
mod rollout;
mod secrets;
mod start;
mod wiring;

use std::future::Future;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use overlay_core::cluster_state::{ClusterState, Reply, StateUpdate, Version};
use overlay_core::model::{Host, HostId};
use overlay_gossip::ClusterView;
use overlay_raft::Caller;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::api::{ControlStatus, Counters, Member};
use crate::control::Origin;
use crate::control::client::ControlClient;
use crate::error::Error;
use crate::gossip::agent_requests::PeerRequest;
use crate::gossip::connections::Connections;
use crate::identity::pki::{self, Identity};
use crate::peer_addresses::private::PrivateAddresses;
use crate::recovery::foreign::ForeignAgents;
use crate::recovery::takeover::Recovery;
use crate::transport;
use crate::transport::wire::Request;
use parts::Parts;

/// How long to wait for responses when looking up what other hosts know.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// How often [`Cluster::connected`] checks.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A running member of a cluster. The handle is cheap to clone, and dropping it stops nothing: see
/// [`Cluster::shutdown`].
#[derive(Clone)]
pub struct Cluster {
    pub(crate) parts: Arc<Parts>,
    pub(crate) client: Arc<ControlClient>,
    connections: Arc<Connections>,
    pub(crate) recovery: Arc<Recovery>,
    foreign: Arc<ForeignAgents>,
    private: Arc<PrivateAddresses>,
    /// Whom the audit log names for changes through this handle. `None` for the agent itself.
    caller: Option<Arc<Caller>>,
}

impl Cluster {
    /// A handle whose changes are attributed to a front end, and to its local user.
    #[must_use]
    pub fn on_behalf_of(&self, front_end: &str, user: Option<String>) -> Cluster {
        let front_end = front_end.to_owned();
        Cluster {
            caller: Some(Arc::new(Caller { front_end, user })),
            ..self.clone()
        }
    }

    /// Asks the managers for a change in the name of this handle's caller.
    async fn change(&self, request: Request) -> Result<Reply, Error> {
        self.change_managers(request, false).await
    }

    /// Same as [`Cluster::change`], for a request whose reply has no content.
    async fn submit(&self, request: Request) -> Result<(), Error> {
        self.change(request).await.map(drop)
    }

    /// Requests a change. With `force`, the managers accept it even if it costs their quorum.
    async fn change_managers(&self, request: Request, force: bool) -> Result<Reply, Error> {
        let caller = self.caller.as_deref().cloned();
        self.client
            .request_as(Origin { caller, force }, request)
            .await
    }

    /// This host.
    pub fn me(&self) -> Host {
        self.parts.replica.own_record()
    }

    /// See [`Config::local`](crate::Config::local).
    pub fn local_addr(&self) -> IpAddr {
        self.parts.own.local()
    }

    /// All hosts of the cluster, including this one.
    pub fn members(&self) -> Vec<Member> {
        let members = self.parts.members.list().into_iter();
        let resolved = members.map(|member| Member {
            host: self.parts.addresses.resolve(member.host),
            ..member
        });
        resolved.collect()
    }

    /// The VTEP of a host, as in [`Member::host`].
    pub fn vtep_of(&self, host: HostId) -> Option<IpAddr> {
        let host = self.state(|state| state.host(host).cloned())?;
        Some(self.parts.addresses.resolve(host).vtep)
    }

    /// Why this manager can't store changes, if it is one and can't.
    pub fn storage_problem(&self) -> Option<String> {
        self.parts.raft.get()?.status().stopped
    }

    /// Numbers of refused messages and connections.
    pub fn counters(&self) -> Counters {
        let refusals = &self.parts.refusals;
        Counters {
            joins_refused: refusals.joins.get(),
            packets_refused: refusals.packets.get(),
            messages_refused: refusals.messages.get(),
            strangers_refused: refusals.non_members.get(),
            records_refused: self.parts.replica.read_view().refused(),
        }
    }

    /// Reads this host's copy of the cluster state.
    pub fn state<R>(&self, read: impl FnOnce(&ClusterState) -> R) -> R {
        self.parts.replica.state(read)
    }

    /// Reads or changes the view, and passes the resulting events on.
    fn view<R>(&self, change: impl FnOnce(&mut ClusterView) -> R) -> R {
        self.parts.replica.view(change)
    }

    /// The cluster state, and how it has changed since this host had version `have`. Drop the state
    /// soon: while it is held, a change has to copy it.
    pub fn changes_since(&self, have: Version) -> (Arc<ClusterState>, StateUpdate) {
        self.view(|view| (Arc::clone(view.state()), view.changes_since(have)))
    }

    /// Returns once the current cluster state is on disk. Without this call it gets there within
    /// about a second, so a start after a crash may begin with an older one.
    ///
    /// # Errors
    /// Returns an error if the state file can't be written.
    pub async fn keep_state(&self) -> Result<(), Error> {
        self.parts.saver.save_changes().await
    }

    /// Completes at the next change of the cluster state, or of this host's own address.
    pub fn state_changed(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut changed = self.parts.replica.changed.subscribe();
        async move {
            if changed.changed().await.is_err() {
                std::future::pending().await
            }
        }
    }

    /// Completes when the failure detector next declares a manager down.
    pub async fn manager_lost(&self) {
        self.parts.members.manager_lost.notified().await;
    }

    /// When a host's certificate expires, in seconds since 1970. For another host, this is the
    /// certificate that it presented on the newest connection. It may have renewed it since. Waits
    /// up to a second for a connection.
    pub async fn certificate_end(&self, host: HostId) -> Option<u64> {
        if host == self.parts.me {
            return self.parts.tls.identity(Identity::end);
        }
        let link = timeout(LOOKUP_TIMEOUT, self.connections.get_or_connect(host))
            .await
            .ok()??;
        pki::end_of(&transport::certificate(&link)?)
    }

    /// Completes once this host is connected with another one.
    pub async fn connected(&self, host: HostId) {
        while self.connections.get_or_connect(host).await.is_none() {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Same as [`Cluster::control`], but a worker asks a manager instead of estimating.
    pub async fn control_now(&self) -> ControlStatus {
        let known = self.control();
        if self.parts.raft.get().is_some() {
            return known;
        }
        // A handshake and a request, with room for lost packets.
        let limit = LOOKUP_TIMEOUT + 8 * self.parts.links.max_round_trip(&known.managers);
        let response = timeout(limit, self.client.leader()).await;
        let leader = response.ok().and_then(Result::ok);
        *self.client.last_leader.lock() = leader;
        // A manager only names a leader that has a majority.
        ControlStatus {
            leader,
            quorum: leader.is_some(),
            ..self.control()
        }
    }

    /// The managers and their leader, as far as this host knows.
    pub fn control(&self) -> ControlStatus {
        let (version, managers) = self.state(|state| {
            let managers: Vec<HostId> = state.managers().map(|host| host.id).collect();
            (state.version(), managers)
        });
        let (leader, quorum) = match self.parts.raft.get() {
            Some(raft) => {
                let status = raft.status();
                (status.leader, status.quorum)
            }
            None => {
                let leader = *self.client.last_leader.lock();
                (leader, self.estimated_quorum().holds())
            }
        };
        ControlStatus {
            leader,
            managers,
            quorum,
            version,
        }
    }

    /// Gets the current cluster state from a manager. [`Cluster::state`] includes it when this
    /// returns.
    ///
    /// # Errors
    /// Returns an error if no manager answers, or the managers have no quorum.
    pub async fn refresh(&self) -> Result<(), Error> {
        self.client.request(Request::ClusterState).await.map(|_| ())
    }

    /// Sends a request to another host's agent, which gets it from [`Cluster::peer_requests`]. It may
    /// get it twice if the connection is replaced meanwhile.
    ///
    /// # Errors
    /// Returns an error if there is no connection to that host, or if its agent doesn't answer
    /// within `time_limit`. Agents of other versions may not support such requests.
    pub async fn request(
        &self,
        host: HostId,
        request: &[u8],
        time_limit: Duration,
    ) -> Result<Vec<u8>, Error> {
        self.connections
            .request(host, request, time_limit, true)
            .await
    }

    /// Same as [`Cluster::request`], but never sends the request again.
    ///
    /// # Errors
    /// Also fails if the connection is replaced meanwhile.
    pub async fn request_once(
        &self,
        host: HostId,
        request: &[u8],
        time_limit: Duration,
    ) -> Result<Vec<u8>, Error> {
        self.connections
            .request(host, request, time_limit, false)
            .await
    }

    /// Receives the requests of other hosts' agents from now on. Any earlier receiver gets no
    /// more.
    pub fn peer_requests(&self) -> mpsc::Receiver<PeerRequest> {
        self.parts.agent_requests.open()
    }

    /// Stops all tasks and closes the sockets. The state stays on disk for [`Start::Resume`]. Other
    /// hosts see this one go down within a second or two, and keep its endpoints for their
    /// retention time.
    ///
    /// [`Start::Resume`]: crate::Start::Resume
    pub async fn shutdown(self) {
        self.parts.shut_down().await;
    }
}
