//! The sending end of a gossip stream, which tells what this host has.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use overlay_core::backoff::Backoff;
use overlay_core::cluster_state::{MAX_NETWORKS, SignedUpdate, StateId, StateUpdate};
use overlay_core::format::{Format, Only};
use overlay_core::model::{HostId, Vni};

use super::Fault;
use super::reflection::Feed;
use crate::log::{LogUpdate, cost, cost_of_change};
use crate::swim;
use crate::view::ClusterView;
use crate::wire::{FULL, FollowerMessage, LeaderMessage, Position, decode, digest, encode};

/// The delays between a follower's digests, starting over with each update. They grow because
/// digests are most of the traffic in a large cluster.
const DIGEST_BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(40));
/// How long a manager that doesn't lead the others leaves it to the leader to tell a follower of a
/// new cluster state.
const CHECK_AFTER: Duration = Duration::from_secs(2);
/// Maximum length of a release's name, in bytes.
const MAX_RELEASE: usize = 32;

/// Whether the name of a release, as another host has sent it, is safe to store and to print.
pub fn is_valid_release(name: &str) -> bool {
    name.len() <= MAX_RELEASE && name.bytes().all(|byte| byte.is_ascii_graphic())
}

/// The parts of an update, one for each frame.
type Parts = VecDeque<LeaderMessage>;

/// Leads one follower on one stream.
pub struct Leader {
    follower: HostId,
    format: Format,
    greeted: bool,
    release: String,
    said_hello: bool,
    /// What the follower knows once it has received everything sent so far.
    told: BTreeMap<Vni, Position>,
    /// Of these, the ones that may have changed since.
    moved: BTreeSet<Vni>,
    /// The last change that was looked at, as counted by `OwnLogs::moves`.
    seen: u64,
    /// The cluster state that the follower has, as far as known here.
    state: StateId,
    /// The state that the follower has last named, until [`Leader::take_claim`].
    claim: Option<StateId>,
    /// The follower has asked for what is newer.
    asked: bool,
    /// When to check that the follower has the latest cluster state.
    check_at: Option<Instant>,
    /// What is left to send of the last update.
    rest: Parts,
    digest_at: Option<Instant>,
    /// Digests since the last news.
    digests: u32,
    feed: Feed,
}

impl Leader {
    /// For a stream that `follower` opened, in the format that both hosts know.
    pub fn new(follower: HostId, format: Format) -> Leader {
        Leader {
            follower,
            format,
            greeted: false,
            release: String::new(),
            said_hello: false,
            told: BTreeMap::new(),
            moved: BTreeSet::new(),
            seen: 0,
            state: StateId::default(),
            claim: None,
            asked: false,
            check_at: None,
            rest: Parts::new(),
            digest_at: None,
            digests: 0,
            feed: Feed::default(),
        }
    }

    /// When to call [`Leader::poll`] next, even if nothing happens.
    pub fn deadline(&self) -> Option<Instant> {
        let all = [self.digest_at, self.check_at, self.feed.deadline()];
        all.into_iter().flatten().min()
    }

    /// Whether to call [`Leader::poll`] when the view [has news](ClusterView::has_news_for_clients)
    /// of large networks.
    pub fn waits_to_reflect(&self) -> bool {
        self.feed.is_waiting()
    }

    /// The follower's overlay-dp release. Empty until its greeting.
    pub fn release(&self) -> &str {
        &self.release
    }

    /// The state that the follower says it has, if it has said so since the last call. A manager
    /// must compare it with its own.
    pub fn take_claim(&mut self) -> Option<StateId> {
        self.claim.take()
    }

