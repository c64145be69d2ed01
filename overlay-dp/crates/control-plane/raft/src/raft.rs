//! The handle that the rest of the agent uses.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::Fatal;
use openraft::{Instant as _, LinearizerOption, ReadPolicy, ServerState};
use overlay_core::cluster_state::{StateMachine, Version};
use overlay_core::format::pack;
use overlay_core::model::HostId;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use crate::backup;
use crate::error::{BackupError, OpenError, ProposeError};
use crate::file::{RaftFile, Seed};
use crate::history::Refused;
use crate::log::Log;
use crate::machine::{Applied, Machine, join, meta};
use crate::members::Members;
use crate::network::{Call, Peers, Sender, Transport};
use crate::serve::Incoming;
use crate::timings::Timings;
use crate::types::{Membership, Metrics, StoreId, StoredMembership, Types, Vote, log_id};
use crate::wire::{Request, Response};

/// A manager's part in agreeing on the cluster state. Clones share it. It ends with
/// [`Raft::shutdown`], or abruptly when the last clone is dropped.
#[derive(Clone)]
pub struct Raft {
    pub(crate) core: Arc<Core>,
    /// Tasks that run until the last handle is dropped.
    tasks: Arc<Mutex<JoinSet<()>>>,
}

/// Shared by the handle and its tasks.
pub(crate) struct Core {
    pub me: HostId,
    pub timings: Timings,
    pub raft: openraft::Raft<Types, Machine>,
    pub file: Arc<RaftFile>,
    pub applied: Arc<RwLock<Applied>>,
    pub versions: watch::Receiver<Version>,
    pub peers: Arc<Peers>,
    pub call: Arc<dyn Call>,
    /// How long a message takes to the farthest member and back, with the allowance for lag.
    pub distance: Mutex<Duration>,
    /// When the leader was last heard from, and whether it said that it leads a majority.
    pub heard: Mutex<Option<(Instant, bool)>>,
    /// The vote in a leader's last message, and when that came.
    pub last_message: Mutex<Option<(Vote, Instant)>>,
    pub incoming: Mutex<Option<Incoming>>,
    pub refused: tokio::sync::Mutex<Refused>,
    /// When there last was a leader with a majority, and who. The cluster state here was fresh
    /// then.
    pub led: Mutex<Option<(Instant, HostId)>>,
    /// Requests that are being handled.
    pub asked: Mutex<BTreeSet<u64>>,
}

/// The state of consensus, as far as this manager knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftStatus {
    /// The manager that leads a majority.
    pub leader: Option<HostId>,
    /// Rises with each election.
    pub term: u64,
    /// The log index up to which this manager has applied entries.
    pub last_applied: u64,
    /// Managers that have a vote, and keep it after a change that is under way.
    pub voters: BTreeSet<HostId>,
    /// Members without such a vote: they are about to get it, or to leave.
    pub learners: BTreeSet<HostId>,
    /// Whether the voters are being changed. Until that is done, both a majority of the old ones
    /// and one of the new ones are needed.
    pub changing: bool,
    /// Whether a leader with a majority was heard from lately, within twice the maximum election
    /// timeout.
    pub quorum: bool,
    /// Why Raft has stopped on this manager, if it has.
    pub stopped: Option<String>,
}

impl Raft {
    /// Creates a cluster of one manager, with `machine` as the first state, and starts it. `dir` is
    /// created if necessary, and only its owner gets access.
    ///
    /// # Errors
    /// Returns [`OpenError::Exists`] if there already is one, or an error of [`Raft::open`].
    pub async fn bootstrap<T: Transport>(
        dir: &Path,
        me: HostId,
        machine: StateMachine,
        transport: Arc<T>,
        timings: Timings,
    ) -> Result<Raft, OpenError> {
        RaftFile::create(dir, me, &first(me, &machine, 1)?)?;
        Raft::open(dir, me, transport, timings).await
    }

