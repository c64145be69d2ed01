//! New pods, whose ports carry no traffic until their rules are known.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::Result;
use overlay_api::Unavailable;
use overlay_cluster::MemberState;
use overlay_core::rules::RuleSets;
use tokio::sync::oneshot;

use super::Container;
use super::local::Local;
use super::objects::{Key, Pod, of_namespace};
use super::worker::PolicyWorker;

/// How long a new pod waits for its policies to be known here. After that, attaching it fails.
const POD_WAIT: Duration = Duration::from_secs(5);
/// How long after a start to wait for other hosts' endpoints. A host that hasn't announced them by
/// then may not be running.
const HOST_WAIT: Duration = Duration::from_secs(10);

/// A pod that waits until its rules can be compiled.
pub struct PendingPod {
    /// The ifindex of its port, and its addresses; `None` if these come later.
    pub port: Option<(u32, Vec<IpAddr>)>,
    pub pod: Key,
    /// As its runtime gave it.
    pub uid: Option<String>,
    pub since: Instant,
    pub reply: oneshot::Sender<Result<()>>,
}

impl PolicyWorker {
    /// Accepts new pods whose rules can be compiled, and refuses those that have waited too long.
    /// Returns the pending replies of those that now have a container.
    pub fn admit(&mut self) -> Vec<oneshot::Sender<Result<()>>> {
        let mut ready = Vec::new();
        for waiting in std::mem::take(&mut self.waiting) {
            if self.can_judge(&waiting) {
                let Some((ifindex, ips)) = waiting.port else {
                    let _ = waiting.reply.send(Ok(()));
                    continue;
                };
                let rules = RuleSets::default();
                let local = Local {
                    container: Container { ips, rules },
                    pod: Some(waiting.pod),
                    uid: waiting.uid,
                };
                self.local.insert(ifindex, local);
                ready.push(waiting.reply);
            } else if waiting.since.elapsed() < POD_WAIT {
                self.waiting.push(waiting);
            } else {
                let Key { namespace, name } = &waiting.pod;
                let cause = self.stale_watches().into_iter().next();
                let cause = cause.as_deref();
                let why = format!(
                    "the network policies of pod {namespace}/{name} are not known here yet: {}",
                    cause.unwrap_or("does Kubernetes' API server answer this host?")
                );
                let _ = waiting.reply.send(Err(Unavailable(why).into()));
            }
        }
        ready
    }

    fn can_judge(&self, waiting: &PendingPod) -> bool {
        let Some(policies) = &self.policies.all else {
            return self.policies.is_refused();
        };
        let pod = |pods: &BTreeMap<Key, Pod>| {
            let pod = pods.get(&waiting.pod);
            pod.is_some_and(|pod| pod.is(waiting.uid.as_deref()))
        };
        let mut policies = of_namespace(policies, &waiting.pod.namespace);
        policies.next().is_none() || self.is_complete() && self.pods.all.as_ref().is_some_and(pod)
    }

    /// Whether everything that rules are made from is known.
    pub fn is_complete(&self) -> bool {
        self.pods.all.is_some() && self.namespaces.all.is_some() && self.has_heard()
    }

    /// Whether all live hosts have announced their endpoints since the start.
    fn has_heard(&self) -> bool {
        if self.started.elapsed() > HOST_WAIT {
            return true;
        }
        let members = self.cluster.members().into_iter();
        let alive = members.filter(|member| member.state == MemberState::Alive);
        let alive: BTreeSet<_> = alive.map(|member| member.host.id).collect();
        let mut networks = self.cluster.networks().into_iter();
        networks.all(|network| {
            let incomplete = self.cluster.incomplete(network.vni);
            !incomplete.iter().any(|host| alive.contains(host))
        })
    }
}
