//! Asks all hosts what they know and use, and answers such queries.
//!
//! Each query has a connection of its own to the gossip port. First all hosts are asked for a
//! [`Witness`], which is small. Then each state that the asking host lacks is fetched once.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use overlay_core::cluster_state::{
    ClusterState, Relation, StateCopy, StateId, StateMachine, Survey, Trust, Witness,
};
use overlay_core::model::HostId;
use quinn::{ClientConfig, Connection, ConnectionError, Endpoint, TransportErrorCode};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::error::Error;
use crate::history::claims::Claim;
use crate::identity::pki::{Identity, host_name};
use crate::identity::protocol::SURVEY;
use crate::node::Node;
use crate::transport::framing::{StreamError, receive, receive_within, send};
use crate::transport::{self, CloseReason, MAX_FROM_MANAGER, MAX_MESSAGE, PATIENCE};

/// How long a host has to accept a connection, unless gossip says that it is alive.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Time limit for a query and its answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a host that has just started checks whether it knows all its endpoints.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of hosts that are asked at a time.
const CONCURRENCY: usize = 256;
/// Maximum number of surveys that are answered at a time.
pub const SURVEYS: usize = 4;
/// The TLS alert of a host that doesn't know the protocol (RFC 7301, section 3.2).
const NO_APPLICATION_PROTOCOL: u8 = 120;

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Query {
    with_state: bool,
}

#[derive(Serialize, Deserialize)]
struct Answer {
    witness: Witness,
    state: Option<ClusterState>,
}

/// Serves a query from a member, or from a manager that this host may not know yet.
pub fn accepted(node: &Arc<Node>, connection: Connection) {
    let is_member = |host| node.replica.is_peer(host);
    if !transport::peer(&connection).is_some_and(is_member) && !transport::is_manager(&connection) {
        node.refusals.non_members.increment();
        return CloseReason::NotAMember.say(&connection);
    }
    let served = node.clone();
    node.tasks.spawn(async move {
        let answer = async {
            if let Ok(Err(error)) = timeout(ANSWER_TIMEOUT, serve(&served, &connection)).await {
                tracing::debug!(from = %connection.remote_address(), %error, "survey");
            }
        };
        served.tls.while_trusted(&connection, answer).await;
        CloseReason::Done.say(&connection);
    });
}

async fn serve(node: &Node, connection: &Connection) -> Result<(), StreamError> {
    let format = transport::format(connection);
    let (mut out, mut inward) = connection.accept_bi().await?;
    let query: Query = receive_within(&mut inward, format, MAX_MESSAGE, PATIENCE).await?;
    // Workers wait for a slot, so that they can neither exhaust the memory nor delay a manager.
    let _slot = match transport::is_manager(connection) {
        true => None,
        false => node.surveys.acquire().await.ok(),
    };
    let answer = own_answer(node, query).await;
    send(&mut out, format, &answer, MAX_FROM_MANAGER).await?;
    let _ = out.finish();
    // Closing the connection discards what the other side hasn't read yet.
    let _ = out.stopped().await;
    Ok(())
}

async fn own_answer(node: &Node, query: Query) -> Answer {
    while !node.replica.view(|view| view.own.is_settled()) {
        sleep(POLL_INTERVAL).await;
    }
    let (witness, state) = node
        .replica
        .view(|view| (view.witness(), view.state().clone()));
    let state = query.with_state.then(|| Arc::unwrap_or_clone(state));
    Answer { witness, state }
}

/// The result of a survey.
#[derive(Default)]
pub struct Findings {
    pub survey: Survey,
    /// The hosts that run, but whose release can't answer.
    pub too_old: BTreeSet<HostId>,
    /// The states that are known to have diverged. The manager's versions may have caught up since.
    diverged: BTreeMap<HostId, StateId>,
}

impl Findings {
    /// Whether a host's agent runs, in any release.
    pub fn is_running(&self, host: HostId) -> bool {
        self.survey.witnesses.contains_key(&host) || self.too_old.contains(&host)
    }

    /// Whether `machine` includes `id`, which is the state of `host`.
    pub fn is_included(&self, machine: &StateMachine, host: HostId, id: StateId) -> bool {
        machine.relation(id) == Relation::Ancestor && self.diverged.get(&host) != Some(&id)
    }
}

/// The asking side.
#[derive(Clone)]
pub struct Surveyor {
    socket: Endpoint,
    client: ClientConfig,
    /// This host, if it runs already.
    node: Option<Arc<Node>>,
    /// The hosts that gossip says are alive.
    alive: Arc<BTreeSet<HostId>>,
}

impl Surveyor {
    /// For a host that doesn't run yet.
    pub fn new(socket: Endpoint, identity: &Identity) -> Result<Surveyor, Error> {
        Ok(Surveyor {
            socket,
            client: transport::control_client(identity.client(SURVEY)?),
            node: None,
            alive: Arc::default(),
        })
    }

