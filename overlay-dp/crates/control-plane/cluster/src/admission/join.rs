//! Joins a cluster, given only an address and a token.

use std::net::SocketAddr;
use std::time::Duration;

use overlay_core::cluster_state::{StateUpdate, Version};
use overlay_core::format::Only;
use quinn::{ClientConfig, Connection, Endpoint};
use rand::RngExt;
use tokio::time::{Instant, sleep, timeout};

use crate::api::Config;
use crate::error::Error;
use crate::identity::pki::{self, MANAGER_NAME, Presented};
use crate::identity::protocol::{CONTROL, GOSSIP, RELAY};
use crate::identity::token::Token;
use crate::state::Stored;
use crate::transport::framing::{StreamError, within};
use crate::transport::paths::streams::Tunnel;
use crate::transport::request::exchange_on;
use crate::transport::resolve::resolve_for;
use crate::transport::wire::{Leader, Request, RequestEnvelope, Response, Route};
use crate::transport::{self, CloseReason, REQUEST_TIMEOUT, connect};

/// How long the managers may take to find a leader, from the first response on.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(15);

/// How long to try again while a manager has too many others to admit, as when all hosts of a cluster
/// start at once.
const BUSY_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a host that doesn't answer as a manager has to prove that it is a worker.
const WORKER_PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long UDP has to answer before TCP is tried too. QUIC sends three times by then. A host that
/// joins by TCP counts as behind NAT.
const UDP_HEAD_START: Duration = Duration::from_millis(3500);
/// How long UDP has to answer once TCP has.
const LAST_UDP_TRY: Duration = Duration::from_secs(1);

/// What is said of a response that no manager should give.
const UNEXPECTED_RESPONSE: &str =
    "the manager's answer makes no sense; see its log, or join at another manager";

/// Makes this host a member of the token's cluster. The secret is only sent to managers of that
/// cluster, and the private key never leaves this host.
pub async fn join(
    endpoint: &Endpoint,
    addr: &str,
    token: &Token,
    config: &Config,
) -> Result<Stored, Error> {
    let (key, csr) = pki::new_request()?;
    let request = Request::Join {
        secret: token.secret,
        csr,
        info: config.info(),
    };
    let (addr, ca, response) = request_admission(endpoint, addr, token, config, request).await?;
    let problem = UNEXPECTED_RESPONSE;
    let Response::Joined { id, cert, news } = response else {
        return Err(Error::NotAdmitted { addr, problem });
    };
    let identity = pki::Identity::new(ca, cert, key);
    identity.check(id)?;
    match news.update {
        StateUpdate::Snapshot(state) if state.host(id).is_some() => Ok(Stored {
            signature: news.proof.map(|proof| proof.signature),
            ..Stored::new(id, identity, state)
        }),
        _ => Err(Error::NotAdmitted { addr, problem }),
    }
}

/// Gets a certificate of the token's cluster for a member of the cluster that it was recovered from.
pub async fn rejoin(
    endpoint: &Endpoint,
    addr: &str,
    token: &Token,
    config: &Config,
    stored: &Stored,
) -> Result<pki::Identity, Error> {
    let former = &stored.identity;
    let request = Request::Rejoin {
        secret: token.secret,
        csr: pki::request_for(&former.key)?,
        former_cert: former.cert.clone(),
        info: config.info(),
        since: Only,
    };
    let (addr, ca, response) = request_admission(endpoint, addr, token, config, request).await?;
    let Response::Renewed { cert } = response else {
        let problem = UNEXPECTED_RESPONSE;
        return Err(Error::NotAdmitted { addr, problem });
    };
    let identity = pki::Identity::new(ca, cert, former.key.clone()).after(former);
    identity.check(stored.id)?;
    Ok(identity)
}

