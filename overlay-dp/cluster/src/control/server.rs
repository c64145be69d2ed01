//! A manager's side of the control port.

use std::net::SocketAddr;
use std::sync::Arc;

use overlay_core::cluster_state::{self, Command, LeaseRequest};
use overlay_core::format::{EncodeError, Format, Only};
use overlay_core::model::HostId;
use overlay_raft::{ProposeError, Raft};
use quinn::{Connection, RecvStream, SendStream, VarInt};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::admit::{check_can_manage, check_info, join, rejoin, renew};
use super::placement::is_behind_nat;
use crate::history::Access;
use crate::identity::pki;
use crate::identity::token::new_secret;
use crate::managers::audit;
use crate::managers::request_error::{RequestError, denied, is_manager, read, too_old};
use crate::node::Node;
use crate::transport::framing::{StreamError, receive_within, send};
use crate::transport::request::exchange_on;
use crate::transport::wire::{Leader, Request, RequestEnvelope, Response};
use crate::transport::{self, CloseReason, MAX_FROM_MANAGER, MAX_MESSAGE, PATIENCE, Sender};

/// Maximum size of a request without a certificate, in bytes.
const MAX_JOIN: usize = 16 << 10;
/// Maximum number of another manager's concurrent requests on one connection.
const MANAGER_STREAMS: u32 = 64;

/// Serves a connection to this manager.
pub fn accepted(node: &Arc<Node>, connection: Connection) {
    let served = node.clone();
    node.tasks.spawn(async move {
        let from = transport::peer(&connection).map(|host| Sender::of(host, &connection));
        if let Some(from) = from {
            served.dialer.note_address(from.host, from.addr.ip());
        }
        let serve = async {
            let ended = match from {
                Some(from) if served.replica.is_manager(from.host) => {
                    many(&served, from, &connection).await
                }
                _ => one(&served, from, &connection).await,
            };
            if let Err(error) = ended {
                tracing::debug!(from = %connection.remote_address(), %error, "control");
            }
        };
        served.tls.while_trusted(&connection, serve).await;
        CloseReason::Done.say(&connection);
    });
}

/// Serves another manager, which keeps its connection open for Raft.
async fn many(node: &Arc<Node>, from: Sender, connection: &Connection) -> Result<(), StreamError> {
    connection.set_max_concurrent_bi_streams(VarInt::from_u32(MANAGER_STREAMS));
    let host = from.host;
    let mut requests = JoinSet::new();
    loop {
        tokio::select! {
            stream = connection.accept_bi() => {
                let (out, inward) = match stream {
                    Ok(stream) => stream,
                    Err(quinn::ConnectionError::ApplicationClosed(_)) => return Ok(()),
                    Err(error) => return Err(error.into()),
                };
                let node = node.clone();
                requests.spawn(async move {
                    serve(&node, Client::Member(from), (out, inward), MAX_FROM_MANAGER).await
                });
            }
            Some(ended) = requests.join_next() => {
                if let Ok(Err(error)) = ended {
                    tracing::debug!(%host, %error, "control");
                }
            }
        }
    }
}

/// Serves one request, which is all that other hosts send on a connection.
async fn one(
    node: &Arc<Node>,
    from: Option<Sender>,
    connection: &Connection,
) -> Result<(), StreamError> {
    let (limit, _slot) = match from {
        Some(_) => (MAX_MESSAGE, None),
        None => match node.joins.try_acquire() {
            Ok(slot) => (MAX_JOIN, Some(slot)),
            Err(_) => {
                node.refusals.non_members.increment();
                return Err(StreamError::Protocol("too many joins at once"));
            }
        },
    };
    let opened = timeout(PATIENCE, connection.accept_bi()).await;
    let (out, inward) = opened.map_err(|_| StreamError::Timeout(PATIENCE))??;
    let joiner = || Client::Joiner(connection.remote_address(), transport::format(connection));
    serve(
        node,
        from.map_or_else(joiner, Client::Member),
        (out, inward),
        limit,
    )
    .await
}

/// Who has sent a request.
#[derive(Clone, Copy)]
enum Client {
    Member(Sender),
    /// Someone without a certificate: its address, and the latest format that both sides know.
    Joiner(SocketAddr, Format),
}