    /// For a running host.
    pub fn of(node: &Arc<Node>) -> Result<Surveyor, Error> {
        let socket = node.sockets.gossip();
        let socket = socket.ok_or_else(|| Error::NoCluster(node.dir.clone()))?;
        Ok(Surveyor {
            node: Some(node.clone()),
            alive: Arc::new(node.members.live()),
            ..node
                .tls
                .identity(|identity| Surveyor::new(socket, identity))?
        })
    }

    /// Asks the hosts of `machine`, those that have made a claim, and those that their copies name.
    pub async fn run(&self, machine: &StateMachine, trust: impl Fn(HostId) -> Trust) -> Findings {
        let claims = self.node.iter().flat_map(|it| it.history.claims.all());
        let claims: Vec<Claim> = claims.collect();
        let epoch = Some(machine.state().version().epoch);
        let diverged = claims.iter().filter(|claim| claim.diverged_in == epoch);
        let mut findings = Findings {
            diverged: diverged.map(|it| (it.from.host, it.state)).collect(),
            ..Findings::default()
        };
        let claims = claims.iter().map(|it| (it.from.host, it.from.addr));
        let mut targets: BTreeSet<_> = addresses(machine.state()).chain(claims).collect();
        let mut asked = BTreeSet::new();
        while !targets.is_empty() {
            asked.extend(targets.iter().copied());
            let answered = self.ask_all(targets, &mut findings).await;
            targets = BTreeSet::new();
            for (host, addr) in answered {
                let fetched = self.fetch(machine, &mut findings, host, addr, trust(host));
                if let Some(copy) = fetched.await {
                    targets.extend(addresses(&copy.state));
                    findings.survey.copies.push(copy);
                }
            }
            let witnesses = &findings.survey.witnesses;
            targets.retain(|it| !asked.contains(it) && !witnesses.contains_key(&it.0));
        }
        findings
    }

    /// Collects the hosts' witnesses. Returns the hosts that have answered.
    async fn ask_all(
        &self,
        targets: BTreeSet<(HostId, SocketAddr)>,
        findings: &mut Findings,
    ) -> BTreeMap<HostId, SocketAddr> {
        let (mut targets, mut queries) = (targets.into_iter(), JoinSet::new());
        let mut answered = BTreeMap::new();
        loop {
            for (host, addr) in targets.by_ref().take(CONCURRENCY - queries.len()) {
                let (this, query) = (self.clone(), Query { with_state: false });
                queries.spawn(async move { (host, addr, this.ask(host, addr, query).await) });
            }
            match queries.join_next().await {
                None => return answered,
                Some(Ok((host, addr, Ok(answer)))) => {
                    findings.survey.witnesses.insert(host, answer.witness);
                    answered.insert(host, addr);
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
        let answer = self
            .ask(host, addr, Query { with_state: true })
            .await
            .ok()?;
        // The host's state may have changed since its first answer.
        let (id, state) = (answer.witness.state, answer.state?);
        findings.survey.witnesses.insert(host, answer.witness);
        let trust = if machine.has_signed(id) && trust != Trust::Operator {
            Trust::Signature
        } else {
            trust
        };
        Some(StateCopy { state, id, trust }).filter(|copy| machine.believes(copy))
    }

    async fn ask(
        &self,
        host: HostId,
        addr: SocketAddr,
        query: Query,
    ) -> Result<Answer, StreamError> {
        if let Some(node) = self.node.as_ref().filter(|node| node.me == host) {
            return Ok(own_answer(node, query).await);
        }
        // Any other host at this address is gone.
        if self.socket.local_addr().is_ok_and(|own| own == addr) {
            return Err(StreamError::Protocol("this host has its address"));
        }
        let (client, name) = (self.client.clone(), host_name(host));
        let connecting = match &self.node {
            Some(node) => {
                let ip = node.addresses.default_for(host, addr.ip());
                node.sockets
                    .connect(client, SocketAddr::new(ip, addr.port()), &name)?
            }
            None => transport::connect(&self.socket, client, addr, &name)?,
        };
        let limit = match query.with_state || self.alive.contains(&host) {
            true => PATIENCE,
            false => CONNECT_TIMEOUT,
        };
        let connected = timeout(limit, connecting).await;
        let connection = connected.map_err(|_| StreamError::Timeout(limit))??;
        let exchange = async {
            let format = transport::format(&connection);
            let (mut out, mut inward) = connection.open_bi().await?;
            send(&mut out, format, &query, MAX_MESSAGE).await?;
            let _ = out.finish();
            receive(&mut inward, format, MAX_FROM_MANAGER).await
        };
        let answer = timeout(ANSWER_TIMEOUT, exchange).await;
        CloseReason::Done.say(&connection);
        answer.map_err(|_| StreamError::Timeout(ANSWER_TIMEOUT))?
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
