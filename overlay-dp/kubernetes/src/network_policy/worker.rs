//! The thread that loads the rules for policies. Nothing else does.

use std::collections::BTreeMap;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::Result;
use overlay_api::Unavailable;
use overlay_cluster::Cluster;
use overlay_host::nft::{self, NftError};
use tokio::sync::{oneshot, watch};

use super::Container;
use super::cache::ObjectCache;
use super::load::{Here, Loaded};
use super::objects::{Key, Labels, Pod, Policy};
use super::pending::PendingPod;
use super::resources::{NamespaceEvent, PodEvent, PolicyEvent};

/// How often to check that the host's table still exists.
const PERIOD: Duration = Duration::from_secs(10);
/// How often to try again while pods are waiting for their rules.
const STEP: Duration = Duration::from_millis(200);
/// After loading, the worker rests for this many times as long as that took. Otherwise a big
/// cluster would keep it busy all the time.
const REST: u32 = 4;

/// Messages to the worker.
pub enum WorkerMessage {
    Policies(PolicyEvent),
    Namespaces(NamespaceEvent),
    Pods(PodEvent),
    /// Load the rules of this pod. The UID is the one that its runtime gave, if any.
    Admit(
        Option<Container>,
        Key,
        Option<String>,
        oneshot::Sender<Result<()>>,
    ),
    Forget(String),
    Look,
    Check {
        repair: bool,
        reply: oneshot::Sender<Vec<String>>,
    },
    Stop(oneshot::Sender<()>),
}

pub struct PolicyWorker {
    pub cluster: Cluster,
    pub table: String,
    pub started: Instant,
    pub policies: ObjectCache<Policy>,
    pub namespaces: ObjectCache<Labels>,
    pub pods: ObjectCache<Pod>,
    /// Set to true once there is a policy: pods and namespaces are only followed from then on.
    pub needed: watch::Sender<bool>,
    /// This host's containers, by the interface of their port.
    pub here: BTreeMap<String, Here>,
    pub host: Loaded,
    pub waiting: Vec<PendingPod>,
    /// When the host's table was last seen.
    looked: Instant,
    /// Whether policies have changed since the last load. Somebody waits for their effect, so the
    /// worker doesn't rest.
    has_new_policies: bool,
    /// Whether nothing is left to do until there is news.
    is_done: bool,
    /// Why rules couldn't be loaded last time, if so.
    pub problem: Option<NftError>,
    /// Shares [`PolicyWorker::problems`] with other threads.
    pub published: watch::Sender<Vec<String>>,
}

impl PolicyWorker {
    pub fn new(
        cluster: Cluster,
        table: String,
        needed: watch::Sender<bool>,
        here: Vec<Container>,
    ) -> PolicyWorker {
        let found = |container: Container| {
            let here = Here {
                container,
                pod: None,
                loaded: Loaded::unknown(),
            };
            (here.container.port.clone(), here)
        };
        PolicyWorker {
            cluster,
            table,
            started: Instant::now(),
            policies: ObjectCache::new("networkpolicies"),
            namespaces: ObjectCache::new("namespaces"),
            pods: ObjectCache::new("pods"),
            needed,
            here: here.into_iter().map(found).collect(),
            host: Loaded::unknown(),
            waiting: Vec::new(),
            looked: Instant::now(),
            has_new_policies: false,
            is_done: false,
            problem: None,
            published: watch::Sender::default(),
        }
    }