async fn serve(
    node: &Arc<Node>,
    from: Client,
    (mut out, mut inward): (SendStream, RecvStream),
    limit: usize,
) -> Result<(), StreamError> {
    let (Client::Member(Sender { format, .. }) | Client::Joiner(_, format)) = from;
    let ask: RequestEnvelope = receive_within(&mut inward, format, limit, PATIENCE)
        .await
        .inspect_err(|_| node.refusals.messages.increment())?;
    let answer = match from {
        Client::Member(from) => answer(node, from, ask).await,
        Client::Joiner(addr, _) => answer_joiner(node, addr, format, ask).await,
    };
    let sent = send(&mut out, format, &answer, MAX_FROM_MANAGER).await;
    if let Err(StreamError::Encode(EncodeError::Newer(needed))) = sent {
        let no = Response::Denied(too_old(needed));
        send(&mut out, format, &no, MAX_FROM_MANAGER).await?;
    } else {
        sent?;
    }
    let _ = out.finish();
    // Closing the connection discards what the other side hasn't read yet, so wait until it has.
    let _ = timeout(PATIENCE, out.stopped()).await;
    Ok(())
}

/// Answers a request of the host that the client's certificate names.
pub async fn answer(node: &Arc<Node>, from: Sender, ask: RequestEnvelope) -> Response {
    // A new manager has no cluster state until the others have sent it.
    let is_raft = matches!(ask.request, Request::Raft(_));
    let ready = |raft: &Raft| is_raft || raft.read(|_| ()).is_some();
    let Some(raft) = node.raft.get().filter(ready) else {
        return Response::NotLeader(None);
    };
    let is_manager = node.replica.is_manager(from.host);
    let result = match ask.request {
        Request::Raft(message) => voter(node, &raft, from.host, message).await,
        // This needs no quorum, which may depend on it.
        Request::MovedManagers(_) if is_manager => {
            Ok(Response::MovedManagers(node.addresses.seen(), Only))
        }
        request @ (Request::Join { .. } | Request::Rejoin { .. }) if is_manager => {
            admit(node, &raft, from.format, request).await
        }
        _ => member(node, &raft, from, ask).await,
    };
    result.unwrap_or_else(|error| refusal(&raft, from.format, error))
}

/// Answers someone without a certificate. `format` is the latest that both sides know.
async fn answer_joiner(
    node: &Arc<Node>,
    from: SocketAddr,
    format: Format,
    mut ask: RequestEnvelope,
) -> Response {
    let Some(raft) = node.raft.get().filter(|raft| raft.read(|_| ()).is_some()) else {
        return Response::NotLeader(None);
    };
    if let Request::Join { info, .. } | Request::Rejoin { info, .. } = &mut ask.request
        && is_behind_nat(node, None, (info.vtep, from.ip()), ask.route)
    {
        info.vtep = HostId(0).path_addr();
    }
    let error = match admit(node, &raft, format, ask.request.clone()).await {
        Ok(response) => return response,
        Err(error) => error,
    };
    let RequestError::Raft(ProposeError::NotLeader(leader)) = error else {
        node.refusals.joins.increment();
        tracing::warn!("a join was refused");
        return refusal(&raft, format, error);
    };
    let has_paths = node.replica.state(|state| state.nat_traversal().is_some());
    match leader.and_then(|id| locate(&raft, id)) {
        // The joiner may reach no other manager than this one.
        Some(Leader { id, addr }) if has_paths && format >= Format::SIGNED => {
            let passed =
                async { exchange_on(&node.connector.connect(id, addr).await?, &ask).await };
            match passed.await {
                Ok(Response::NotLeader(_)) | Err(_) => Response::NoQuorum,
                Ok(response) => response,
            }
        }
        leader => Response::NotLeader(leader),
    }
}

async fn admit(
    node: &Arc<Node>,
    raft: &Raft,
    format: Format,
    request: Request,
) -> Result<Response, RequestError> {
    match request {
        Request::Join { secret, csr, info } => {
            join(node, raft, format, (&secret, &csr), info).await
        }
        Request::Rejoin {
            secret,
            csr,
            former_cert,
            info,
            ..
        } => rejoin(node, raft, (&secret, &csr), &former_cert, info).await,
        _ => Err(denied("this needs a member's certificate: join first")),
    }
}

