//! A manager's side of the control port.

use std::net::SocketAddr;
use std::sync::Arc;

use overlay_core::format::{EncodeError, Format, Only};
use overlay_core::model::HostId;
use overlay_raft::{ProposeError, Raft};
use quinn::{Connection, RecvStream, SendStream, VarInt};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::admission::admit::Admission;
use crate::history::History;
use crate::managers::RaftSlot;
use crate::managers::connector::Connector;
use crate::managers::guard::QuorumGuard;
use crate::managers::request_error::{RequestError, denied, too_old};
use crate::members::Members;
use crate::peer_addresses::AddressBook;
use crate::peer_addresses::dial::Dialer;
use crate::refusals::Refusals;
use crate::state::replica::Replica;
use crate::tasks::Tasks;
use crate::transport::framing::{StreamError, receive_in_time, send, within};
use crate::transport::request::exchange_on;
use crate::transport::sockets::Entrance;
use crate::transport::tls::Tls;
use crate::transport::wire::{Leader, Request, RequestEnvelope, Response};
use crate::transport::{self, CloseReason, MAX_FROM_MANAGER, MAX_MESSAGE, REQUEST_TIMEOUT, Sender};

/// Maximum size of a request without a certificate, in bytes.
const MAX_JOIN_SIZE: usize = 16 << 10;
/// Maximum number of concurrent requests without a certificate.
pub const MAX_JOINS: usize = 16;
/// Maximum number of another manager's concurrent requests on one connection.
const MANAGER_STREAMS: u32 = 64;

/// Serves the control port.
pub struct ControlServer {
    pub tasks: Arc<Tasks>,
    pub refusals: Arc<Refusals>,
    pub addresses: Arc<AddressBook>,
    pub replica: Arc<Replica>,
    pub tls: Arc<Tls>,
    pub dialer: Arc<Dialer>,
    pub raft: Arc<RaftSlot>,
    pub connector: Arc<Connector>,
    pub admission: Arc<Admission>,
    pub members: Arc<Members>,
    pub guard: Arc<QuorumGuard>,
    pub history: Arc<History>,
    /// Limits the concurrent requests without a certificate to [`MAX_JOINS`].
    pub joins: Semaphore,
}

impl ControlServer {
    /// Serves a connection to this manager.
    pub fn accepted(self: &Arc<Self>, connection: Connection, entrance: Entrance) {
        let this = self.clone();
        self.tasks.spawn(async move {
            let from = transport::peer(&connection).map(|host| Sender {
                is_at_relay: entrance == Entrance::Relay,
                ..Sender::of(host, &connection)
            });
            if let Some(from) = from {
                this.dialer.record_address(from.host, from.addr.ip());
            }
            let serve = async {
                let ended = match from {
                    Some(from) if this.replica.is_manager(from.host) => {
                        this.serve_manager(from, &connection).await
                    }
                    _ => this.serve_once(from, &connection).await,
                };
                if let Err(error) = ended {
                    tracing::debug!(from = %connection.remote_address(), %error, "control");
                }
            };
            this.tls.while_trusted(&connection, serve).await;
            CloseReason::Done.close(&connection);
        });
    }

