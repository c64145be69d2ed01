//! Asks all hosts what they know and use.
//!
//! Each query has a connection of its own to the gossip port. First all hosts are asked for a
//! witness, which is small. Then each state that the asking host lacks is fetched once.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use overlay_core::cluster_state::{
    ClusterState, Relation, StateCopy, StateId, StateMachine, Survey, Trust,
};
use overlay_core::model::HostId;
use quinn::{ClientConfig, ConnectionError, Endpoint, TransportErrorCode};
use tokio::task::JoinSet;

use super::witness::{QUERY_TIMEOUT, Query, QueryResponse, SurveyResponder};
use crate::error::Error;
use crate::history::History;
use crate::history::claims::Claim;
use crate::identity::pki::{Identity, host_name};
use crate::identity::protocol::SURVEY;
use crate::managers::guard;
use crate::members::Members;
use crate::peer_addresses::AddressBook;
use crate::transport::framing::{StreamError, within};
use crate::transport::outdated;
use crate::transport::request::call;
use crate::transport::sockets::Sockets;
use crate::transport::tls::Tls;
use crate::transport::{self, CloseReason, MAX_FROM_MANAGER, MAX_MESSAGE, REQUEST_TIMEOUT};

/// How long a host has to accept a connection, unless gossip says that it is alive.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of hosts that are asked at a time.
const CONCURRENCY: usize = 256;
/// The TLS alert of a host that doesn't know the protocol (RFC 7301, section 3.2).
const NO_APPLICATION_PROTOCOL: u8 = 120;

/// The result of a survey.
#[derive(Default)]
pub struct Findings {
    pub survey: Survey,
    /// The hosts that run, but whose release is too old to answer.
    too_old: BTreeSet<HostId>,
    /// The states that are known to have diverged. The manager's versions may have caught up since.
    diverged: BTreeMap<HostId, StateId>,
}

impl Findings {
    /// Whether a host has answered.
    pub fn is_running(&self, host: HostId) -> bool {
        self.survey.witnesses.contains_key(&host)
    }

    /// Fails if a host of `state` runs an outdated release. A takeover would lose what that host knows,
    /// and could grant its addresses again.
    pub fn check_no_outdated(&self, state: &ClusterState) -> Result<(), Error> {
        let Some(host) = self.too_old.iter().find(|host| !self.is_running(**host)) else {
            return Ok(());
        };
        let subject = format!("host {}", guard::name(state, *host));
        Err(Error::Recovery(outdated::describe(subject)))
    }

    /// Whether `machine` includes `id`, which is the state of `host`.
    pub fn is_included(&self, machine: &StateMachine, host: HostId, id: StateId) -> bool {
        machine.relation(id) == Relation::Ancestor && self.diverged.get(&host) != Some(&id)
    }
}

/// What a running host contributes to its own surveys.
pub struct Surveys {
    pub me: HostId,
    pub dir: PathBuf,
    pub tls: Arc<Tls>,
    pub sockets: Arc<Sockets>,
    pub addresses: Arc<AddressBook>,
    pub members: Arc<Members>,
    pub history: Arc<History>,
    pub responder: Arc<SurveyResponder>,
}

impl Surveys {
    /// Prepares a survey. Fails after the shutdown.
    pub fn surveyor(self: &Arc<Self>) -> Result<Surveyor, Error> {
        let socket = self.sockets.gossip();
        let socket = socket.ok_or_else(|| Error::NoCluster(self.dir.clone()))?;
        Ok(Surveyor {
            running: Some(self.clone()),
            alive: Arc::new(self.members.live()),
            ..self
                .tls
                .identity(|identity| Surveyor::new(socket, identity))?
        })
    }
}

/// The requesting side.
#[derive(Clone)]
pub struct Surveyor {
    socket: Endpoint,
    client: ClientConfig,
    /// This host, if it runs already.
    running: Option<Arc<Surveys>>,
    /// The hosts that gossip says are alive.
    alive: Arc<BTreeSet<HostId>>,
}

impl Surveyor {
    /// For a host that doesn't run yet.
    pub fn new(socket: Endpoint, identity: &Identity) -> Result<Surveyor, Error> {
        Ok(Surveyor {
            socket,
            client: transport::control_client(identity.client(SURVEY)?),
            running: None,
            alive: Arc::default(),
        })
    }

