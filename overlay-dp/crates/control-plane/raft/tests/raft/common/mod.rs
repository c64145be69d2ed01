//! Managers in one process, and a network between them with all the faults of a real one.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use overlay_core::cluster_state::{Command, NetworkSpec, Secrets, StateMachine, Version};
use overlay_core::format::{EncodeError, Format};
use overlay_core::model::{Host, HostId};
use overlay_raft::{ProposeError, Raft, Timings, Transport, Unreachable};
use rand::distr::uniform::{SampleRange, SampleUniform};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt;
use tracing_subscriber::prelude::*;

/// Nothing here takes this long. What does is stuck.
pub const PATIENCE: Duration = Duration::from_secs(60);

pub const SHORT: Timings = Timings {
    heartbeat: Duration::from_millis(40),
    election: (Duration::from_millis(100), Duration::from_millis(160)),
    propose: Duration::from_millis(1500),
    snapshot_every: 2000,
    keep: 500,
};

/// A random number from the test's own generator, whose seed is `PROPTEST_RNG_SEED`.
pub fn random<T: SampleUniform>(range: impl SampleRange<T>) -> T {
    thread_local! {
        static RNG: RefCell<StdRng> = {
            let seed = std::env::var("PROPTEST_RNG_SEED").map_or(1, |seed| seed.parse().unwrap());
            RefCell::new(StdRng::seed_from_u64(seed))
        };
    }
    RNG.with_borrow_mut(|rng| rng.random_range(range))
}

/// The network. It finds managers by their ids; those that are missing are dead.
#[derive(Default)]
pub struct Net {
    managers: Mutex<BTreeMap<HostId, Raft>>,
    /// How often each manager has died.
    deaths: Mutex<BTreeMap<HostId, u64>>,
    cut: Mutex<BTreeSet<(HostId, HostId)>>,
    /// Managers that nobody has a connection to. Their own requests get responses.
    pub unconnected: Mutex<BTreeSet<HostId>>,
    /// Managers that only get what the first format has room for. They stand for those of the previous
    /// release, which may lack no feature.
    old: Mutex<BTreeSet<HostId>>,
    /// Maximum delay of a message, in microseconds.
    pub delay: AtomicU64,
    /// How long a manager takes to get to a request, in microseconds. The round trip doesn't show it.
    pub busy: AtomicU64,
    /// How long each kilobyte of a request takes, in microseconds. Small requests overtake large ones.
    pub per_kilobyte: AtomicU64,
    /// Percentage of messages lost.
    pub loss: AtomicU64,
    /// How long a message takes at least, in microseconds. On such links a lost one is repeated, as
    /// by QUIC.
    pub distance: AtomicU64,
    /// Size of the largest message seen, in bytes.
    pub largest: AtomicU64,
}

impl Net {
    pub fn add(&self, id: HostId, raft: &Raft) {
        self.managers.lock().unwrap().insert(id, raft.clone());
    }

    /// From now on nothing comes from this manager, even if it goes on running for a while.
    pub fn remove(&self, id: HostId) {
        *self.deaths.lock().unwrap().entry(id).or_default() += 1;
        let gone = self.managers.lock().unwrap().remove(&id);
        drop(gone);
    }

    /// Cuts the members of `group` off from everybody else.
    pub fn cut_off(&self, group: &[u64], all: &[u64]) {
        let mut cut = self.cut.lock().unwrap();
        for a in group {
            for b in all.iter().filter(|b| !group.contains(b)) {
                cut.insert((HostId(*a), HostId(*b)));
                cut.insert((HostId(*b), HostId(*a)));
            }
        }
    }

    /// Cuts one direction of a link.
    pub fn mute(&self, from: u64, to: u64) {
        self.cut.lock().unwrap().insert((HostId(from), HostId(to)));
    }

    pub fn make_old(&self, id: u64) {
        self.old.lock().unwrap().insert(HostId(id));
    }

    pub fn make_new(&self, id: u64) {
        self.old.lock().unwrap().remove(&HostId(id));
    }

    fn format(&self, of: HostId) -> Format {
        match self.old.lock().unwrap().contains(&of) {
            true => Format::FIRST,
            false => Format::LATEST,
        }
    }

    pub fn heal(&self) {
        self.cut.lock().unwrap().clear();
    }

    fn deaths(&self, id: HostId) -> u64 {
        let deaths = self.deaths.lock().unwrap();
        deaths.get(&id).copied().unwrap_or_default()
    }

    fn distance(&self) -> Duration {
        Duration::from_micros(self.distance.load(Ordering::Relaxed))
    }