    /// Takes a frame. If it is the follower's greeting, returns the follower's identity, for
    /// [`Swim::connected`](crate::Swim::connected).
    ///
    /// # Errors
    /// Returns an error if the stream must be closed.
    pub fn receive(&mut self, frame: &[u8]) -> Result<Option<swim::Id>, Fault> {
        let frame: FollowerMessage = decode(self.format, frame).ok_or(Fault::Malformed)?;
        match frame {
            FollowerMessage::Hello { .. } if self.greeted => {
                return Err(Fault::Protocol("a second greeting"));
            }
            FollowerMessage::Hello {
                swim,
                state,
                release,
            } => {
                if swim.host() != self.follower {
                    return Err(Fault::Protocol("the identity of another host"));
                }
                // Users get to see this, so it must be printable.
                if !is_valid_release(&release) {
                    return Err(Fault::Protocol("a release that is none"));
                }
                self.release = release;
                self.greeted = true;
                (self.state, self.claim) = (state, Some(state));
                self.asked = state.signature.is_none();
                return Ok(Some(swim));
            }
            _ if !self.greeted => return Err(Fault::Protocol("no greeting")),
            FollowerMessage::Subscribe(lines) => {
                for (vni, have) in lines {
                    self.told.insert(vni, have);
                    self.moved.insert(vni);
                    self.give_up(vni);
                }
                if self.told.len() > MAX_NETWORKS {
                    return Err(Fault::Protocol("too many networks"));
                }
            }
            FollowerMessage::Unsubscribe(gone) => {
                for vni in gone {
                    self.told.remove(&vni);
                    self.moved.remove(&vni);
                    self.give_up(vni);
                }
            }
            FollowerMessage::ClusterState(state) => {
                (self.state, self.claim) = (state, Some(state));
                self.asked = true;
            }
            FollowerMessage::Reflect(vni, positions, _) => self.feed.start(vni, positions)?,
            FollowerMessage::StopReflecting(vni, _) => self.feed.stop(vni),
        }
        Ok(None)
    }

    /// Stops sending what is left of a network's log.
    fn give_up(&mut self, vni: Vni) {
        if let Some(
            LeaderMessage::Snapshot { vni: of, .. } | LeaderMessage::Changes { vni: of, .. },
        ) = self.rest.front()
            && *of == vni
        {
            self.rest = Parts::new();
        }
    }

    /// The next frame to send, if any. `me` is [`Swim::me`](crate::Swim::me), and `leads` says
    /// whether this host leads the managers. `since` returns the update for a copy of the cluster
    /// state, and is only called on managers.
    pub fn poll(
        &mut self,
        me: swim::Id,
        view: &ClusterView,
        leads: bool,
        since: impl FnOnce(StateId) -> SignedUpdate,
        now: Instant,
    ) -> Option<Vec<u8>> {
        if !self.greeted {
            return None;
        }
        if !self.said_hello {
            self.said_hello = true;
            return encode(self.format, &LeaderMessage::Hello(me));
        }
        let rest = std::mem::take(&mut self.rest);
        if !rest.is_empty() {
            return self.go_on(rest);
        }
        if let Some(news) = self.news_of_state(view, leads, since, now) {
            return self.go_on(news);
        }
        self.look_for_moves(view);
        while let Some(vni) = self.moved.pop_first() {
            if let Some(news) = self.news_of(vni, view) {
                (self.digest_at, self.digests) = (None, 0);
                return self.go_on(news);
            }
        }
        let reflected = self.feed.poll(view, now);
        if !reflected.is_empty() {
            let (encoded, since) = (encode(self.format, &reflected)?, Only);
            let message = |part, last| LeaderMessage::Reflected { part, last, since };
            return self.go_on(split_encoded(&encoded, message));
        }
        let due = self.digest_at.is_some_and(|at| at <= now);
        if self.told.is_empty() {
            self.digest_at = None;
        } else if due || self.digest_at.is_none() {
            self.digest_at = Some(now + self.pause());
            self.digests += 1;
        }
        let positions = self.told.iter().map(|(vni, at)| (*vni, *at));
        due.then(|| LeaderMessage::Digest(digest(positions)))
            .and_then(|frame| encode(self.format, &frame))
    }

    /// Time to the next digest.
    fn pause(&self) -> Duration {
        self.spread(DIGEST_BACKOFF.nth_delay(self.digests))
    }

    /// Differs between followers, so that they don't all hear something at once.
    fn spread(&self, time: Duration) -> Duration {
        time.mul_f64(0.75 + (self.follower.0 % 1024) as f64 / 2048.0)
    }

