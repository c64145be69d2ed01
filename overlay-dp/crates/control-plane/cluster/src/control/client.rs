//! Sends requests to the managers: one after the other, the last known leader first, until one
//! carries it out.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use overlay_core::cluster_state::Reply;
use overlay_core::model::{Host, HostId};
use overlay_raft::{Caller, RequestId};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::server::ControlServer;
use crate::error::Error;
use crate::managers::RaftSlot;
use crate::managers::connector::Connector;
use crate::members::Members;
use crate::members::links::Links;
use crate::state::events::Events;
use crate::state::own_host::OwnHost;
use crate::state::replica::Replica;
use crate::transport::Sender;
use crate::transport::framing::StreamError;
use crate::transport::request::exchange_on;
use crate::transport::tls::Tls;
use crate::transport::wire::{Leader, Request, RequestEnvelope, Response, Route};

/// How long to keep trying: a base, plus a number of round trips to the farthest manager. Together
/// they are longer than an election takes.
const TOTAL_TIMEOUT: (Duration, u32) = (Duration::from_secs(5), 12);
/// How much longer to keep trying if a majority of the managers answers, but has no leader yet. Busy
/// managers take that long to elect one.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause before all managers are tried again.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// On whose behalf a request is sent.
#[derive(Clone, Debug, Default)]
pub struct Origin {
    /// `None` for the agent itself.
    pub caller: Option<Caller>,
    /// See [`RequestEnvelope::force`].
    pub force: bool,
}

/// Sends this host's requests to the managers.
pub struct ControlClient {
    pub me: HostId,
    pub own: Arc<OwnHost>,
    pub events: Arc<Events>,
    pub replica: Arc<Replica>,
    pub tls: Arc<Tls>,
    pub links: Arc<Links>,
    pub members: Arc<Members>,
    pub raft: Arc<RaftSlot>,
    pub connector: Arc<Connector>,
    pub server: Arc<ControlServer>,
    /// The manager that last carried out what only the leader can, if one is known.
    pub last_leader: Mutex<Option<HostId>>,
    /// The managers that didn't answer the last request. Gossip still reports one as alive if others reach it.
    pub silent: Mutex<BTreeSet<HostId>>,
    /// How many more responses to drop.
    #[cfg(test)]
    pub lost: Mutex<usize>,
}

impl ControlClient {
    /// Sends a request, and applies the update of the cluster state that comes with the response, so the
    /// result is known here when this returns. If a response gets lost, the request is sent again, but
    /// carried out only once.
    pub async fn request(&self, request: Request) -> Result<Reply, Error> {
        self.request_as(Origin::default(), request).await
    }

    /// Same as [`ControlClient::request`], on behalf of a user or front end.
    pub async fn request_as(&self, origin: Origin, request: Request) -> Result<Reply, Error> {
        match self.exchange_as(origin, request).await? {
            Response::Done { reply, .. } => Ok(reply),
            _ => Err(unexpected_response()),
        }
    }

    /// The managers that currently vote in Raft.
    pub async fn voters(&self) -> Result<Vec<HostId>, Error> {
        match self.exchange(Request::Voters).await? {
            Response::Voters(voters) => Ok(voters),
            _ => Err(unexpected_response()),
        }
    }

    /// The current leader.
    pub async fn leader(&self) -> Result<HostId, Error> {
        match self.exchange(Request::Leader).await? {
            Response::Leader(leader) => Ok(leader),
            _ => Err(unexpected_response()),
        }
    }

    /// Same as [`ControlClient::request`], but returns the whole response.
    pub async fn exchange(&self, request: Request) -> Result<Response, Error> {
        self.exchange_as(Origin::default(), request).await
    }