    /// Asks the hosts of `machine`, those that have made a claim, and those that their copies name.
    pub async fn run(&self, machine: &StateMachine, trust: impl Fn(HostId) -> Trust) -> Findings {
        let claims = self.running.iter().flat_map(|it| it.history.claims.all());
        let claims: Vec<Claim> = claims.collect();
        let epoch = Some(machine.state().version().epoch);
        let diverged = claims.iter().filter(|claim| claim.diverged_in == epoch);
        let mut findings = Findings {
            diverged: diverged.map(|it| (it.from.host, it.state)).collect(),
            // No path leads to an outdated host behind NAT, so it can't be asked.
            too_old: self
                .running
                .iter()
                .flat_map(|it| it.members.outdated().into_keys())
                .collect(),
            ..Findings::default()
        };
        // A host behind NAT only gets a path while its claim stands, so its query must wait for that.
        let claims = claims
            .iter()
            .map(|Claim { from, .. }| (from.host, from.callback_addr()));
        let mut targets: BTreeSet<_> = addresses(machine.state()).chain(claims).collect();
        let mut queried = BTreeSet::new();
        while !targets.is_empty() {
            queried.extend(targets.iter().copied());
            let responders = self.query_all(targets, &mut findings).await;
            targets = BTreeSet::new();
            for (host, addr) in responders {
                let fetched = self.fetch(machine, &mut findings, host, addr, trust(host));
                if let Some(copy) = fetched.await {
                    targets.extend(addresses(&copy.state));
                    findings.survey.copies.push(copy);
                }
            }
            let witnesses = &findings.survey.witnesses;
            targets.retain(|it| !queried.contains(it) && !witnesses.contains_key(&it.0));
        }
        findings
    }

    /// Collects the hosts' witnesses. Returns the hosts that have answered.
    async fn query_all(
        &self,
        targets: BTreeSet<(HostId, SocketAddr)>,
        findings: &mut Findings,
    ) -> BTreeMap<HostId, SocketAddr> {
        let (mut targets, mut queries) = (targets.into_iter(), JoinSet::new());
        let mut responders = BTreeMap::new();
        loop {
            for (host, addr) in targets.by_ref().take(CONCURRENCY - queries.len()) {
                let (this, query) = (self.clone(), Query { with_state: false });
                queries.spawn(async move { (host, addr, this.query(host, addr, query).await) });
            }
            match queries.join_next().await {
                None => return responders,
                Some(Ok((host, addr, Ok(response)))) => {
                    findings.survey.witnesses.insert(host, response.witness);
                    responders.insert(host, addr);
                }
                Some(Ok((host, _, Err(error)))) if is_too_old(&error) => {
                    findings.too_old.insert(host);
                }
                Some(Ok((host, _, Err(error)))) => tracing::debug!(%host, %error, "survey"),
                Some(Err(error)) => tracing::debug!(%error, "survey"),
            }
        }
    }

    /// Fetches a host's copy, if it is credible and has something new.
    async fn fetch(
        &self,
        machine: &StateMachine,
        findings: &mut Findings,
        host: HostId,
        addr: SocketAddr,
        trust: Trust,
    ) -> Option<StateCopy> {
        let id = findings.survey.witnesses.get(&host)?.state;
        let is_signed = machine.has_signed(id);
        let is_known = findings.is_included(machine, host, id)
            || findings.survey.copies.iter().any(|copy| copy.id == id);
        if is_known || !is_signed && trust == Trust::Signature {
            return None;
        }
        let response = self
            .query(host, addr, Query { with_state: true })
            .await
            .ok()?;
        // The host's state may have changed since its first response.
        let (id, state) = (response.witness.state, response.state?);
        findings.survey.witnesses.insert(host, response.witness);
        let trust = if machine.has_signed(id) && trust != Trust::Operator {
            Trust::Signature
        } else {
            trust
        };
        Some(StateCopy { state, id, trust }).filter(|copy| machine.believes(copy))
    }

    async fn query(
        &self,
        host: HostId,
        addr: SocketAddr,
        query: Query,
    ) -> Result<QueryResponse, StreamError> {
        if let Some(running) = self.running.as_ref().filter(|running| running.me == host) {
            return Ok(running.responder.respond(query).await);
        }
        // Any other host at this address is gone.
        if self.socket.local_addr().is_ok_and(|own| own == addr) {
            return Err(StreamError::Protocol("this host has its address"));
        }
        let (client, name) = (self.client.clone(), host_name(host));
        let connecting = match &self.running {
            Some(running) => {
                let ip = running.addresses.default_for(host, addr.ip());
                running
                    .sockets
                    .connect(client, SocketAddr::new(ip, addr.port()), &name)?
                    .left_future()
            }
            None => transport::connect(&self.socket, client, addr, &name)?.right_future(),
        };
        let limit = match query.with_state || self.alive.contains(&host) {
            true => REQUEST_TIMEOUT,
            false => CONNECT_TIMEOUT,
        };
        let connection = within(limit, connecting).await??;
        let exchange = call(&connection, None, &query, MAX_MESSAGE, MAX_FROM_MANAGER);
        let response = within(QUERY_TIMEOUT, exchange).await;
        CloseReason::Done.close(&connection);
        response?
    }
}

fn addresses(state: &ClusterState) -> impl Iterator<Item = (HostId, SocketAddr)> {
    let hosts = state.hosts();
    hosts.map(|host| (host.id, SocketAddr::new(host.vtep, host.gossip_port)))
}

fn is_too_old(error: &StreamError) -> bool {
    matches!(error, StreamError::Connection(ConnectionError::ConnectionClosed(close))
        if close.error_code == TransportErrorCode::crypto(NO_APPLICATION_PROTOCOL))
}