    /// The managers' leader tells every follower of a change at once. The other managers only check
    /// later that the follower knows of it, with an update that has no changes: one that lacks what
    /// comes before asks for it.
    fn news_of_state(
        &mut self,
        view: &ClusterView,
        leads: bool,
        since: impl FnOnce(StateId) -> SignedUpdate,
        now: Instant,
    ) -> Option<Parts> {
        let own = view.state_id();
        let version = own.version;
        let needs_signature = self.asked && self.state != own;
        let is_behind =
            self.state.version < version || self.state.version == version && needs_signature;
        if !view.is_manager(view.me()) || !is_behind {
            self.check_at = None;
            return None;
        }
        let tells = leads || self.asked;
        if !tells && self.check_at.is_none_or(|at| at > now) {
            let later = now + self.spread(CHECK_AFTER);
            self.check_at.get_or_insert(later);
            return None;
        }
        let news = match tells {
            true => since(self.state),
            false => SignedUpdate::from(StateUpdate::Changes {
                after: version,
                version,
                changes: Vec::new(),
            }),
        };
        let Some(result) = news.result() else {
            // This manager's own Raft is behind, or the follower knows something that the managers
            // have yet to take in.
            self.check_at = Some(now + self.spread(CHECK_AFTER));
            return None;
        };
        self.state = if tells { result } else { own };
        (self.asked, self.check_at) = (false, None);
        let message = |part, last| LeaderMessage::ClusterState { part, last };
        Some(split_encoded(&encode(self.format, &news)?, message))
    }

    fn look_for_moves(&mut self, view: &ClusterView) {
        let moves = view.own.moves();
        if moves == self.seen {
            return;
        }
        match view.own.moved_since(self.seen) {
            None => self.moved.extend(self.told.keys()),
            Some(moved) => {
                let told = moved.filter(|vni| self.told.contains_key(vni));
                self.moved.extend(told);
            }
        }
        self.seen = moves;
    }

    fn news_of(&mut self, vni: Vni, view: &ClusterView) -> Option<Parts> {
        let told = self.told.get_mut(&vni)?;
        let at = view.own.position(vni);
        let have = std::mem::replace(told, at);
        let mut parts = Parts::new();
        match view.own.since(vni, have) {
            LogUpdate::Nothing => return None,
            LogUpdate::Changes { mut first, changes } => {
                for changes in split(changes, cost_of_change) {
                    let count = changes.len() as u64;
                    parts.push_back(LeaderMessage::Changes {
                        vni,
                        incarnation: at.incarnation,
                        first,
                        changes,
                    });
                    first += count;
                }
            }
            LogUpdate::Snapshot {
                settled,
                endpoints,
                mut groups,
            } => {
                let batches = split(endpoints, |endpoint| cost(endpoint));
                let count = batches.len();
                for (index, endpoints) in batches.into_iter().enumerate() {
                    parts.push_back(LeaderMessage::Snapshot {
                        vni,
                        at,
                        first: index == 0,
                        settled,
                        endpoints,
                        groups: groups.take(),
                        last: index + 1 == count,
                    });
                }
            }
        }
        Some(parts)
    }

    /// Returns the frame of the first part, and keeps the others in `self.rest`.
    fn go_on(&mut self, parts: Parts) -> Option<Vec<u8>> {
        self.rest = parts;
        encode(self.format, &self.rest.pop_front()?)
    }
}

/// Splits items into batches that each fit in a frame. Without items, there is one empty batch.
fn split<T>(items: Vec<T>, cost: impl Fn(&T) -> usize) -> Vec<Vec<T>> {
    let (mut batches, mut batch, mut size) = (Vec::new(), Vec::new(), 0);
    for item in items {
        if size >= FULL {
            batches.push(std::mem::take(&mut batch));
            size = 0;
        }
        size += cost(&item);
        batch.push(item);
    }
    batches.push(batch);
    batches
}

/// Splits an encoded update. `message` makes the message for a part, which may be the last one.
fn split_encoded(encoded: &[u8], message: impl Fn(Vec<u8>, bool) -> LeaderMessage) -> Parts {
    let count = encoded.len().div_ceil(FULL);
    let chunks = encoded.chunks(FULL).enumerate();
    chunks
        .map(|(index, chunk)| message(chunk.to_vec(), index + 1 == count))
        .collect()
}
