//! The streams of a gossip connection. On one, this host follows the other; on another, the other
//! follows it. A stream's first byte says what it is for.

use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_core::cluster_state::{StateId, StateUpdate};
use overlay_core::model::HostId;
use overlay_gossip::{Follower, Leader, MAX_FRAME};
use quinn::{Connection, ConnectionError, RecvStream, SendStream};
use rand::RngExt;
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until};

use super::agent_requests::AgentRequests;
use crate::control::server::ControlServer;
use crate::history::History;
use crate::managers::RaftSlot;
use crate::members::Members;
use crate::members::releases::HostRelease;
use crate::peer_addresses::private::PrivateAddresses;
use crate::recovery::contact::ManagerSearch;
use crate::refusals::Refusals;
use crate::state::events::Events;
use crate::state::replica::Replica;
use crate::transport::framing::{
    Frames, StreamError, receive, receive_in_time, send, send_frame, within,
};
use crate::transport::request::call;
use crate::transport::stream_kind::{
    AGENT_REQUEST, FOLLOW, OFFER_ADDRESS, RELEASES_REQUEST, STATE_REQUEST,
};
use crate::transport::wire::{Request, RequestEnvelope, Response};
use crate::transport::{self, MAX_FROM_MANAGER, MAX_MESSAGE, REQUEST_TIMEOUT, Sender};

/// Serves the streams of gossip connections.
pub struct GossipStreams {
    pub me: HostId,
    pub refusals: Arc<Refusals>,
    pub events: Arc<Events>,
    pub replica: Arc<Replica>,
    pub private: Arc<PrivateAddresses>,
    pub members: Arc<Members>,
    pub raft: Arc<RaftSlot>,
    pub history: Arc<History>,
    pub server: Arc<ControlServer>,
    pub search: Arc<ManagerSearch>,
    pub agent_requests: Arc<AgentRequests>,
}

impl GossipStreams {
    /// Serves the streams that the other host opens.
    pub async fn serve(self: &Arc<Self>, connection: &Connection, host: HostId) -> ConnectionError {
        let from = Sender::of(host, connection);
        let mut streams = JoinSet::new();
        loop {
            tokio::select! {
                stream = connection.accept_bi() => match stream {
                    Ok((out, recv)) => {
                        streams.spawn(self.clone().serve_stream(from, out, recv));
                    }
                    Err(ended) => return ended,
                },
                Some(ended) = streams.join_next() => {
                    if let Ok(Err(error)) = ended {
                        self.report_error(host, &error);
                    }
                }
            }
        }
    }

    /// Follows the other host, and starts over after an error.
    pub async fn follow(&self, connection: &Connection, host: HostId) -> ConnectionError {
        loop {
            match self.follow_once(connection, host).await {
                Err(StreamError::Connection(ended)) => return ended,
                Err(error) => self.report_error(host, &error),
            }
            let pause = rand::rng().random_range(0.4..0.6);
            sleep(Duration::from_secs_f64(pause)).await;
        }
    }

    /// Fetches the other host's records of releases each time that both have become managers. Once is
    /// enough, because from then on all hosts that are up greet this one.
    pub async fn sync_releases(&self, connection: &Connection, host: HostId) -> ConnectionError {
        let mut changed = self.replica.changed.subscribe();
        let mut is_synced = false;
        loop {
            let are_managers = self.replica.is_manager(host) && self.replica.is_manager(self.me);
            if are_managers && !is_synced {
                match request_releases(connection).await {
                    Ok(records) => self.members.merge_releases(records),
                    Err(StreamError::Connection(ended)) => return ended,
                    Err(error) => {
                        self.report_error(host, &error);
                        sleep(REQUEST_TIMEOUT).await;
                        continue;
                    }
                }
            }
            is_synced = are_managers;
            // The replica owns the sender, so this can't fail.
            let _ = changed.changed().await;
        }
    }

    fn report_error(&self, host: HostId, error: &StreamError) {
        if let StreamError::Malformed(_)
        | StreamError::Protocol(_)
        | StreamError::Gossip(_)
        | StreamError::Size(_) = error
        {
            self.refusals.messages.increment();
        }
        tracing::debug!(%host, %error, "gossip");
    }

    async fn serve_stream(
        self: Arc<Self>,
        from: Sender,
        mut out: SendStream,
        mut recv: RecvStream,
    ) -> Result<(), StreamError> {
        let Sender { host, format, .. } = from;
        let mut kind = [0];
        within(REQUEST_TIMEOUT, recv.read_exact(&mut kind)).await??;
        match kind {
            [FOLLOW] => self.lead(from, out, recv).await.map(|never| match never {}),
            [STATE_REQUEST] => {
                let envelope: RequestEnvelope =
                    receive_in_time(&mut recv, format, MAX_MESSAGE).await?;
                let Request::ClusterState = envelope.request else {
                    return Err(StreamError::Protocol("a request on the wrong port"));
                };
                let response = self.server.respond(from, envelope).await;
                send(&mut out, format, &response, MAX_FROM_MANAGER).await?;
                let _ = out.finish();
                Ok(())
            }
            [RELEASES_REQUEST] => {
                let records = self.members.release_records();
                send(&mut out, format, &records, MAX_FROM_MANAGER).await?;
                let _ = out.finish();
                Ok(())
            }
            [AGENT_REQUEST] => self.agent_requests.serve(host, format, out, recv).await,
            [OFFER_ADDRESS] => self.private.follow(host, format, (out, recv)).await,
            _ => Err(StreamError::Protocol("a stream of no known kind")),
        }
    }