    /// Runs until [`WorkerMessage::Stop`].
    pub fn run(mut self, asks: &Receiver<WorkerMessage>) {
        let (mut is_due, mut rest_until) = (false, Instant::now());
        loop {
            self.published.send_replace(self.problems());
            let wait = match is_due {
                true => rest_until.saturating_duration_since(Instant::now()),
                false if self.waiting.is_empty() => PERIOD,
                false => STEP,
            };
            match asks.recv_timeout(wait) {
                Ok(ask) => {
                    for ask in std::iter::once(ask).chain(asks.try_iter()) {
                        if let WorkerMessage::Stop(reply) = ask {
                            let _ = reply.send(());
                            return;
                        }
                        is_due |= self.take(ask);
                    }
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            is_due |= self.find_damage() || !self.is_done;
            let begin = Instant::now();
            let may_rest = self.waiting.is_empty() && !self.has_new_policies;
            if !is_due || may_rest && begin < rest_until {
                continue;
            }
            self.has_new_policies = false;
            self.fit();
            is_due = false;
            rest_until = Instant::now() + begin.elapsed() * REST;
        }
    }

    /// Returns whether the tables may have to change.
    fn take(&mut self, ask: WorkerMessage) -> bool {
        match ask {
            WorkerMessage::Policies(news) => {
                let is_new = self.policies.take(news);
                self.has_new_policies |= is_new;
                return is_new;
            }
            // Most news about pods is only about their state.
            WorkerMessage::Namespaces(news) => return self.namespaces.take(news),
            WorkerMessage::Pods(news) => return self.pods.take(news),
            WorkerMessage::Admit(container, pod, uid, reply) => self.waiting.push(PendingPod {
                container,
                pod,
                uid,
                since: Instant::now(),
                reply,
            }),
            WorkerMessage::Forget(port) => drop(self.here.remove(&port)),
            WorkerMessage::Look => {}
            WorkerMessage::Check { repair, reply } => {
                let _ = reply.send(self.check(repair));
                return false;
            }
            WorkerMessage::Stop(_) => unreachable!("taken by the loop"),
        }
        true
    }

    /// Brings all tables up to date as far as is known, and answers pods whose rules are loaded.
    fn fit(&mut self) {
        let ready = self.admit();
        let failed = self.load();
        self.is_done = failed.is_some() && self.problem.is_none() && self.waiting.is_empty();
        let failed = failed.unwrap_or_default();
        for (port, reply) in ready {
            let done = match failed.get(&port) {
                Some(why) => {
                    self.here.remove(&port);
                    let why = format!("the rules of its network policies can't be loaded: {why}");
                    Err(Unavailable(why).into())
                }
                None => Ok(()),
            };
            let _ = reply.send(done);
        }
    }

    /// Finds out whether somebody has deleted the host's table, for example by flushing the ruleset.
    /// If so, the next load replaces it. Looks at most once per `PERIOD`.
    fn find_damage(&mut self) -> bool {
        if !self.host.has_table() || self.looked.elapsed() < PERIOD {
            return false;
        }
        self.looked = Instant::now();
        // For `list tables`, nft reads the elements of all sets.
        let there = nft::ask(None, &["list", "chains", "inet"]);
        let head = format!("table inet {} {{", self.table);
        let is_there = |list: String| list.lines().any(|line| line == head);
        let is_damaged = !there.is_ok_and(is_there);
        if is_damaged {
            self.host = Loaded::unknown();
        }
        is_damaged
    }

    /// The stale watches and the failed load, one line each.
    pub fn problems(&self) -> Vec<String> {
        let is_needed = *self.needed.borrow();
        let failed = |why| format!("the rules of NetworkPolicy objects can't be loaded: {why}");
        let known = [
            self.policies.trouble(),
            self.namespaces.trouble().filter(|_| is_needed),
            self.pods.trouble().filter(|_| is_needed),
            self.problem.as_ref().map(failed),
        ];
        known.into_iter().flatten().collect()
    }

    /// Returns what is wrong, one line per problem. With `repair`, loads the tables concerned
    /// again.
    fn check(&mut self, repair: bool) -> Vec<String> {
        let mut found = self.problems();
        let here = self.here.values_mut();
        let here = here.map(|here| (Some(&here.container.netns), &mut here.loaded));
        for (place, loaded) in here.chain([(None, &mut self.host)]) {
            if let Some(problem) = loaded.difference(place, &self.table) {
                found.push(problem);
                if repair {
                    *loaded = Loaded::unknown();
                }
            }
        }
        if repair {
            self.fit();
        }
        found
    }
}