fn refusal(raft: &Raft, format: Format, error: RequestError) -> Response {
    match error {
        RequestError::Raft(ProposeError::Refused(refusal)) => Response::Refused(refusal),
        RequestError::Raft(ProposeError::NotLeader(leader)) => {
            Response::NotLeader(leader.and_then(|id| locate(raft, id)))
        }
        RequestError::Raft(ProposeError::NoQuorum) => Response::NoQuorum,
        RequestError::Raft(ProposeError::Unknown) => Response::Unknown,
        RequestError::Raft(ProposeError::TooLarge(size)) => {
            Response::Denied(ProposeError::TooLarge(size).to_string())
        }
        RequestError::Raft(error) => Response::Broken(error.to_string()),
        RequestError::Conflict(text) if format >= Format::SIGNED => Response::Conflict(text, Only),
        RequestError::Denied(text) | RequestError::Conflict(text) => Response::Denied(text),
        RequestError::NotYet(text) => Response::Broken(text.to_owned()),
        RequestError::NotAMember(version) => Response::NotAMember(version),
    }
}

fn locate(raft: &Raft, id: HostId) -> Option<Leader> {
    raft.read(|state| {
        let host = state.state().host(id)?;
        let addr = SocketAddr::new(host.vtep, host.control_port);
        Some(Leader { id, addr })
    })
    .flatten()
}

/// Handles a Raft message. Besides managers, it may come from a host that is just being demoted.
async fn voter(
    node: &Arc<Node>,
    raft: &Raft,
    from: HostId,
    message: Vec<u8>,
) -> Result<Response, RequestError> {
    // Such a host stays in Raft's membership until its removal is agreed on, and that may need its
    // vote.
    let status = raft.status();
    let is_member = status.voters.contains(&from) || status.learners.contains(&from);
    if !node.replica.is_manager(from) && !is_member {
        node.refusals.messages.increment();
        return Err(denied("only managers may send consensus messages"));
    }
    Ok(Response::Raft(raft.handle(from, &message).await))
}