/// Sends a request without a certificate until a manager has carried it out. Returns that manager's
/// address, the cluster's CA certificate and the response.
async fn request_admission(
    endpoint: &Endpoint,
    addr: &str,
    token: &Token,
    config: &Config,
    request: Request,
) -> Result<(SocketAddr, Vec<u8>, Response), Error> {
    let envelope = RequestEnvelope::new(Version::default(), request);
    let mut addresses = resolve_for(addr, config.vtep).await?;
    // All hosts may have the same list, the managers too.
    let own = [config.vtep, config.local].map(|ip| SocketAddr::new(ip, config.control_port));
    addresses.retain(|addr| !own.contains(addr));
    if addresses.is_empty() {
        return Err(Error::JoinAtSelf);
    }
    loop {
        match request_admission_at(endpoint, addresses.remove(0), token, config, &envelope).await {
            // A name may also stand for hosts that are down, or no longer managers.
            Err(
                error @ (Error::Join { .. }
                | Error::JoinAtWorker(_)
                | Error::JoinAtOutdated(_)
                | Error::OtherCluster(_)),
            ) if !addresses.is_empty() => {
                tracing::warn!("{error}");
            }
            outcome => return outcome,
        }
    }
}

/// Requests admission at one address, and at the leader that is named there.
async fn request_admission_at(
    endpoint: &Endpoint,
    given: SocketAddr,
    token: &Token,
    config: &Config,
    envelope: &RequestEnvelope,
) -> Result<(SocketAddr, Vec<u8>, Response), Error> {
    let begun = Instant::now();
    let mut searching = None;
    let mut addr = given;
    loop {
        let (ca, response) =
            request_unauthenticated(endpoint, addr, token, Some(envelope), config).await?;
        let problem = |problem| Error::NotAdmitted { addr, problem };
        let Some(response) = response else {
            if begun.elapsed() > BUSY_TIMEOUT {
                return Err(problem(
                    "too many other hosts are joining; try again in a minute",
                ));
            }
            let pause = rand::rng().random_range(0.1..0.5);
            sleep(Duration::from_secs_f64(pause)).await;
            continue;
        };
        let leader = match response {
            Response::NotLeader(leader) => leader,
            // It may still take effect. Then the next attempt finds the host that it has added.
            Response::NoQuorum | Response::Unknown | Response::Broken(_) => None,
            Response::Refused(refusal) => return Err(Error::Refused(refusal)),
            Response::Denied(text) => return Err(Error::Denied(text)),
            Response::Conflict(text, _) => return Err(Error::Conflict(text)),
            response => return Ok((addr, ca, response)),
        };
        if searching.get_or_insert_with(Instant::now).elapsed() > ELECTION_TIMEOUT {
            return Err(problem(
                "the cluster's managers have no quorum; start those that 'overlay-dp host ls' \
                 shows as down there, and try again",
            ));
        }
        match leader {
            Some(Leader { addr: leads, .. }) if leads != addr => addr = leads,
            _ => {
                sleep(Duration::from_millis(200)).await;
                addr = given;
            }
        }
    }
}

/// Connects to a manager as a host that joins does, but sends no request, and so no secret. Returns
/// the first of the name's addresses that answers. Without a token, any cluster's manager will do.
///
/// # Errors
/// Returns the error that joining would.
pub async fn find_manager(
    addr: &str,
    token: Option<&Token>,
    config: &Config,
) -> Result<SocketAddr, Error> {
    let endpoint = transport::bind(SocketAddr::new(config.local, 0), "--iface")?;
    let of_no_cluster = Token {
        ca: [0; _],
        secret: [0; _],
    };
    let trusted = token.unwrap_or(&of_no_cluster);
    let mut addresses = resolve_for(addr, config.vtep).await?;
    let found = loop {
        let addr = addresses.remove(0);
        match request_unauthenticated(&endpoint, addr, trusted, None, config).await {
            Err(Error::OtherCluster(_)) if token.is_none() => break Ok(addr),
            Err(_) if !addresses.is_empty() => {}
            outcome => break outcome.map(|_| addr),
        }
    };
    transport::close(endpoint).await;
    found
}