    /// Sends a follower the logs that it wants to follow. Managers also send the cluster state.
    async fn lead(
        &self,
        from: Sender,
        mut out: SendStream,
        recv: RecvStream,
    ) -> Result<!, StreamError> {
        let Sender { host, format, .. } = from;
        let mut frames = Frames::new(recv, MAX_FRAME);
        let mut leader = Leader::new(host, format);
        let mut changed = self.replica.view_changed.subscribe();
        let mut reflected = self.replica.reflected.subscribe();
        let mut frame = Some(within(REQUEST_TIMEOUT, frames.next()).await??);
        loop {
            let greeted = frame.take().map(|frame| leader.receive(&frame));
            if let Some(state) = leader.take_claim() {
                self.history.record_claim(from, state);
            }
            if let Some(id) = greeted.transpose()?.flatten() {
                self.members.forget_outdated(host);
                self.members.releases.record(id, format, leader.release());
                self.members.swim(|swim, now| swim.connected(id, now));
            }
            changed.borrow_and_update();
            reflected.borrow_and_update();
            while let Some(frame) = self.next_frame(from, &mut leader) {
                send_frame(&mut out, &frame).await?;
            }
            let idle = Instant::now() + Duration::from_secs(3600);
            tokio::select! {
                next = frames.next() => frame = Some(next?),
                _ = changed.changed() => {}
                _ = reflected.changed(), if leader.waits_to_reflect() => {}
                () = sleep_until(leader.deadline().unwrap_or(idle).into()) => {}
            }
        }
    }

    fn next_frame(&self, to: Sender, leader: &mut Leader) -> Option<Vec<u8>> {
        let me = self.members.swim_id();
        let raft = self.raft.get();
        let leads = raft.as_ref().and_then(|raft| raft.leader()) == Some(self.me);
        let since = |have| {
            let raft = raft
                .as_ref()
                .filter(|_| !self.history.claims.has_diverged(to.host));
            let update = raft.and_then(|raft| raft.read(|state| state.signed_update_for(have)));
            update.unwrap_or(StateUpdate::Nothing.into())
        };
        let view = self.replica.read_view();
        leader.poll(me, &view, leads, since, Instant::now())
    }

    /// Receives another host's logs and, from a manager, the cluster state. Returns on an error, and
    /// can then be called again.
    async fn follow_once(&self, connection: &Connection, host: HostId) -> Result<!, StreamError> {
        let (mut out, recv) = connection.open_bi().await?;
        out.write_all(&[FOLLOW]).await?;
        let mut frames = Frames::new(recv, MAX_FRAME);
        let mut follower = Follower::new(host, transport::format(connection));
        let mut changed = self.replica.view_changed.subscribe();
        // At most one task, which ends with this stream.
        let mut syncing = JoinSet::new();
        loop {
            changed.borrow_and_update();
            let me = self.members.swim_id();
            while let Some(frame) = self.replica.view(|view| follower.poll(me, view)) {
                send_frame(&mut out, &frame).await?;
            }
            // No timeout here: the connection itself notices when the other side is gone.
            let frame = tokio::select! {
                next = frames.next() => next?,
                _ = changed.changed() => continue,
            };
            self.events.wait_for_capacity().await;
            let before = self.replica.state_id();
            let greeted = self
                .replica
                .view(|view| follower.receive(&frame, view, Instant::now()))?;
            if let Some(id) = greeted {
                self.members.swim(|swim, now| swim.connected(id, now));
            }
            if self.replica.state_id() != before {
                self.members.on_state_changed();
            }
            if follower.take_ignored_state()
                && (syncing.is_empty() || syncing.try_join_next().is_some())
            {
                syncing.spawn(self.search.clone().sync_with_new_manager(host));
            }
            self.members.received.send_replace(());
        }
    }
}

/// Asks for the cluster state on a gossip connection, because the host's control port isn't known.
pub async fn request_state(
    connection: &Connection,
    have: StateId,
) -> Result<Response, StreamError> {
    let envelope = RequestEnvelope::new(have, Request::ClusterState);
    let kind = Some(STATE_REQUEST);
    call(connection, kind, &envelope, MAX_MESSAGE, MAX_FROM_MANAGER).await
}

async fn request_releases(connection: &Connection) -> Result<Vec<HostRelease>, StreamError> {
    let (mut out, mut recv) = connection.open_bi().await?;
    out.write_all(&[RELEASES_REQUEST]).await?;
    let _ = out.finish();
    receive(&mut recv, transport::format(connection), MAX_FROM_MANAGER).await
}
