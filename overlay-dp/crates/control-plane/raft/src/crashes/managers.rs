//! Managers that agree with each other while one of them crashes, at each of its writes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use overlay_core::cluster_state::{Command, NetworkSpec, Secrets, StateMachine};
use overlay_core::format::{EncodeError, Format};
use overlay_core::model::{Host, HostId};
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::time::{Instant, sleep};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt;
use tracing_subscriber::prelude::*;

use super::disk::Disk;
use super::{crashes, seed};
use crate::raft::first;
use crate::{ProposeError, Raft, Timings, Transport, Unreachable};

const OFTEN: Timings = Timings {
    heartbeat: Duration::from_millis(150),
    election: (Duration::from_millis(300), Duration::from_millis(500)),
    propose: Duration::from_secs(3),
    snapshot_every: 12,
    keep: 3,
};

/// The managers that run, and how many have run before each.
type Net = Arc<Mutex<BTreeMap<HostId, (usize, Raft)>>>;

struct Wire {
    net: Net,
    me: HostId,
    life: usize,
}

impl Transport for Wire {
    async fn call(
        &self,
        to: HostId,
        request: impl Fn(Format) -> Result<Vec<u8>, EncodeError> + Send + Sync,
    ) -> Result<Vec<u8>, Unreachable> {
        let life = |id| self.net.lock().get(&id).map(|(life, _)| *life);
        let dead = || Unreachable("dead".to_owned());
        let request = request(Format::LATEST).map_err(|error| Unreachable(error.to_string()))?;
        sleep(Duration::from_millis(1)).await;
        let target = self.net.lock().get(&to).cloned();
        let (theirs, target) = target.ok_or_else(dead)?;
        if life(self.me) != Some(self.life) {
            return Err(dead());
        }
        let answer = target.handle(self.me, &request).await;
        // The dead neither say nor hear anything.
        match life(self.me) == Some(self.life) && life(to) == Some(theirs) {
            true => Ok(answer),
            false => Err(dead()),
        }
    }

    fn round_trip(&self, _: HostId) -> Duration {
        Duration::from_millis(2)
    }
}

pub struct Cluster {
    pub disks: BTreeMap<u64, Disk>,
    net: Net,
    lives: usize,
    rng: StdRng,
    /// Networks that were agreed on.
    pub agreed: BTreeSet<String>,
}

impl Cluster {
    /// One manager, and the empty files of two more.
    pub fn new() -> Cluster {
        // RUST_LOG=openraft=info shows what happens.
        let filter = std::env::var("RUST_LOG").unwrap_or_default();
        let filter: Targets = filter.parse().unwrap_or_default();
        let log = fmt::layer().with_test_writer().with_filter(filter);
        let _ = tracing_subscriber::registry().with(log).try_init();
        let secrets = Secrets::default();
        Cluster::of(&StateMachine::new(
            host(1),
            secrets,
            [0xfd, 1, 2, 3, 4, 5],
            1,
        ))
    }

    /// The same, with this as the first state.
    pub fn of(machine: &StateMachine) -> Cluster {
        let seed = first(HostId(1), machine, machine.state().version().index + 1).unwrap();
        let disks = [
            (1, Disk::new(1, Some(&seed))),
            (2, Disk::new(2, None)),
            (3, Disk::new(3, None)),
        ];
        Cluster::with(disks.into(), BTreeSet::new(), 0)
    }

    fn with(disks: BTreeMap<u64, Disk>, agreed: BTreeSet<String>, seed: u64) -> Cluster {
        Cluster {
            disks,
            net: Net::default(),
            lives: 0,
            rng: StdRng::seed_from_u64(seed),
            agreed,
        }
    }

    /// The same, with what has reached the disks by now. None of the managers runs.
    pub fn copy(&self, seed: u64) -> Cluster {
        let disks = self.disks.iter().map(|(id, disk)| (*id, disk.copy()));
        Cluster::with(disks.collect(), self.agreed.clone(), seed)
    }

    /// Starts a manager. If its disk fails meanwhile, it is started again.
    pub async fn start(&mut self, id: u64) {
        loop {
            let (me, disk) = (HostId(id), self.disks[&id].clone());
            self.lives += 1;
            let wire = Arc::new(Wire {
                net: self.net.clone(),
                me,
                life: self.lives,
            });
            let started = match disk.open(id) {
                Ok(file) => Raft::run(file, me, wire, OFTEN).await,
                Err(error) => Err(error),
            };
            match started {
                Ok(raft) => {
                    self.net.lock().insert(me, (self.lives, raft));
                    return;
                }
                Err(error) if !disk.has_failed() => panic!("manager {id}: {error}"),
                Err(_) => self.lose_power(id),
            }
        }
    }

    /// Ends a manager without a warning.
    pub async fn kill(&mut self, id: u64) {
        let raft = self.net.lock().remove(&HostId(id));
        if !self.disks[&id].has_failed() {
            self.disks[&id].fail_after(0);
        }
        if let Some((_, raft)) = raft {
            raft.shutdown().await;
        }
        self.lose_power(id);
    }

    fn lose_power(&mut self, id: u64) {
        let disk = self.disks[&id].after_crash(&mut self.rng);
        self.disks.insert(id, disk);
    }

    pub async fn end(self) {
        let running = std::mem::take(&mut *self.net.lock());
        for (_, raft) in running.into_values() {
            raft.shutdown().await;
        }
    }

    pub fn get(&self, id: u64) -> Raft {
        self.net.lock()[&HostId(id)].1.clone()
    }

    fn running(&self) -> Vec<u64> {
        self.net.lock().keys().map(|id| id.0).collect()
    }