    async fn pass(&self, from: HostId, to: HostId) -> Result<(), Unreachable> {
        let distance = self.distance();
        let lost = || random(0..100) < self.loss.load(Ordering::Relaxed);
        while !distance.is_zero() && lost() {
            sleep(2 * distance + Duration::from_millis(25)).await;
        }
        sleep(distance).await;
        if distance.is_zero() && lost() || self.cut.lock().unwrap().contains(&(from, to)) {
            // The caller gives up by itself.
            sleep(Duration::from_secs(3600)).await;
        }
        let delay = self.delay.load(Ordering::Relaxed);
        if delay > 0 {
            sleep(Duration::from_micros(random(0..delay))).await;
        }
        Ok(())
    }
}

pub struct Wire {
    net: Arc<Net>,
    me: HostId,
    deaths: u64,
}

impl Wire {
    pub fn new(net: Arc<Net>, me: HostId) -> Arc<Wire> {
        let deaths = net.deaths(me);
        Arc::new(Wire { net, me, deaths })
    }
}

impl Transport for Wire {
    fn round_trip(&self, _: HostId) -> Duration {
        2 * self.net.distance()
    }

    async fn call(
        &self,
        to: HostId,
        request: impl Fn(Format) -> Result<Vec<u8>, EncodeError> + Send + Sync,
    ) -> Result<Vec<u8>, Unreachable> {
        let request = request(self.net.format(to)).and_then(|_| request(Format::LATEST));
        let request = request.map_err(|e| Unreachable(e.to_string()))?;
        assert!(request.len() <= overlay_raft::MAX_MESSAGE);
        self.net
            .largest
            .fetch_max(request.len() as u64, Ordering::Relaxed);
        let is_unconnected = || self.net.unconnected.lock().unwrap().contains(&to);
        if is_unconnected() {
            return Err(Unreachable("no connection".to_owned()));
        }
        self.net.pass(self.me, to).await?;
        let transfer = request.len() as u64 / 1000 * self.net.per_kilobyte.load(Ordering::Relaxed);
        let busy = self.net.busy.load(Ordering::Relaxed) + transfer;
        if busy > 0 {
            sleep(Duration::from_micros(busy)).await;
        }
        let target = self.net.managers.lock().unwrap().get(&to).cloned();
        let nobody = || Unreachable("nobody there".to_owned());
        // A request in flight is lost with its connection.
        let target = target.filter(|_| !is_unconnected()).ok_or_else(nobody)?;
        let deaths = self.net.deaths(to);
        if self.net.deaths(self.me) != self.deaths {
            return Err(nobody());
        }
        let answer = target.handle(self.me, &request).await;
        drop(target);
        if self.net.deaths(to) != deaths {
            return Err(nobody());
        }
        self.net.pass(to, self.me).await?;
        Ok(answer)
    }
}

pub struct Cluster {
    pub net: Arc<Net>,
    pub dir: TempDir,
    pub managers: BTreeMap<u64, Raft>,
    pub timings: Timings,
}

impl Cluster {
    /// Starts with one manager.
    pub async fn one() -> Cluster {
        Cluster::with(SHORT).await
    }

    pub async fn with(timings: Timings) -> Cluster {
        // RUST_LOG=overlay_raft=debug,openraft=info shows what happens.
        let filter = std::env::var("RUST_LOG").unwrap_or_default();
        let filter: Targets = filter.parse().unwrap_or_default();
        let log = fmt::layer().with_test_writer().with_filter(filter);
        let _ = tracing_subscriber::registry().with(log).try_init();
        let mut cluster = Cluster {
            net: Arc::default(),
            dir: TempDir::new().unwrap(),
            managers: BTreeMap::new(),
            timings,
        };
        let (dir, wire) = (cluster.path(1), cluster.wire(1));
        let raft = Raft::bootstrap(&dir, HostId(1), first_state(), wire, timings)
            .await
            .unwrap();
        cluster.put(1, raft);
        cluster
    }

    pub async fn of(size: u64) -> Cluster {
        Cluster::grown(size, SHORT).await
    }

    pub async fn grown(size: u64, timings: Timings) -> Cluster {
        let mut cluster = Cluster::with(timings).await;
        for id in 2..=size {
            cluster.open(id).await;
            cluster
                .propose(Command::HostAdd {
                    host: host(id, true),
                    replace: None,
                })
                .await;
        }
        let voters: Vec<u64> = (1..=size).collect();
        cluster.await_voters(&voters).await;
        cluster
    }

    pub fn path(&self, id: u64) -> PathBuf {
        self.dir.path().join(id.to_string())
    }