    /// Continues with what is in `dir`. If there is nothing, this is a new manager: it has no
    /// cluster state until the leader makes it a member, which happens once the cluster state names
    /// it as a manager.
    ///
    /// # Errors
    /// Returns an error if the file can't be used, see [`OpenError`].
    pub async fn open<T: Transport>(
        dir: &Path,
        me: HostId,
        transport: Arc<T>,
        timings: Timings,
    ) -> Result<Raft, OpenError> {
        let dir = dir.to_owned();
        let opened = tokio::task::spawn_blocking(move || RaftFile::open(&dir, me)).await;
        let file = opened.map_err(|error| OpenError::Stopped(error.to_string()))??;
        Raft::run(file, me, transport, timings).await
    }

    pub(crate) async fn run<T: Transport>(
        file: RaftFile,
        me: HostId,
        transport: Arc<T>,
        timings: Timings,
    ) -> Result<Raft, OpenError> {
        let config = timings.config()?;
        let file = Arc::new(file);
        let machine = Machine::load(file.clone());
        let machine = machine.map_err(|problem| OpenError::damaged(&file.path, problem))?;
        let (applied, versions) = (machine.applied.clone(), machine.versions());
        let sender = Arc::new(Sender {
            me,
            transport,
            applied: applied.clone(),
            peers: Arc::new(Peers::default()),
            timings,
        });
        let peers = sender.peers.clone();
        let log = Log::new(file.clone());
        let raft = openraft::Raft::new(me.0, config, sender.clone(), log, machine).await;
        let raft = raft.map_err(|error| OpenError::Stopped(error.to_string()))?;
        // The metrics are blank until Raft has run once.
        let mut metrics = raft.metrics();
        let _ = metrics.changed().await;
        let core = Arc::new(Core {
            me,
            timings,
            raft,
            file,
            applied,
            versions,
            peers,
            call: sender,
            distance: Mutex::default(),
            heard: Mutex::default(),
            last_message: Mutex::default(),
            incoming: Mutex::default(),
            refused: tokio::sync::Mutex::default(),
            led: Mutex::default(),
            asked: Mutex::default(),
        });
        let mut tasks = JoinSet::new();
        tasks.spawn(core.clone().watch_leadership());
        tasks.spawn(core.clone().run_election_timer());
        tasks.spawn(Members::new(core.clone()).run());
        Ok(Raft {
            core,
            tasks: Arc::new(Mutex::new(tasks)),
        })
    }

    /// Replaces what is in `dir`, atomically, by a cluster whose only voter is `me`, and starts it.
    /// `machine` is the first state of a new epoch, so the former managers' logs are void.
    ///
    /// # Errors
    /// Returns an error if the file can't be written, or an error of [`Raft::open`].
    pub async fn reseed<T: Transport>(
        dir: &Path,
        me: HostId,
        machine: &StateMachine,
        transport: Arc<T>,
        timings: Timings,
    ) -> Result<Raft, OpenError> {
        RaftFile::replace(dir, me, &first(me, machine, 1)?)?;
        Raft::open(dir, me, transport, timings).await
    }

    /// Reads what has been applied here. That never goes back, but may lack what another manager
    /// has just agreed on. `None` while a new manager has no cluster state yet.
    pub fn read<R>(&self, read: impl FnOnce(&StateMachine) -> R) -> Option<R> {
        self.core.applied.read().machine.as_ref().map(read)
    }

    /// Waits until [`Raft::read`] includes everything for which any manager's [`Raft::propose`] had
    /// returned before this call.
    ///
    /// # Errors
    /// Returns [`ProposeError::NoQuorum`] or [`ProposeError::Stopped`], after [`Timings::propose`]
    /// at the latest.
    pub async fn ensure_linear(&self) -> Result<(), ProposeError> {
        let deadline = Instant::now() + self.core.timings.propose;
        loop {
            let attempt = timeout_at(deadline, self.core.read_index()).await;
            match attempt.map_err(|_| ProposeError::NoQuorum)?? {
                Some(index) => return self.core.await_applied(index, deadline).await,
                None if Instant::now() >= deadline => return Err(ProposeError::NoQuorum),
                None => sleep(self.core.timings.heartbeat / 2).await,
            }
        }
    }

    /// Watches the version of the cluster state here.
    pub fn applied(&self) -> watch::Receiver<Version> {
        self.core.versions.clone()
    }

    /// Who leads a majority, as far as this manager knows.
    pub fn leader(&self) -> Option<HostId> {
        self.core.leader()
    }