    /// Serves another manager, which keeps its connection open for Raft.
    async fn serve_manager(
        self: &Arc<Self>,
        from: Sender,
        connection: &Connection,
    ) -> Result<(), StreamError> {
        connection.set_max_concurrent_bi_streams(VarInt::from_u32(MANAGER_STREAMS));
        let host = from.host;
        let mut requests = JoinSet::new();
        loop {
            tokio::select! {
                stream = connection.accept_bi() => {
                    let (out, recv) = match stream {
                        Ok(stream) => stream,
                        Err(quinn::ConnectionError::ApplicationClosed(_)) => return Ok(()),
                        Err(error) => return Err(error.into()),
                    };
                    let this = self.clone();
                    requests.spawn(async move {
                        this.serve_stream(Requester::Member(from), (out, recv), MAX_FROM_MANAGER).await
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
    async fn serve_once(
        &self,
        from: Option<Sender>,
        connection: &Connection,
    ) -> Result<(), StreamError> {
        let (limit, _slot) = match from {
            Some(_) => (MAX_MESSAGE, None),
            None => match self.joins.try_acquire() {
                Ok(slot) => (MAX_JOIN_SIZE, Some(slot)),
                Err(_) => {
                    self.refusals.non_members.increment();
                    return Err(StreamError::Protocol("too many joins at once"));
                }
            },
        };
        let stream = within(REQUEST_TIMEOUT, connection.accept_bi()).await??;
        let joiner = Requester::Joiner(connection.remote_address(), transport::format(connection));
        let from = from.map_or(joiner, Requester::Member);
        self.serve_stream(from, stream, limit).await
    }

    async fn serve_stream(
        &self,
        from: Requester,
        (mut out, mut recv): (SendStream, RecvStream),
        limit: usize,
    ) -> Result<(), StreamError> {
        let (Requester::Member(Sender { format, .. }) | Requester::Joiner(_, format)) = from;
        let envelope: RequestEnvelope = receive_in_time(&mut recv, format, limit)
            .await
            .inspect_err(|_| self.refusals.messages.increment())?;
        let response = match from {
            Requester::Member(from) => self.respond(from, envelope).await,
            Requester::Joiner(addr, _) => self.respond_to_joiner(addr, format, envelope).await,
        };
        let sent = send(&mut out, format, &response, MAX_FROM_MANAGER).await;
        if let Err(StreamError::Encode(EncodeError::Newer(needed))) = sent {
            let no = Response::Denied(too_old(needed));
            send(&mut out, format, &no, MAX_FROM_MANAGER).await?;
        } else {
            sent?;
        }
        let _ = out.finish();
        // Closing the connection discards what the other side hasn't read yet, so wait until it has.
        let _ = timeout(REQUEST_TIMEOUT, out.stopped()).await;
        Ok(())
    }

    /// Responds to a request of the host that the client's certificate names.
    pub async fn respond(&self, from: Sender, envelope: RequestEnvelope) -> Response {
        // A new manager has no cluster state until the others have sent it.
        let is_raft = matches!(envelope.request, Request::Raft(_));
        let ready = |raft: &Raft| is_raft || raft.read(|_| ()).is_some();
        let Some(raft) = self.raft.get().filter(ready) else {
            return Response::NotLeader(None);
        };
        let is_manager = self.replica.is_manager(from.host);
        let result = match envelope.request {
            Request::Raft(message) => self.handle_raft(&raft, from.host, message).await,
            // This needs no quorum, which may depend on it.
            Request::MovedManagers(_) if is_manager => {
                Ok(Response::MovedManagers(self.addresses.seen(), Only))
            }
            request @ (Request::Join { .. } | Request::Rejoin { .. }) if is_manager => {
                self.admission.admit(&raft, from.format, request).await
            }
            _ => self.handle_member(&raft, from, envelope).await,
        };
        result.unwrap_or_else(|error| refusal(&raft, error))
    }

    /// Responds to someone without a certificate. `format` is the latest that both sides know.
    async fn respond_to_joiner(
        &self,
        from: SocketAddr,
        format: Format,
        mut envelope: RequestEnvelope,
    ) -> Response {
        let Some(raft) = self.raft.get().filter(|raft| raft.read(|_| ()).is_some()) else {
            return Response::NotLeader(None);
        };
        if let Request::Join { info, .. } | Request::Rejoin { info, .. } = &mut envelope.request
            && self
                .admission
                .is_behind_nat(None, (info.vtep, from.ip()), envelope.route)
        {
            info.vtep = HostId(0).path_addr();
        }
        let error = match self
            .admission
            .admit(&raft, format, envelope.request.clone())
            .await
        {
            Ok(response) => return response,
            Err(error) => error,
        };
        let RequestError::Raft(ProposeError::NotLeader(leader)) = error else {
            self.refusals.joins.increment();
            tracing::warn!(from = %from.ip(), "a join was refused");
            return refusal(&raft, error);
        };
        let has_paths = self.replica.state(|state| state.nat_traversal().is_some());
        match leader.and_then(|id| locate(&raft, id)) {
            // The joiner may reach no other manager than this one.
            Some(Leader { id, addr }) if has_paths => {
                let passed = async {
                    exchange_on(&self.connector.connect(id, addr).await?, &envelope).await
                };
                match passed.await {
                    Ok(Response::NotLeader(_)) | Err(_) => Response::NoQuorum,
                    Ok(response) => response,
                }
            }
            leader => Response::NotLeader(leader),
        }
    }

    /// Handles a Raft message. Besides managers, it may come from a host that is just being demoted.
    async fn handle_raft(
        &self,
        raft: &Raft,
        from: HostId,
        message: Vec<u8>,
    ) -> Result<Response, RequestError> {
        // Such a host stays in Raft's membership until its removal is agreed on, and that may need its
        // vote.
        let status = raft.status();
        let is_member = status.voters.contains(&from) || status.learners.contains(&from);
        if !self.replica.is_manager(from) && !is_member {
            self.refusals.messages.increment();
            return Err(denied("only managers may send consensus messages"));
        }
        Ok(Response::Raft(raft.handle(from, &message).await))
    }
}

/// Who has sent a request.
#[derive(Clone, Copy)]
enum Requester {
    Member(Sender),
    /// Someone without a certificate: its address, and the latest format that both sides know.
    Joiner(SocketAddr, Format),
}

fn refusal(raft: &Raft, error: RequestError) -> Response {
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
        RequestError::Conflict(text) => Response::Conflict(text, Only),
        RequestError::Denied(text) => Response::Denied(text),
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
