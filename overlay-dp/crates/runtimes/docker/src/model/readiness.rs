//! Decides whether one of Swarm's tasks is ready, and with which VIP, ports and names.
//!
//! This is Docker's own rule: a task serves from when its container runs and is healthy, until Swarm wants it to stop or
//! it turns unhealthy. Nothing in the task's network namespace has a say.

use std::time::{Duration, Instant};

use overlay_agent::SwarmTask;
use overlay_core::cluster_state::{MAX_ALIASES, MAX_PUBLISHED};
use overlay_core::model::{TaskSpec, check_name};

use super::endpoints::{Endpoint, State};
use super::{Attachment, ClusterView};
use crate::client::worker::AssignedTask;
use crate::port_ranges::{join_ranges, single_port};

/// How long a withdrawn task stands in while no other one is ready. Its successor's announcement comes from another
/// node, and may be later. Docker allows its own gossip two seconds.
pub const HANDOVER: Duration = Duration::from_secs(1);

/// What is known about an endpoint as a task of Swarm.
#[derive(Default)]
pub struct Task {
    /// What other hosts have been told.
    pub announced: Option<SwarmTask>,
    /// Whether its container runs and is healthy, once Docker has said so.
    pub is_healthy: Option<bool>,
    /// Whether Docker has reported it as unhealthy.
    pub has_failed: bool,
    /// What Swarm wants of it, once that has been read.
    pub assignment: Option<Assignment>,
    /// When its [`HANDOVER`] ends, if it is [out of service](Task::is_out_of_service).
    pub handover_end: Option<Instant>,
}

/// What Swarm wants of a task in one network.
#[derive(Debug, PartialEq)]
pub enum Assignment {
    /// It should run.
    Active(TaskSpec),
    /// It should stop, or is no task at all.
    Over,
    /// Docker's file of tasks can't be read.
    Unreadable,
}

impl Task {
    /// Whether Docker is known to give it no connections.
    pub fn is_out_of_service(&self) -> bool {
        self.has_failed
            || self.is_healthy == Some(false)
            || self.assignment == Some(Assignment::Over)
    }
}

impl Assignment {
    /// Takes an endpoint's part of a task. Any container can have a task's labels, but not its address.
    pub fn new(task: Option<&AssignedTask>, attachment: &Attachment) -> Assignment {
        let spec = task.filter(|task| !task.is_over).and_then(|task| {
            let network = task.networks.get(&attachment.network)?;
            network.ips.iter().find(|ip| attachment.ips.contains(ip))?;
            let mut ports = Vec::from_iter(task.ports.iter().filter_map(single_port));
            ports.sort_by_key(|port| (port.protocol, port.host_port));
            let aliases = network
                .aliases
                .iter()
                .filter(|alias| check_name(alias).is_ok());
            Some(TaskSpec {
                ports: join_ranges(&ports, |_| ())
                    .into_iter()
                    .take(MAX_PUBLISHED)
                    .collect(),
                aliases: aliases.take(MAX_ALIASES).cloned().collect(),
                first_vip: network.vip,
                ..TaskSpec::default()
            })
        });
        spec.map_or(Assignment::Over, Assignment::Active)
    }
}

/// Returns an endpoint's state, and what to announce for it. `is_silent` says that Docker doesn't respond.
pub fn decide(
    endpoint: &Endpoint,
    cluster: &ClusterView,
    is_silent: bool,
    now: Instant,
) -> (State, Option<SwarmTask>) {
    let Endpoint { state, task, .. } = endpoint;
    let withdrawal = task.announced.as_ref().map(|announced| {
        if *announced == SwarmTask::Withdrawn || task.handover_end.is_some_and(|end| end <= now) {
            SwarmTask::Withdrawn
        } else {
            SwarmTask::Draining
        }
    });
    if *state < State::Enforced {
        return (*state, withdrawal);
    }
    if endpoint.service().is_none() && task.announced.is_none() {
        return (
            endpoint.running().map_or(State::Enforced, |_| State::Ready),
            None,
        );
    }
    if *state == State::Enforced
        && task.is_healthy == Some(false)
        && !task.has_failed
        && endpoint
            .service_copy(cluster)
            .is_some_and(|copy| copy.resolves_unready)
        && let Some(SwarmTask::Ready {
            spec: Some(spec), ..
        }) = announcement(endpoint, cluster)
    {
        return (State::Enforced, Some(SwarmTask::Starting(spec)));
    }
    // An earlier agent's announcement holds until Docker contradicts it.
    let earlier = || {
        task.announced
            .clone()
            .filter(|earlier| earlier.is_ready() && *state == State::Ready)
    };
    match announcement(endpoint, cluster).or_else(earlier) {
        Some(ready) if !is_silent && !task.is_out_of_service() => (State::Ready, Some(ready)),
        _ if *state == State::Enforced => (State::Enforced, withdrawal),
        _ => (State::Draining, withdrawal),
    }
}

/// What to announce for a task while it is ready. `None` until its container and its assignment have been read.
fn announcement(endpoint: &Endpoint, cluster: &ClusterView) -> Option<SwarmTask> {
    let running = endpoint.task.is_healthy.and(endpoint.running())?;
    let vni = cluster
        .with_copies
        .get(&endpoint.attachment.network)
        .map(|(vni, _)| *vni);
    let copy = endpoint.service_copy(cluster);
    let current_vip = copy
        .zip(vni)
        .and_then(|(copy, vni)| copy.vips.get(&vni).copied());
    let last_vip = match endpoint.task.announced {
        Some(SwarmTask::Ready { vip, .. }) => vip,
        _ => None,
    };
    // Swarm may give a service another VIP, and the old one to somebody else.
    let vip = current_vip.or(last_vip);
    let is_published = endpoint.container.as_ref()?.mesh.is_some();
    let mut spec = match endpoint.task.assignment.as_ref()? {
        Assignment::Active(spec) => spec.clone(),
        Assignment::Over => return None,
        Assignment::Unreadable if is_published => {
            return Some(SwarmTask::Ready { vip, spec: None });
        }
        Assignment::Unreadable => {
            let aliases = copy?
                .aliases
                .iter()
                .filter(|(network, _)| Some(*network) == vni);
            TaskSpec {
                aliases: aliases.map(|(_, alias)| alias.clone()).collect(),
                first_vip: vip,
                ..TaskSpec::default()
            }
        }
    };
    // Docker's ingress only leads to the tasks on its own network.
    spec.ports.retain(|_| is_published);
    spec.hostname = Some(running.hostname.clone()).filter(|name| check_name(name).is_ok());
    Some(SwarmTask::Ready {
        vip: spec.first_vip.map(|first| vip.unwrap_or(first)),
        spec: Some(Box::new(spec)),
    })
}