    /// Restarts managers whose disks have failed.
    async fn repair(&mut self) {
        for id in self.running() {
            if self.disks[&id].has_failed() {
                self.kill(id).await;
                self.start(id).await;
            }
        }
    }

    pub async fn until(&mut self, what: &str, holds: impl Fn(&Cluster) -> bool) {
        let start = Instant::now();
        while !holds(self) {
            let status = || self.running().into_iter().map(|id| self.get(id).status());
            let late = start.elapsed() > Duration::from_secs(60);
            assert!(!late, "{what}: {:#?}", status().collect::<Vec<_>>());
            sleep(Duration::from_millis(20)).await;
            self.repair().await;
        }
    }

    pub fn leader(&self) -> Option<Raft> {
        let mut running = self.running().into_iter().map(|id| (id, self.get(id)));
        let leads = |(id, raft): &(u64, Raft)| raft.leader() == Some(HostId(*id));
        running.find(leads).map(|(_, raft)| raft)
    }

    /// Has something agreed on, at the first attempt or later.
    pub async fn propose(&mut self, command: Command) {
        for _ in 0..20 {
            self.until("a leader", |cluster| cluster.leader().is_some())
                .await;
            let Some(leader) = self.leader() else {
                continue;
            };
            match leader.propose(command.clone()).await {
                Ok(_) | Err(ProposeError::Refused(_)) => return,
                Err(_) => self.repair().await,
            }
        }
        panic!("no agreement");
    }

    pub async fn make(&mut self, networks: impl IntoIterator<Item = String>) {
        for name in networks {
            let spec = NetworkSpec {
                name: name.clone(),
                ..NetworkSpec::default()
            };
            let avoid = Vec::new();
            self.propose(Command::NetworkCreate { spec, avoid }).await;
            self.agreed.insert(name);
        }
    }

    pub async fn promote(&mut self, id: u64) {
        let (host, replace) = (host(id), None);
        self.propose(Command::HostAdd { host, replace }).await;
    }

    /// Waits until those that run agree with each other, and have all that was agreed on.
    pub async fn agree(&mut self, voters: &[u64]) {
        let wanted: BTreeSet<HostId> = voters.iter().copied().map(HostId).collect();
        self.make(["last".to_owned()]).await;
        self.until("all agree", |cluster| {
            let running = cluster.running().into_iter().map(|id| cluster.get(id));
            let running: Vec<Raft> = running.collect();
            let settled = |raft: &Raft| {
                let status = raft.status();
                status.voters == wanted && !status.changing
            };
            let state = |raft: &Raft| raft.read(StateMachine::clone);
            running.iter().all(settled)
                && running.iter().all(|raft| state(raft) == state(&running[0]))
        })
        .await;
        for id in self.running() {
            let names = |m: &StateMachine| m.state().networks().map(|n| n.name.clone()).collect();
            let there: BTreeSet<String> = self.get(id).read(names).unwrap();
            assert!(self.agreed.is_subset(&there), "manager {id}: {there:?}");
        }
    }
}

pub fn host(id: u64) -> Host {
    Host {
        id: HostId(id),
        name: format!("host{id}"),
        vtep: [192, 0, 2, id as u8].into(),
        data_port: 4789,
        esp_port: 4500,
        control_port: 2377,
        gossip_port: 7946,
        manager: true,
    }
}

pub fn names(what: &str, count: usize) -> impl Iterator<Item = String> {
    (0..count).map(move |n| format!("{what}{n}"))
}

/// Has `story` happen again and again, while the disk of `victim` fails at one write after the
/// other.
async fn at_every_write(before: &Cluster, victim: u64, story: impl AsyncFn(&mut Cluster)) {
    let mut cluster = before.copy(0);
    story(&mut cluster).await;
    let writes = cluster.disks[&victim].done();
    cluster.end().await;
    let runs = crashes(4);
    for run in 0..runs {
        // After each of them, if there are as many runs.
        let last = run * writes.max(runs) / runs % writes;
        println!("crash {run} of {runs}, after {last} of {writes} writes");
        let mut cluster = before.copy(seed(run));
        cluster.disks[&victim].fail_after(last);
        story(&mut cluster).await;
        cluster.end().await;
    }
}

async fn start(cluster: &mut Cluster, managers: &[u64]) {
    for id in managers {
        cluster.start(*id).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_manager_crashes() {
    let mut one = Cluster::new();
    one.start(1).await;
    one.make(names("old", 30)).await;
    at_every_write(&one, 2, async |cluster| {
        start(cluster, &[1, 2]).await;
        cluster.promote(2).await;
        cluster.agree(&[1, 2]).await;
    })
    .await;
    one.end().await;
}

/// Three managers that agree.
pub async fn three() -> Cluster {
    let mut three = Cluster::new();
    start(&mut three, &[1, 2, 3]).await;
    three.promote(2).await;
    three.promote(3).await;
    three.agree(&[1, 2, 3]).await;
    three
}

#[tokio::test(start_paused = true)]
async fn a_manager_that_was_away_for_long_crashes() {
    let mut three = three().await;
    three.kill(3).await;
    three.make(names("new", 30)).await;
    at_every_write(&three, 3, async |cluster| {
        start(cluster, &[1, 2, 3]).await;
        cluster.agree(&[1, 2, 3]).await;
    })
    .await;
    three.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_manager_crashes_during_ordinary_writes() {
    let three = three().await;
    for victim in [1, 2] {
        at_every_write(&three, victim, async |cluster| {
            start(cluster, &[1, 2, 3]).await;
            cluster.make(names("new", 15)).await;
            cluster.agree(&[1, 2, 3]).await;
        })
        .await;
    }
    three.end().await;
}
