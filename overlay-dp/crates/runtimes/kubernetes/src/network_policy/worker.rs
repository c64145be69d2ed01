//! The thread that compiles policies.

use std::collections::BTreeMap;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use overlay_cluster::Cluster;
use tokio::sync::watch;

use super::PodRules;
use super::cache::ObjectCache;
use super::local::Local;
use super::objects::{Labels, Pod, Policy};
use super::pending::PendingPod;
use super::resources::{NamespaceEvent, PodEvent, PolicyEvent};

/// How often to try again while too little is known.
const STEP: Duration = Duration::from_millis(200);
/// After compiling, the worker rests for this many times as long as that took. Otherwise a big
/// cluster would keep it busy all the time.
const REST: u32 = 4;

/// Messages to the worker.
pub enum WorkerMessage {
    Policies(PolicyEvent),
    Namespaces(NamespaceEvent),
    Pods(PodEvent),
    Admit(PendingPod),
    /// The port with this ifindex is gone.
    Forget(u32),
    Look,
}

pub struct PolicyWorker {
    pub cluster: Cluster,
    pub started: Instant,
    pub policies: ObjectCache<Policy>,
    pub namespaces: ObjectCache<Labels>,
    pub pods: ObjectCache<Pod>,
    /// Set to true once there is a policy: pods and namespaces are only followed from then on.
    pub needed: watch::Sender<bool>,
    /// This host's containers, by the ifindex of their port.
    pub local: BTreeMap<u32, Local>,
    pub waiting: Vec<PendingPod>,
    /// Whether policies have changed since they were compiled. Somebody waits for their effect, so
    /// the worker doesn't rest.
    has_new_policies: bool,
    /// Whether nothing is left to do until something changes.
    is_done: bool,
    rules: watch::Sender<PodRules>,
    /// Shares [`PolicyWorker::stale_watches`] with other threads.
    pub problems: watch::Sender<Vec<String>>,
}

impl PolicyWorker {
    pub fn new(
        cluster: Cluster,
        needed: watch::Sender<bool>,
        rules: watch::Sender<PodRules>,
    ) -> PolicyWorker {
        let found = |(ifindex, container)| {
            let local = Local {
                container,
                ..Local::default()
            };
            (ifindex, local)
        };
        let containers = rules.borrow().containers.clone();
        PolicyWorker {
            cluster,
            started: Instant::now(),
            policies: ObjectCache::new("networkpolicies"),
            namespaces: ObjectCache::new("namespaces"),
            pods: ObjectCache::new("pods"),
            needed,
            local: containers.into_iter().map(found).collect(),
            waiting: Vec::new(),
            has_new_policies: false,
            is_done: false,
            rules,
            problems: watch::Sender::default(),
        }
    }

    /// Runs until the agent ends.
    pub fn run(mut self, asks: &Receiver<WorkerMessage>) {
        let (mut is_due, mut rest_until) = (false, Instant::now());
        loop {
            self.problems.send_replace(self.stale_watches());
            let wait = match is_due {
                true => rest_until.saturating_duration_since(Instant::now()),
                false if self.is_done => Duration::MAX,
                false => STEP,
            };
            match asks.recv_timeout(wait) {
                Ok(ask) => {
                    for ask in std::iter::once(ask).chain(asks.try_iter()) {
                        is_due |= self.take(ask);
                    }
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            is_due |= !self.is_done;
            let begin = Instant::now();
            let may_rest = self.waiting.is_empty() && !self.has_new_policies;
            if !is_due || may_rest && begin < rest_until {
                continue;
            }
            self.has_new_policies = false;
            self.publish();
            is_due = false;
            rest_until = Instant::now() + begin.elapsed() * REST;
        }
    }

    /// Returns whether the rules may have to change.
    fn take(&mut self, ask: WorkerMessage) -> bool {
        match ask {
            WorkerMessage::Policies(event) => {
                let is_new = self.policies.take(event);
                self.has_new_policies |= is_new;
                return is_new;
            }
            // Most events of pods are only about their state.
            WorkerMessage::Namespaces(event) => return self.namespaces.take(event),
            WorkerMessage::Pods(event) => return self.pods.take(event),
            WorkerMessage::Admit(pod) => self.waiting.push(pod),
            WorkerMessage::Forget(ifindex) => drop(self.local.remove(&ifindex)),
            WorkerMessage::Look => {}
        }
        true
    }

    /// Publishes the rules as far as they are known, and then answers the pods that have theirs.
    fn publish(&mut self) {
        let admitted = self.admit();
        let is_current = self.compile();
        self.is_done = is_current && self.waiting.is_empty();
        let containers = self.local.iter();
        let containers = containers.map(|(ifindex, it)| (*ifindex, it.container.clone()));
        let rules = PodRules {
            containers: containers.collect(),
        };
        self.rules.send_if_modified(|published| {
            let is_new = *published != rules;
            *published = rules;
            is_new
        });
        for reply in admitted {
            let _ = reply.send(Ok(()));
        }
    }

    /// The stale watches, one line each.
    pub fn stale_watches(&self) -> Vec<String> {
        let is_needed = *self.needed.borrow();
        let known = [
            self.policies.trouble(),
            self.namespaces.trouble().filter(|_| is_needed),
            self.pods.trouble().filter(|_| is_needed),
        ];
        known.into_iter().flatten().collect()
    }
}