    pub fn wire(&self, id: u64) -> Arc<Wire> {
        Wire::new(self.net.clone(), HostId(id))
    }

    pub fn put(&mut self, id: u64, raft: Raft) {
        self.net.add(HostId(id), &raft);
        self.managers.insert(id, raft);
    }

    /// Starts a manager with what is in its directory.
    pub async fn open(&mut self, id: u64) {
        let raft = Raft::open(&self.path(id), HostId(id), self.wire(id), self.timings).await;
        self.put(id, raft.unwrap());
    }

    /// Ends a manager without shutting it down.
    pub fn kill(&mut self, id: u64) {
        self.net.remove(HostId(id));
        self.managers.remove(&id);
    }

    /// Ends a manager like a power cut does, and restarts it with its file as of this moment.
    /// Nobody hears of what it writes meanwhile.
    pub async fn crash(&mut self, id: u64) {
        self.net.remove(HostId(id));
        let (file, copy) = (self.path(id).join("raft.redb"), self.path(id).join("copy"));
        std::fs::copy(&file, &copy).unwrap();
        self.kill(id);
        std::fs::rename(copy, file).unwrap();
        self.open(id).await;
    }

    pub fn get(&self, id: u64) -> &Raft {
        &self.managers[&id]
    }

    /// Proposes at the leader until the outcome is certain.
    pub async fn propose(&self, command: Command) -> Version {
        let start = Instant::now();
        loop {
            if start.elapsed() > PATIENCE {
                let all: Vec<_> = self.managers.values().map(Raft::status).collect();
                panic!("no agreement in time: {all:#?}");
            }
            if let Some(raft) = self.leader() {
                match raft.propose(command.clone()).await {
                    Ok((version, _)) => return version,
                    Err(ProposeError::NotLeader(_) | ProposeError::NoQuorum) => {}
                    Err(error) => panic!("{error}"),
                }
            }
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// The manager that considers itself the leader.
    pub fn leader(&self) -> Option<&Raft> {
        let leads = |(id, raft): &(&u64, &Raft)| raft.leader() == Some(HostId(**id));
        self.managers.iter().find(leads).map(|(_, raft)| raft)
    }

    pub fn leader_id(&self) -> Option<u64> {
        self.leader().and_then(Raft::leader).map(|id| id.0)
    }

    pub async fn await_leader(&self) -> u64 {
        eventually("a leader", || self.leader_id().is_some()).await;
        self.leader_id().unwrap()
    }

    pub async fn await_voters(&self, ids: &[u64]) {
        let wanted: BTreeSet<HostId> = ids.iter().copied().map(HostId).collect();
        eventually("the voters", || {
            ids.iter().all(|id| {
                let status = self.get(*id).status();
                status.voters == wanted && !status.changing && status.quorum
            })
        })
        .await;
    }

    /// Waits until all have applied the same.
    pub async fn await_equal(&self, ids: &[u64]) {
        eventually("equal state", || {
            let first = self.get(ids[0]).read(StateMachine::clone);
            first.is_some()
                && ids
                    .iter()
                    .all(|id| self.get(*id).read(StateMachine::clone) == first)
        })
        .await;
    }

    pub fn networks(&self, id: u64) -> BTreeSet<String> {
        let names = |m: &StateMachine| m.state().networks().map(|n| n.name.clone()).collect();
        self.get(id).read(names).unwrap_or_default()
    }
}

pub async fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let start = Instant::now();
    while !holds() {
        assert!(start.elapsed() < PATIENCE, "not in time: {what}");
        sleep(Duration::from_millis(5)).await;
    }
}

pub fn host(id: u64, manager: bool) -> Host {
    Host {
        id: HostId(id),
        name: format!("host{id}"),
        vtep: IpAddr::V4(Ipv4Addr::new(192, 0, 2, id as u8)),
        data_port: 4789,
        esp_port: 4500,
        control_port: 2377,
        gossip_port: 7946,
        manager,
    }
}

pub fn first_state() -> StateMachine {
    let secrets = Secrets {
        ca_cert: vec![1; 600],
        ca_key: vec![2; 120],
        worker_token: vec![3; 16],
        manager_token: vec![4; 16],
        ..Secrets::default()
    };
    StateMachine::new(host(1, true), secrets, [0xfd, 1, 2, 3, 4, 5], 1)
}

pub fn network(name: impl Into<String>) -> Command {
    let spec = NetworkSpec {
        name: name.into(),
        ..NetworkSpec::default()
    };
    Command::NetworkCreate {
        spec,
        avoid: Vec::new(),
    }
}

pub fn file(dir: &Path) -> PathBuf {
    dir.join("raft.redb")
}