    /// The state of consensus.
    pub fn status(&self) -> RaftStatus {
        let metrics = self.core.metrics();
        let membership = self.core.applied.read().membership.membership().clone();
        let configs = membership.get_joint_config();
        let votes = |id: &u64| !configs.is_empty() && configs.iter().all(|c| c.contains(id));
        let members = || membership.nodes().map(|(id, _)| *id);
        let leader = self.core.leader();
        RaftStatus {
            leader,
            term: metrics.current_term,
            last_applied: metrics.last_applied.map_or(0, |id| id.index),
            voters: members().filter(votes).map(HostId).collect(),
            learners: members().filter(|id| !votes(id)).map(HostId).collect(),
            changing: configs.len() > 1,
            quorum: leader.is_some(),
            stopped: metrics.running_state.err().map(|error| error.to_string()),
        }
    }

    /// Waits until the voters are the managers that the cluster state here names. The leader takes
    /// care of that by itself, even without this call.
    ///
    /// Returns false if it takes longer than `within`, because a future manager can't be reached or
    /// there is no quorum.
    pub async fn reconcile(&self, within: Duration) -> bool {
        let settled = async {
            while !self.core.settled() {
                sleep(self.core.timings.heartbeat / 4).await;
            }
        };
        tokio::time::timeout(within, settled).await.is_ok()
    }

    /// Everything agreed on, as applied here; see [`Raft::ensure_linear`]. Contains the cluster's
    /// secrets.
    ///
    /// # Errors
    /// Returns [`BackupError::Empty`] if there is no cluster state yet, or [`BackupError::Encode`].
    pub fn backup(&self) -> Result<Vec<u8>, BackupError> {
        let applied = self.core.applied.read();
        let machine = applied.machine.as_ref().ok_or(BackupError::Empty)?;
        let last = applied.last.map_or(0, |id| id.index);
        Ok(backup::write(machine, last)?)
    }

    /// Stops Raft: writes what is pending, and closes the file.
    pub async fn shutdown(&self) {
        self.tasks.lock().abort_all();
        // An error means that it has already stopped.
        let _ = self.core.raft.shutdown().await;
        self.core.file.close();
    }
}

impl Drop for Raft {
    fn drop(&mut self) {
        if Arc::strong_count(&self.tasks) == 1 {
            self.core.file.close();
        }
    }
}

impl Core {
    pub fn metrics(&self) -> Metrics {
        let mut receiver = self.raft.metrics();
        let mut metrics = receiver.borrow_and_update().clone();
        // After a panic, openraft's last metrics still say that it runs.
        let is_closed = matches!(receiver.changed().now_or_never(), Some(Err(_)));
        if is_closed && metrics.running_state.is_ok() {
            metrics.running_state = Err(Fatal::Panicked);
        }
        metrics
    }

    /// Whether this manager is a majority by itself.
    pub fn is_sole_voter(&self, metrics: &Metrics) -> bool {
        metrics.membership_config.voter_ids().eq([self.me.0])
    }

    /// Whether this manager has a vote in `membership`, and may lead.
    ///
    /// An old snapshot may name this manager as it was before it lost its file, even as the only
    /// voter. That member's vote isn't this one's. Nor can it lead while it lacks entries.
    pub fn may_lead(&self, membership: &StoredMembership, metrics: &Metrics) -> bool {
        membership.voter_ids().any(|id| id == self.me.0)
            && membership.membership().get_node(&self.me.0) == Some(&self.file.store())
            && self.file.lost(metrics.last_log_index).is_none()
    }

    /// When another manager last said that it leads a majority. A leader without one must delay no
    /// election, or the followers that still hear it would keep the others from a majority too.
    pub fn last_heard_leader(&self) -> Option<Instant> {
        let (when, leader) = (*self.led.lock())?;
        (leader != self.me).then_some(when)
    }

    /// Whether this manager leads a majority.
    pub fn leads(&self) -> bool {
        self.leads_by(&self.raft.metrics().borrow_watched())
    }