/// Sends a request to a manager without having a certificate. Returns the cluster's CA certificate and
/// the response, which is `None` if the manager has no time for it, or there is no request.
async fn request_unauthenticated(
    endpoint: &Endpoint,
    addr: SocketAddr,
    token: &Token,
    envelope: Option<&RequestEnvelope>,
    config: &Config,
) -> Result<(Vec<u8>, Option<Response>), Error> {
    let (crypto, presented) = pki::joiner(token.ca, CONTROL)?;
    let client = transport::control_client(crypto);
    let route = Some(Route {
        local: config.local,
        called: Some(addr.ip()),
    });
    let response = async {
        let by_udp = connect(endpoint, client.clone(), addr, MANAGER_NAME)?;
        let connecting = async {
            tokio::select! {
                connection = by_udp => connection.map(|it| (it, None)),
                Some((connected, tunnel)) = by_tcp(addr, token, client.clone(), config) => {
                    let connection = connected?;
                    // The manager may only just have started.
                    let again = async { connect(endpoint, client, addr, MANAGER_NAME).ok()?.await.ok() };
                    let again = timeout(LAST_UDP_TRY, again).await.ok().flatten();
                    Ok(again.map_or((connection, Some(tunnel)), |it| (it, None)))
                }
            }
        };
        // A slow manager can't be told from a missing one before its first packet.
        let (connection, _tunnel) = within(REQUEST_TIMEOUT, connecting).await??;
        let Some(envelope) = envelope.cloned() else {
            CloseReason::Done.close(&connection);
            return Ok(None);
        };
        match exchange_on(&connection, &RequestEnvelope { route, ..envelope }).await {
            Err(error) if error.closed(CloseReason::Done) => Ok(None),
            response => response.map(Some),
        }
    }
    .await;
    let ca = match presented.get() {
        Some(Presented::Other(_)) => return Err(Error::OtherCluster(addr)),
        Some(Presented::Ca(ca)) => ca.clone(),
        Some(Presented::NotToday { now, begin, end }) => {
            return Err(Error::ClocksDisagree {
                addr,
                now: now.clone(),
                begin: begin.clone(),
                end: end.clone(),
            });
        }
        Some(Presented::Worker) | None => Vec::new(),
    };
    match response {
        Ok(response) => Ok((ca, response)),
        Err(StreamError::Outdated(_)) => Err(Error::JoinAtOutdated(addr)),
        Err(_) if ca.is_empty() && is_worker(endpoint, addr, token, config.gossip_port).await => {
            Err(Error::JoinAtWorker(addr))
        }
        Err(error) => Err(Error::Join {
            addr,
            problem: error.to_string(),
        }),
    }
}

/// Connects through the manager's TCP port, which only relays have, if UDP takes long. `None` if
/// no manager answers there.
async fn by_tcp(
    addr: SocketAddr,
    token: &Token,
    client: ClientConfig,
    config: &Config,
) -> Option<(Result<Connection, StreamError>, Tunnel)> {
    sleep(UDP_HEAD_START).await;
    let addr = SocketAddr::new(addr.ip(), config.tls_port?);
    let (tls, _) = pki::tls_joiner(token.ca, RELAY).ok()?;
    let tunnel = Tunnel::open(addr, tls).await;
    let tunnel = tunnel.inspect_err(|error| tracing::debug!(%addr, %error, "can't join by TCP"));
    let tunnel = tunnel.ok()?;
    let connecting = connect(&tunnel.endpoint, client, tunnel.addr, MANAGER_NAME).ok()?;
    match connecting.await {
        connected @ (Ok(_) | Err(StreamError::Outdated(_))) => Some((connected, tunnel)),
        Err(_) => None,
    }
}

/// Whether there is a worker of the token's cluster at this address. Only managers have a control
/// port, but every host has a gossip port.
async fn is_worker(endpoint: &Endpoint, addr: SocketAddr, token: &Token, port: u16) -> bool {
    let Ok((crypto, presented)) = pki::joiner(token.ca, GOSSIP) else {
        return false;
    };
    let gossip = SocketAddr::new(addr.ip(), port);
    let config = transport::control_client(crypto);
    if let Ok(connecting) = connect(endpoint, config, gossip, MANAGER_NAME) {
        // Without a certificate this connection is useless. What matters is the certificate that
        // the other side presents.
        let _ = timeout(WORKER_PROBE_TIMEOUT, connecting).await;
    }
    matches!(presented.get(), Some(Presented::Worker))
}

#[cfg(test)]
mod tests;
