//! Answers other managers' requests.

use openraft::raft::{VoteRequest, VoteResponse};
use overlay_core::cluster_state::StateMachine;
use overlay_core::model::HostId;
use tokio::time::Instant;

use crate::machine::decode_machine;
use crate::pre_vote::is_pre_vote;
use crate::raft::{Core, Raft};
use crate::types::{Snapshot, SnapshotMeta, Vote};
use crate::wire::{Envelope, Fault, Receiver, Request, Response, decode_request, encode_response};

/// A snapshot that hasn't fully arrived.
pub(crate) struct Incoming {
    vote: Vote,
    meta: SnapshotMeta,
    total: u64,
    data: Vec<u8>,
}

impl Raft {
    /// Answers another manager's request. `from` is the sender by its certificate, which the caller
    /// has checked to be of this cluster. `request` may be anything.
    pub async fn handle(&self, from: HostId, request: &[u8]) -> Vec<u8> {
        let response = match self.core.answer(from, request).await {
            Ok(response) => response,
            Err(fault) => {
                tracing::debug!(%from, %fault, "a manager's message was refused");
                Response::Refused(fault)
            }
        };
        encode_response(request, &response)
    }
}

impl Core {
    async fn answer(&self, from: HostId, request: &[u8]) -> Result<Response, Fault> {
        let epoch = self.applied.read().epoch();
        let receiver = Receiver {
            store: self.file.store(),
            epoch,
            term: self.metrics().current_term,
        };
        let (envelope, request, tail) = decode_request(from, request, &receiver)?;
        if !matches!(request, Request::Hello) && !self.known(from) {
            return Err(Fault::NoManager);
        }
        if is_pre_vote(&request)
            && let Some(refusal) = self.refuse_pre_vote()
        {
            return Ok(refusal);
        }
        match request {
            Request::Hello => Ok(Response::Hello(self.file.store())),
            Request::ReadIndex => Ok(Response::ReadIndex(self.own_read_index().await)),
            Request::Append(append) => {
                let vote = append.vote;
                let response = self.append(append).await?;
                self.hear(&envelope, vote);
                Ok(Response::Append(response))
            }
            Request::Vote(ask) => {
                let metrics = self.metrics();
                if let Some(lost) = self.file.lost(metrics.last_log_index)
                    && ask.last_log_id < Some(lost)
                {
                    let refused = VoteResponse::new(metrics.vote, Some(lost), false);
                    return Ok(Response::Vote(refused));
                }
                // openraft's lease is far too long for this, see `LEASE` in `timings`. It is waived
                // for a request that names the current vote.
                let heard = self.last_heard_leader();
                let is_led = heard.is_some_and(|when| when.elapsed() < self.timings.election.1);
                let ask = VoteRequest {
                    leadership_transfer_from: (!is_led).then_some(metrics.vote),
                    ..VoteRequest::new(ask.vote, ask.last_log_id)
                };
                let response = self.raft.vote(ask).await.map_err(|_| Fault::Stopped)?;
                Ok(Response::Vote(response))
            }
            Request::Snapshot {
                vote,
                meta,
                offset,
                total,
            } => {
                let response = self.take_piece(vote, meta, offset, total, tail).await?;
                self.hear(&envelope, vote);
                Ok(response)
            }
        }
    }

    /// Whether to listen to a host. While a leader is heard from, the cluster state here is fresh,
    /// and hosts that aren't managers are refused. Otherwise it may be old, and the leader may be a
    /// manager that it doesn't name: then the caller's check of who may connect has to be enough.
    fn known(&self, host: HostId) -> bool {
        let manages = |machine: &StateMachine| {
            let host = machine.state().host(host);
            host.is_some_and(|host| host.manager)
        };
        self.leader_lately().is_none_or(|leader| leader == host)
            || self.applied.read().machine.as_ref().is_none_or(manages)
            // A former manager remains a member until it knows that it has lost its vote.
            || self.store_of(host).is_some()
    }

    fn leader_lately(&self) -> Option<HostId> {
        if self.leads() {
            return Some(self.me);
        }
        let (when, leader) = (*self.led.lock())?;
        (when.elapsed() < self.timings.fresh(*self.distance.lock())).then_some(leader)
    }

    /// A leader's message only counts while no later vote is known.
    fn hear(&self, envelope: &Envelope, vote: Vote) {
        if self.metrics().vote <= vote {
            let now = Instant::now();
            *self.heard.lock() = Some((now, envelope.leads));
            // The gap before a new leader's first message is an election, not lag.
            if let Some((before, last)) = self.last_message.lock().replace((vote, now))
                && before == vote
            {
                let late = (now - last).saturating_sub(self.timings.heartbeat * 3 / 2);
                self.peers.lag.record(late, now);
            }
            if envelope.leads {
                *self.led.lock() = Some((Instant::now(), envelope.from));
            }
        }
    }

    /// Stores one piece of a snapshot. With the last one, Raft gets the whole.
    async fn take_piece(
        &self,
        vote: Vote,
        meta: SnapshotMeta,
        offset: u64,
        total: u64,
        piece: &[u8],
    ) -> Result<Response, Fault> {
        let mine = self.metrics().vote;
        if mine > vote {
            return Ok(Response::Snapshot {
                vote: mine,
                received: 0,
            });
        }
        let complete = {
            let mut slot = self.incoming.lock();
            if offset == 0 {
                *slot = Some(Incoming {
                    vote,
                    meta,
                    total,
                    data: Vec::new(),
                });
            } else if !slot.as_ref().is_some_and(|incoming| {
                incoming.vote == vote
                    && incoming.meta == meta
                    && incoming.total == total
                    && incoming.data.len() as u64 == offset
            }) {
                // A piece is missing: the sender starts over.
                *slot = None;
            }
            let Some(incoming) = slot.as_mut() else {
                return Ok(Response::Snapshot { vote, received: 0 });
            };
            incoming.data.extend_from_slice(piece);
            let received = incoming.data.len() as u64;
            if received < total {
                return Ok(Response::Snapshot { vote, received });
            }
            slot.take()
        };
        let Some(Incoming { meta, data, .. }) = complete else {
            return Err(Fault::Malformed);
        };
        // A snapshot that can't be read would stop Raft here.
        if decode_machine(&data).is_none() {
            return Err(Fault::Malformed);
        }
        let _turn = self.admit(vote, meta.last_log_id.as_slice()).await?;
        let snapshot = Snapshot {
            meta,
            snapshot: data,
        };
        let response = self.raft.install_full_snapshot(vote, snapshot).await;
        let response = response.map_err(|_| Fault::Stopped)?;
        Ok(Response::Snapshot {
            vote: response.vote,
            received: total,
        })
    }
}
