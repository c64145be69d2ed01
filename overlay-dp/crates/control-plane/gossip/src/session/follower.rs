//! The receiving end of a gossip stream, which learns what the other host has.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use overlay_core::cluster_state::SignedUpdate;
use overlay_core::format::{self, Format};
use overlay_core::model::{Endpoint, HostId, Vni};
use overlay_core::multicast::Group;
use serde::de::DeserializeOwned;

use super::Fault;
use super::reflection::Subscription;
use crate::log::{Gap, MAX_BYTES, MAX_ENDPOINTS, cost};
use crate::swim;
use crate::view::ClusterView;
use crate::wire::{FollowerMessage, LeaderMessage, Position, Reflected, decode, digest, encode};

/// Bytes. The encoded state of the largest cluster is smaller, and so is the largest log.
const MAX_ENCODED: usize = 64 << 20;

/// A snapshot that has only partly arrived.
struct Parts {
    vni: Vni,
    at: Position,
    endpoints: Vec<Arc<Endpoint>>,
    groups: Option<Arc<[Group]>>,
    bytes: usize,
}

/// Follows one host on one stream.
pub struct Follower {
    leader: HostId,
    format: Format,
    said_hello: bool,
    greeted: bool,
    /// [`ClusterView::revision`] that `subscribed` is based on; `None` before the first
    /// subscription.
    revision: Option<u64>,
    /// The subscribed networks, each with the number of its log here.
    subscribed: BTreeMap<Vni, u64>,
    /// Of these, the ones to ask for again.
    again: BTreeSet<Vni>,
    /// Of these, the ones that were asked for and not answered yet.
    asked: BTreeSet<Vni>,
    parts: Option<Parts>,
    /// The parts of a manager's encoded message that have arrived.
    encoded: Vec<u8>,
    /// The leader's last update didn't apply to the cluster state here.
    lacks_state: bool,
    /// The leader has sent an update, although it is no manager in the cluster state here.
    ignored_state: bool,
    reflected: Subscription,
}

impl Follower {
    /// For a new stream to `leader`, in the format that both hosts know.
    pub fn new(leader: HostId, format: Format) -> Follower {
        Follower {
            leader,
            format,
            said_hello: false,
            greeted: false,
            revision: None,
            subscribed: BTreeMap::new(),
            again: BTreeSet::new(),
            asked: BTreeSet::new(),
            parts: None,
            encoded: Vec::new(),
            lacks_state: false,
            ignored_state: false,
            reflected: Subscription::default(),
        }
    }

    /// Whether an update was ignored since the last call, because the leader is not known as a
    /// manager. It may have become one in a recovery, which only its certificate can show.
    pub fn take_ignored_state(&mut self) -> bool {
        std::mem::take(&mut self.ignored_state)
    }

    /// The next frame to send, if any. `me` is [`Swim::me`](crate::Swim::me).
    pub fn poll(&mut self, me: swim::Id, view: &ClusterView) -> Option<Vec<u8>> {
        if !self.said_hello {
            self.said_hello = true;
            return encode(
                self.format,
                &FollowerMessage::Hello {
                    swim: me,
                    state: view.state_id(),
                    release: env!("CARGO_PKG_VERSION").to_owned(),
                },
            );
        }
        if self.lacks_state {
            self.lacks_state = false;
            return encode(self.format, &FollowerMessage::ClusterState(view.state_id()));
        }
        if let Some(gone) = self.follow_interest(view) {
            return encode(self.format, &FollowerMessage::Unsubscribe(gone));
        }
        if self.again.is_empty() {
            return encode(self.format, &self.reflected.poll(self.leader, view)?);
        }
        let mut again = std::mem::take(&mut self.again);
        let wanted = view.wanted(self.leader);
        let lines = wanted.filter(|(vni, _)| again.contains(vni));
        let lines = lines.map(|(vni, log)| (vni, log.have())).collect();
        self.parts = self.parts.take().filter(|part| !again.contains(&part.vni));
        self.asked.append(&mut again);
        encode(self.format, &FollowerMessage::Subscribe(lines))
    }

    /// Updates the subscriptions if the view wants other logs of the leader than before. Returns
    /// the networks that are no longer wanted.
    fn follow_interest(&mut self, view: &ClusterView) -> Option<Vec<Vni>> {
        let revision = view.revision(self.leader);
        if self.revision == Some(revision) {
            return None;
        }
        self.revision = Some(revision);
        let wanted = view.wanted(self.leader);
        let wanted: BTreeMap<Vni, u64> = wanted.map(|(vni, log)| (vni, log.number())).collect();
        let before = std::mem::replace(&mut self.subscribed, wanted);
        let new = self.subscribed.iter();
        let new = new.filter(|(vni, number)| before.get(vni) != Some(number));
        self.again.extend(new.map(|(vni, _)| *vni));
        let gone = before.into_keys();
        let gone: Vec<Vni> = gone
            .filter(|vni| !self.subscribed.contains_key(vni))
            .collect();
        for vni in &gone {
            self.again.remove(vni);
            self.asked.remove(vni);
        }
        self.parts = self.parts.take().filter(|part| !gone.contains(&part.vni));
        (!gone.is_empty()).then_some(gone)
    }