    pub fn leader(&self) -> Option<HostId> {
        let metrics = self.metrics();
        if metrics.running_state.is_err() {
            return None;
        }
        let leader = metrics.current_leader?;
        let known = if leader == self.me.0 {
            self.leads_by(&metrics)
        } else {
            let window = self.quorum_window();
            let heard = *self.heard.lock();
            heard.is_some_and(|(when, leads)| leads && when.elapsed() < window)
        };
        known.then_some(HostId(leader))
    }

    fn leads_by(&self, metrics: &Metrics) -> bool {
        let window = self.quorum_window();
        let acknowledged = metrics.last_quorum_acked;
        metrics.running_state.is_ok()
            && metrics.state == ServerState::Leader
            && (acknowledged.is_some_and(|when| when.elapsed() < window)
                || self.is_sole_voter(metrics))
    }

    pub fn quorum_window(&self) -> Duration {
        self.timings.quorum_window(*self.distance.lock())
    }

    /// Keeps track of whether this manager leads, for its messages.
    async fn watch_leadership(self: Arc<Self>) {
        let mut metrics = self.raft.metrics();
        loop {
            let leads = self.leads_by(&metrics.borrow_and_update());
            self.peers.leads.store(leads, Ordering::Relaxed);
            if leads {
                *self.led.lock() = Some((Instant::now(), self.me));
            }
            if metrics.changed().await.is_err() {
                return;
            }
        }
    }

    /// Asks the leader for the log index that a reader must wait for. `None` if there is no answer
    /// right now.
    async fn read_index(&self) -> Result<Option<u64>, ProposeError> {
        if let Err(error) = &self.metrics().running_state {
            return Err(ProposeError::Stopped(error.to_string()));
        }
        match self.leader() {
            None => Ok(None),
            Some(me) if me == self.me => Ok(self.own_read_index().await),
            Some(leader) => {
                let store = self.store_of(leader).unwrap_or_default();
                let request = Request::ReadIndex;
                match self.call.call(leader.0, store, request).await {
                    Ok(Response::ReadIndex(index)) => Ok(index),
                    _ => Ok(None),
                }
            }
        }
    }

    /// The same on the leader itself, once a majority has confirmed that it still leads.
    pub async fn own_read_index(&self) -> Option<u64> {
        let option =
            LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(self.quorum_window());
        let linearizer = self.raft.get_read_linearizer(option).await.ok()?;
        Some(linearizer.read_log_id().index())
    }

    pub async fn await_applied(&self, index: u64, deadline: Instant) -> Result<(), ProposeError> {
        let mut metrics = self.raft.metrics();
        let reached = metrics.wait_until(|m| m.last_applied.is_some_and(|id| id.index >= index));
        match timeout_at(deadline, reached).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(ProposeError::Stopped("it was shut down".to_owned())),
            Err(_) => Err(ProposeError::NoQuorum),
        }
    }

    /// The store of a member. `None` if `host` is no member.
    pub fn store_of(&self, host: HostId) -> Option<StoreId> {
        let metrics = self.raft.metrics();
        let config = metrics.borrow_watched().membership_config.clone();
        config.membership().get_node(&host.0).copied()
    }

    fn settled(&self) -> bool {
        let membership = self.applied.read().membership.membership().clone();
        membership.get_joint_config().len() == 1
            && membership.voter_ids().collect::<BTreeSet<_>>() == self.managers()
    }

    /// The managers that the cluster state names, who should be the voters.
    pub fn managers(&self) -> BTreeSet<u64> {
        let applied = self.applied.read();
        let machine = applied.machine.as_ref();
        machine.map_or_else(BTreeSet::new, |m| {
            m.state().managers().map(|h| h.id.0).collect()
        })
    }
}

/// The contents of the file of a cluster whose only voter is `me`: `machine`, as of entry `index`.
pub(crate) fn first(me: HostId, machine: &StateMachine, index: u64) -> Result<Seed, OpenError> {
    let (format, data) = pack(machine).map_err(|error| OpenError::Stopped(error.to_string()))?;
    let store = StoreId(rand::random());
    let last = log_id(1, me.0, index);
    let membership = Membership::from(BTreeMap::from([(me.0, store)]));
    let membership = StoredMembership::new(Some(last), membership);
    Ok(Seed {
        store,
        vote: Vote::new(1, me.0),
        last,
        snapshot: join(&meta(Some(last), membership), &data),
        format,
    })
}