    fn exchange_as(
        &self,
        Origin { caller, force }: Origin,
        request: Request,
    ) -> BoxFuture<'_, Result<Response, Error>> {
        // The box makes the compiler generate this code here, and not again in each caller's crate.
        Box::pin(async move {
            self.members.check_known_by_connected(&request)?;
            let managers: Vec<HostId> = self
                .replica
                .state(|state| state.managers().map(|host| host.id).collect());
            let deadline = Instant::now()
                + TOTAL_TIMEOUT.0
                + self.links.max_round_trip(&managers) * TOTAL_TIMEOUT.1;
            let have = self.replica.state_id();
            let mut envelope = RequestEnvelope {
                id: Some(RequestId {
                    number: rand::random(),
                    since: have.version,
                }),
                route: matches!(request, Request::Update(_)).then(|| Route {
                    local: self.own.local(),
                    called: None,
                }),
                caller,
                force,
                ..RequestEnvelope::new(have, request)
            };
            let mut hint: Option<Leader> = None;
            let mut electing = BTreeSet::new();
            loop {
                let mut problems = Vec::new();
                let mut others = self.managers_in_order().into_iter();
                // A manager can be named as the leader before it is ready to lead, so the same one may be
                // tried more than once.
                let mut hints = 0;
                // Each follower names the leader again, and each wait for it can outlast the deadline.
                let mut failed = BTreeSet::new();
                while let Some((id, addr)) = next(&mut hint, &mut hints, &mut others) {
                    if failed.contains(&id) {
                        continue;
                    }
                    if self.events.is_expelled() {
                        return Err(Error::Expelled);
                    }
                    let response = self.attempt(id, addr, &envelope).await;
                    if response.is_err() {
                        failed.insert(id);
                        self.silent.lock().insert(id);
                    } else {
                        self.silent.lock().remove(&id);
                    }
                    if let Ok(Response::NotLeader(_) | Response::NoQuorum | Response::Unknown) =
                        response
                    {
                        electing.insert(id);
                    }
                    let problem = match response {
                        Ok(Response::NotLeader(leader)) => {
                            hint = leader.filter(|leader| leader.id != id);
                            match &hint {
                                Some(leader) => self.replica.state(|state| {
                                    format!("follows {}", state.host_label(leader.id))
                                }),
                                None => "has no leader".to_owned(),
                            }
                        }
                        Ok(Response::NoQuorum) => "has no majority".to_owned(),
                        Ok(Response::Unknown) => {
                            envelope.again = true;
                            "has no majority".to_owned()
                        }
                        Ok(Response::Broken(problem)) => problem,
                        Ok(Response::NotAMember(_)) => {
                            self.events.expel();
                            return Err(Error::Expelled);
                        }
                        Ok(Response::Refused(refusal)) => return Err(Error::Refused(refusal)),
                        Ok(Response::Denied(text)) => return Err(Error::Denied(text)),
                        Ok(Response::Conflict(text, _)) => return Err(Error::Conflict(text)),
                        Ok(response) => {
                            if needs_leader(&envelope.request) {
                                *self.last_leader.lock() = Some(id);
                            }
                            if let Response::Done { news, .. } = &response
                                && !self.members.apply_update(news.clone())
                            {
                                self.catch_up(id, addr).await;
                            }
                            return Ok(response);
                        }
                        Err(Failed { error, is_sent }) => {
                            envelope.again |= is_sent;
                            error.to_string()
                        }
                    };
                    let name = self.replica.state(|state| state.host_label(id));
                    let problem = format!("manager {name} at {addr}/udp: {problem}");
                    if !problems.contains(&problem) {
                        problems.push(problem);
                    }
                    envelope.have = self.replica.state_id();
                }
                let more = match 2 * electing.len() > managers.len() {
                    true => ELECTION_TIMEOUT,
                    false => Duration::ZERO,
                };
                if Instant::now() + RETRY_INTERVAL >= deadline + more {
                    // If this host's clock is wrong, it takes all others' certificates for invalid.
                    self.tls
                        .identity(|identity| identity.check_today(self.me))?;
                    let problem = match problems.is_empty() {
                        true => "no manager is known here".to_owned(),
                        false => problems.join(", "),
                    };
                    return Err(Error::NoManager { problem });
                }
                sleep(RETRY_INTERVAL).await;
            }
        })
    }

    /// Asks a manager for another update, because this host's state has changed while the last one was
    /// on its way.
    async fn catch_up(&self, id: HostId, addr: SocketAddr) {
        let envelope = RequestEnvelope::new(self.replica.state_id(), Request::ClusterState);
        if let Ok(Response::Done { news, .. }) = self.attempt(id, addr, &envelope).await {
            self.members.apply_update(news);
        }
    }

    /// The managers in the order to try them: this host if it is one, the last known leader if it is
    /// alive, others that are alive, the rest. One that is silent doesn't count as alive.
    fn managers_in_order(&self) -> Vec<Host> {
        let mut managers: Vec<Host> = self
            .replica
            .state(|state| state.managers().cloned().collect());
        let good = *self.last_leader.lock();
        let live = self.members.live();
        let mut silent = self.silent.lock();
        silent.retain(|id| managers.iter().any(|host| host.id == *id));
        let (live, own) = (&live - &silent, self.raft.get().is_some());
        managers.retain(|host| own || host.id != self.me);
        managers.sort_by_key(|host| {
            let (mine, alive) = (host.id == self.me, live.contains(&host.id));
            (!mine, !(alive && Some(host.id) == good), !alive)
        });
        managers
    }

    async fn attempt(
        &self,
        id: HostId,
        addr: SocketAddr,
        envelope: &RequestEnvelope,
    ) -> Result<Response, Failed> {
        let mut is_sent = false;
        let called = async {
            if id == self.me {
                is_sent = true;
                let sender = Sender::local(self.me, self.own.gossip_addr());
                return Ok(self.server.respond(sender, envelope.clone()).await);
            }
            let connection = self.connector.connect(id, addr).await?;
            is_sent = true;
            exchange_on(&connection, envelope).await
        }
        .await;
        #[cfg(test)]
        if let lost @ 1.. = &mut *self.lost.lock() {
            *lost -= 1;
            let error = StreamError::Timeout(Duration::ZERO);
            return Err(Failed { error, is_sent });
        }
        called.map_err(|error| Failed { error, is_sent })
    }
}

/// The error for a response that doesn't fit its request.
pub fn unexpected_response() -> Error {
    Error::Denied("unexpected answer from the manager: it runs another version".into())
}

/// Whether only the leader carries out this request. Any manager can answer the others.
fn needs_leader(request: &Request) -> bool {
    let anybody = matches!(
        request,
        Request::ClusterState
            | Request::Voters
            | Request::Leader
            | Request::Renew { .. }
            | Request::Join { .. }
    );
    !anybody
}

fn next(
    hint: &mut Option<Leader>,
    hints: &mut u32,
    others: &mut impl Iterator<Item = Host>,
) -> Option<(HostId, SocketAddr)> {
    if let Some(leader) = hint.take()
        && *hints < 3
    {
        *hints += 1;
        return Some((leader.id, leader.addr));
    }
    let host = others.next()?;
    Some((host.id, SocketAddr::new(host.vtep, host.control_port)))
}

struct Failed {
    error: StreamError,
    /// Whether the request may have arrived.
    is_sent: bool,
}