    /// Takes a frame. If it is the leader's greeting, returns the leader's identity, for
    /// [`Swim::connected`](crate::Swim::connected).
    ///
    /// # Errors
    /// Returns an error if the stream must be closed.
    pub fn receive(
        &mut self,
        frame: &[u8],
        view: &mut ClusterView,
        now: Instant,
    ) -> Result<Option<swim::Id>, Fault> {
        let frame: LeaderMessage = decode(self.format, frame).ok_or(Fault::Malformed)?;
        match frame {
            LeaderMessage::Hello(_) if self.greeted => {
                return Err(Fault::Protocol("a second greeting"));
            }
            LeaderMessage::Hello(id) => {
                if id.host() != self.leader {
                    return Err(Fault::Protocol("the identity of another host"));
                }
                self.greeted = true;
                view.up(self.leader);
                view.add_candidate(self.leader, now);
                return Ok(Some(id));
            }
            _ if !self.greeted => return Err(Fault::Protocol("no greeting")),
            LeaderMessage::Snapshot {
                vni,
                at,
                first,
                settled,
                endpoints,
                groups,
                last,
            } => {
                let records = (endpoints, groups);
                self.snapshot(view, vni, at, (first, last), settled, records)?;
            }
            LeaderMessage::Changes {
                vni,
                incarnation,
                first,
                changes,
            } => {
                if self.subscribed.contains_key(&vni) {
                    match view.changes(self.leader, vni, incarnation, first, changes) {
                        Ok(()) => _ = self.asked.remove(&vni),
                        // Changes that were on their way before the leader got the request may
                        // still arrive.
                        Err(Gap) if self.asked.contains(&vni) => {}
                        Err(Gap) => _ = self.again.insert(vni),
                    }
                }
            }
            LeaderMessage::Digest(theirs) => {
                let known = view.wanted(self.leader);
                let known = known.filter(|(vni, _)| self.subscribed.contains_key(vni));
                let ours = digest(known.map(|(vni, log)| (vni, log.have())));
                if ours != theirs {
                    self.again = self.subscribed.keys().copied().collect();
                }
            }
            LeaderMessage::ClusterState { part, last } => {
                self.ignored_state |= !view.is_manager(self.leader);
                if let Some(news) = self.assemble::<SignedUpdate>(view, &part, last)? {
                    self.lacks_state = view.take_state(news, now).is_err();
                }
            }
            LeaderMessage::Reflected { part, last, .. } => {
                // What an earlier reflector still says could undo what the present one has said.
                if let Some(all) = self.assemble::<Vec<Reflected>>(view, &part, last)?
                    && view.reflector() == Some(self.leader)
                {
                    for news in all {
                        view.take_reflected(news, now);
                    }
                }
            }
        }
        Ok(None)
    }

    fn snapshot(
        &mut self,
        view: &mut ClusterView,
        vni: Vni,
        at: Position,
        (first, last): (bool, bool),
        settled: bool,
        (mut endpoints, groups): (Vec<Arc<Endpoint>>, Option<Arc<[Group]>>),
    ) -> Result<(), Fault> {
        if !self.subscribed.contains_key(&vni) {
            return Ok(());
        }
        if first {
            self.parts = Some(Parts {
                vni,
                at,
                endpoints: Vec::new(),
                groups,
                bytes: 0,
            });
        }
        // A part without a first one is left over from a snapshot that is no longer wanted.
        let open = self.parts.as_mut();
        let Some(parts) = open.filter(|parts| parts.vni == vni && parts.at == at) else {
            return Ok(());
        };
        parts.bytes += endpoints
            .iter()
            .map(|endpoint| cost(endpoint))
            .sum::<usize>();
        parts.endpoints.append(&mut endpoints);
        if parts.endpoints.len() > MAX_ENDPOINTS || parts.bytes > MAX_BYTES {
            return Err(Fault::Protocol("too many endpoints"));
        }
        if last && let Some(parts) = self.parts.take() {
            let records = (parts.endpoints, parts.groups);
            view.snapshot(self.leader, vni, at, settled, records);
            self.asked.remove(&vni);
        }
        Ok(())
    }

    /// Takes a part of what only managers may say, and returns the whole with the last one.
    fn assemble<T: DeserializeOwned>(
        &mut self,
        view: &mut ClusterView,
        part: &[u8],
        last: bool,
    ) -> Result<Option<T>, Fault> {
        if !view.takes_state_of(self.leader) {
            // The leader may be a manager that this host hasn't heard of yet, or one that was just
            // demoted: not a fault.
            self.encoded.clear();
            return Ok(None);
        }
        self.encoded.extend_from_slice(part);
        if self.encoded.len() > MAX_ENCODED {
            return Err(Fault::Protocol("a message is too large"));
        }
        if !last {
            return Ok(None);
        }
        let encoded = std::mem::take(&mut self.encoded);
        let (whole, _) = format::decode(self.format, &encoded).map_err(|_| Fault::Malformed)?;
        Ok(Some(whole))
    }
}