/// Handles any other request from a host with a certificate.
async fn member(
    node: &Arc<Node>,
    raft: &Raft,
    sender: Sender,
    ask: RequestEnvelope,
) -> Result<Response, RequestError> {
    let RequestEnvelope {
        have,
        request,
        id,
        again,
        route,
        caller,
        force,
    } = ask;
    let from = sender.host;
    // The update includes the effect of the request.
    let done = |reply| {
        let news = read(raft, |state| state.update_for(have, sender.format))?;
        Ok(Response::Done { reply, news })
    };
    let is_member = || read(raft, |state| state.state().host(from).is_some());
    // This comes first: a manager that lacks part of the history must not expel a host.
    let access = match request {
        Request::Voters | Request::Leader | Request::Renew { .. } if is_member()? => None,
        Request::ClusterState => Some(Access::Read),
        _ => Some(Access::Write),
    };
    if let Some(access) = access {
        node.history
            .check_request(raft, sender, have, access)
            .await?;
    }
    if !is_member()? {
        if let Request::Leave = request {
            return done(cluster_state::Reply::Done);
        }
        // It may just have joined at another manager.
        raft.ensure_linear().await?;
        if !is_member()? {
            node.refusals.non_members.increment();
            return Err(RequestError::NotAMember(read(raft, |state| {
                state.state().version()
            })?));
        }
    }
    if request.needs_manager() && !is_manager(raft, from)? {
        return Err(denied(
            "only managers may do this: run it on one, `overlay-dp host ls` lists them",
        ));
    }
    node.members
        .check_known_everywhere(&request)
        .map_err(|error| denied(error.to_string()))?;
    let _membership = node.guard.check(raft, from, &request, force).await?;
    let command = match request {
        Request::Join { .. } | Request::Rejoin { .. } => {
            return Err(denied("this host is already a member"));
        }
        Request::Raft(_) | Request::MovedManagers(_) => return Err(denied("not here")),
        Request::ClusterState => {
            raft.ensure_linear().await?;
            return done(cluster_state::Reply::Done);
        }
        Request::Voters => {
            raft.ensure_linear().await?;
            let status = raft.status();
            // A manager that is being removed still votes, and without it the removal may never
            // complete. As long as it is a learner, a promotion under way may give it a vote.
            let is_leaving = status.learners.contains(&from) && !is_manager(raft, from)?;
            return Ok(match status.changing || is_leaving {
                true => Response::NoQuorum,
                false => Response::Voters(status.voters.into_iter().collect()),
            });
        }
        Request::Leader => {
            let leader = raft.leader().ok_or(ProposeError::NotLeader(None))?;
            return Ok(Response::Leader(leader));
        }
        Request::Renew { csr } => {
            raft.ensure_linear().await?;
            return renew(raft, from, &csr);
        }
        Request::Update(mut info) => {
            check_info(&info)?;
            let has_moved = node
                .replica
                .state(|it| it.host(from).is_some_and(|it| it.vtep != info.vtep));
            if has_moved && is_behind_nat(node, Some(from), (info.vtep, sender.addr.ip()), route) {
                info.vtep = from.path_addr();
            }
            Command::HostUpdate {
                id: from,
                name: info.name,
                vtep: info.vtep,
                data_port: info.data_port,
                esp_port: info.esp_port,
                control_port: info.control_port,
                gossip_port: info.gossip_port,
            }
        }
        Request::NetworkCreate { spec, avoid } => Command::NetworkCreate { spec, avoid },
        Request::NetworkRemove { name } => Command::NetworkRemove { name },
        Request::NetworkEverywhere { name } => Command::NetworkEverywhere { name },
        Request::NetworkSwitch { name, to, since } => Command::NetworkSwitch { name, to, since },
        Request::ServiceCreate { spec, leave } => Command::ServiceCreate {
            spec,
            from: leave.then_some(from),
        },
        Request::ServiceUpdate {
            name,
            update,
            since,
        } => Command::ServiceUpdate {
            name,
            update,
            since,
        },
        Request::ServiceRemove { name } => Command::ServiceRemove { name },
        Request::PolicyAdd { spec } => Command::PolicyAdd { spec },
        Request::PolicyRemove { name } => Command::PolicyRemove { name },
        Request::PolicyDefault { network, deny } => Command::PolicyDefault { network, deny },
        Request::Grant { vni, want } => {
            if let (LeaseRequest::Addresses(_) | LeaseRequest::Spare(_), Some(wait)) =
                (want, node.history.reclaim_time())
            {
                return Err(denied(format!(
                    "the cluster was just restored from a backup, and hosts are reclaiming the \
                     addresses that they use: new ones are available in {} s",
                    wait.as_secs() + 1
                )));
            }
            Command::Grant {
                host: from,
                vni,
                want,
            }
        }
        Request::Return {
            vni,
            ranges,
            macs,
            seen,
        } => Command::Return {
            host: from,
            vni,
            ranges,
            macs,
            seen,
        },
        Request::Unwant { vni } => Command::Unwant { host: from, vni },
        Request::SetRole { id, manager } => {
            if let (true, Some(known)) = (manager, node.members.releases.format_of(id)) {
                check_can_manage(raft, known)?;
            }
            Command::SetRole { id, manager }
        }
        Request::HostRemove { id } => {
            if is_manager(raft, id)? {
                // A host that is removed is cut off at once, but its removal may need its vote.
                let manager = false;
                raft.propose(Command::SetRole { id, manager }).await?;
                raft.reconcile(PATIENCE).await;
            }
            Command::HostRemove { id }
        }
        Request::TokenRotate { manager } => Command::TokenRotate {
            manager,
            secret: new_secret().to_vec(),
        },
        Request::NatTraversal(settings, since) => Command::NatTraversal(settings, since),
        Request::TokenCreate(mut token, ttl, since) => {
            let now = pki::wall_clock();
            token.expiry = ttl.map(|ttl| now.saturating_add(ttl));
            Command::TokenCreate { token, now, since }
        }
        Request::TokenRemove(id, since) => Command::TokenRemove(id, since),
        Request::RotateCa(rotation, since) => Command::RotateCa(rotation, since),
        Request::Leave => Command::HostRemove { id: from },
    };
    let record = read(raft, |it| audit::record(it.state(), from, caller, &command))?;
    // Release 0.1.0 sends no request id.
    let id = id.map(|id| (id, again));
    let (_, reply) = raft.submit(id, command, record).await?;
    done(reply)
}
