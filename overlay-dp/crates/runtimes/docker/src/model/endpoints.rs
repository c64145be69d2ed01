//! The lifecycle of an endpoint, up to a port that enforces its container's policies.

use std::time::{Duration, Instant};

use overlay_core::model::SwarmService;

use super::bridge::Bridged;
use super::readiness::Task;
use super::{
    Action, Attachment, ClusterView, Container, Job, Model, Outcome, RestoredPort, Running, Work,
};

/// How long a Join may wait for its container's identity. Docker gives up after 30 s.
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);
/// The bounds of the pause between polls for something that Docker is about to do.
const POLL_INTERVALS: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(5));
/// How long to wait for the event of a container's start before asking.
const START_EVENT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long after a task has left a network to check that it has stopped.
const STRANDED_DELAY: Duration = Duration::from_secs(3);

/// An endpoint's lifecycle state. A deleted endpoint has no entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum State {
    /// It has addresses, but no container.
    Created,
    /// It belongs to a container whose policies aren't known. Its port, if any, blocks all traffic.
    Joined,
    /// Its container's name and labels are known, and so are those of its Swarm service.
    Identified,
    /// Its port enforces the policies, so the container may send and receive.
    Enforced,
    /// Its container runs. A task of Swarm gets new connections.
    Ready,
    /// It is a task that only keeps the connections that it has.
    Draining,
}

/// How a port compares with what is known about its container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Port {
    /// Docker is waiting for the port.
    Awaited,
    /// Docker is waiting for the port, but its API is unavailable, so the container is unknown.
    AwaitedClosed,
    /// The port doesn't exist, and Docker won't request it.
    Missing,
    Outdated,
    /// It is up to date, except that another endpoint has its container's name.
    Unnamed,
    Current,
}

/// One of Docker's endpoints.
pub struct Endpoint {
    pub attachment: Attachment,
    pub state: State,
    /// When it was created, or has last joined or left. Jobs that have started earlier don't count.
    pub since: Instant,
    /// Its container's id, which a listing shows before the rest is known.
    pub container_id: Option<String>,
    pub container: Option<Container>,
    pub task: Task,
    /// Set if its container relies on the gateway bridge.
    pub bridged: Option<Bridged>,
    port: Port,
}

impl Endpoint {
    pub fn new(attachment: Attachment, now: Instant) -> Endpoint {
        Endpoint {
            attachment,
            state: State::Created,
            since: now,
            container_id: None,
            container: None,
            task: Task::default(),
            port: Port::Missing,
            bridged: None,
        }
    }

    /// Whether Docker waits for the reply to its Join.
    pub fn is_joining(&self) -> bool {
        matches!(self.port, Port::Awaited | Port::AwaitedClosed)
    }

    pub fn running(&self) -> Option<&Running> {
        self.container.as_ref()?.running.as_ref()
    }

    /// The name of the Swarm service that it is a task of.
    pub fn service(&self) -> Option<&String> {
        self.container
            .as_ref()
            .filter(|container| container.is_task)?
            .service
            .as_ref()
    }

    /// Swarm's id of that service.
    pub fn service_id(&self) -> Option<&str> {
        self.container.as_ref()?.labels.service_id.as_deref()
    }

    /// The copy of that service. One of an earlier or later service with the same name doesn't count.
    pub fn service_copy<'a>(&self, cluster: &'a ClusterView) -> Option<&'a SwarmService> {
        cluster
            .services
            .get(self.service()?)
            .filter(|copy| copy.matches_id(self.service_id()))
    }

    fn lacks_service_copy(&self, cluster: &ClusterView) -> bool {
        self.service().is_some()
            && cluster.with_copies.contains_key(&self.attachment.network)
            && self.service_copy(cluster).is_none()
    }

    fn needs_port_work(&self) -> bool {
        let is_identified = self.state >= State::Identified;
        match self.port {
            Port::AwaitedClosed => true,
            Port::Awaited | Port::Outdated => is_identified,
            Port::Missing => is_identified && self.running().is_some(),
            Port::Unnamed | Port::Current => false,
        }
    }

    /// See [`Bridged::changed`].
    pub fn bridge_changed(&self) -> Option<Instant> {
        self.bridged.as_ref()?.changed
    }

    /// Marks the port as outdated, so that it is updated with its container's details.
    pub fn outdate_port(&mut self) {
        if matches!(self.port, Port::Unnamed | Port::Current) {
            self.port = Port::Outdated;
        }
    }
}

impl Model {
    pub(super) fn on_join(&mut self, id: &str, is_bridged: bool, now: Instant) {
        let Some(endpoint) = self.endpoints.get_mut(id) else {
            let error = "Docker has deleted the endpoint".to_owned();
            return self
                .replies
                .push_back(Action::Reply(id.to_owned(), Err(error)));
        };
        *endpoint = Endpoint {
            state: State::Joined,
            port: Port::Awaited,
            bridged: is_bridged.then(Bridged::default),
            ..Endpoint::new(endpoint.attachment.clone(), now)
        };
        let timeout = Job::JoinTimeout(id.to_owned());
        self.jobs.cancel(&timeout);
        self.jobs.schedule(timeout, now + JOIN_TIMEOUT);
        self.jobs.schedule(Job::Identify(id.to_owned()), now);
    }

    pub(super) fn on_restored(
        &mut self,
        id: &str,
        is_bridged: bool,
        port: RestoredPort,
        now: Instant,
    ) {
        let Some(endpoint) = self.endpoints.get_mut(id) else {
            return;
        };
        endpoint.bridged = is_bridged.then(Bridged::default);
        (endpoint.state, endpoint.port, endpoint.task.announced) = match port {
            RestoredPort::Missing => (State::Joined, Port::Missing, None),
            RestoredPort::Closed => (State::Joined, Port::Current, None),
            RestoredPort::Enforced(None) => (State::Enforced, Port::Current, None),
            RestoredPort::Enforced(Some(task)) if task.is_ready() => {
                (State::Ready, Port::Current, Some(task))
            }
            RestoredPort::Enforced(announced) => (State::Draining, Port::Current, announced),
        };
        self.advance(id, now);
    }

    /// Separates an endpoint from its container. A Join in progress fails with `reason`.
    pub(super) fn leave(&mut self, id: &str, reason: &str, now: Instant) {
        let Some(endpoint) = self.endpoints.get_mut(id) else {
            return;
        };
        if endpoint.is_joining() {
            self.replies
                .push_back(Action::Reply(id.to_owned(), Err(reason.to_owned())));
        }
        if let Some(task) = endpoint
            .container
            .as_ref()
            .filter(|container| container.is_task)
        {
            let job = Job::KillStranded(task.id.clone());
            self.jobs.cancel(&job);
            self.jobs.schedule(job, now + STRANDED_DELAY);
        }
        let announced = endpoint.task.announced.take();
        *endpoint = Endpoint::new(endpoint.attachment.clone(), now);
        endpoint.task.announced = announced;
        self.advance(id, now);
    }

    pub(super) fn on_join_timeout(&mut self, id: &str, now: Instant) {
        let is_stuck = |endpoint: &&Endpoint| {
            (endpoint.state, endpoint.port) == (State::Joined, Port::Awaited)
        };
        let Some(endpoint) = self.endpoints.get(id).filter(is_stuck) else {
            return;
        };
        let reason = match endpoint.service() {
            Some(service) => format!(
                "the labels of service '{service}' have not reached this node, so its policies are unknown: \
                 start overlay-dp on a manager of the swarm, and see 'overlay-dp status' there"
            ),
            None => "Docker's API does not show the container that is starting, so its policies are unknown: \
                     try again, and check the agent's --docker-socket".to_owned(),
        };
        self.leave(id, &reason, now);
    }

    pub(super) fn on_container_changed(&mut self, container: &str, now: Instant) {
        for (id, endpoint) in &self.endpoints {
            if endpoint.container_id.as_deref() == Some(container) {
                self.jobs.schedule(Job::Inspect(id.clone()), now);
            }
        }
    }

    pub(super) fn identify_work(&self, id: &str) -> Option<Work> {
        let endpoint = self.endpoints.get(id)?;
        let is_needed = endpoint.port == Port::Awaited && endpoint.container.is_none();
        is_needed.then(|| Work::Identify(id.to_owned(), endpoint.attachment.clone()))
    }

    pub(super) fn inspect_work(&self, id: &str) -> Option<Work> {
        let endpoint = self
            .endpoints
            .get(id)
            .filter(|endpoint| !endpoint.is_joining())?;
        Some(Work::Inspect {
            endpoint: id.to_owned(),
            container: endpoint.container_id.clone()?,
            is_swarm: endpoint.attachment.is_swarm,
        })
    }

    pub(super) fn port_work(&mut self, id: &str, now: Instant) -> Option<Work> {
        if self.awaits_turn(self.endpoints.get(id)?, now) {
            self.jobs
                .schedule(Job::Port(id.to_owned()), now + POLL_INTERVALS.0);
            return None;
        }
        let endpoint = self
            .endpoints
            .get_mut(id)
            .filter(|endpoint| endpoint.needs_port_work())?;
        let container = endpoint.container.clone().map(Box::new);
        if endpoint.port != Port::Outdated {
            if let Some(bridged) = &mut endpoint.bridged {
                bridged.is_entering = true;
            }
            return Some(Work::Attach(id.to_owned(), container));
        }
        endpoint.port = Port::Current;
        Some(Work::Describe(
            id.to_owned(),
            container?,
            endpoint
                .bridged
                .as_ref()
                .and_then(|bridged| bridged.known.clone()),
        ))
    }

    pub(super) fn on_port_error(&mut self, id: &str, error: &str, started: Instant, now: Instant) {
        match self
            .endpoints
            .get_mut(id)
            .filter(|endpoint| started >= endpoint.since)
        {
            Some(endpoint) if endpoint.is_joining() => self.leave(id, error, now),
            Some(endpoint) => endpoint.outdate_port(),
            None => {}
        }
    }

    pub(super) fn on_endpoint_outcome(
        &mut self,
        id: &str,
        outcome: Outcome,
        started: Instant,
        now: Instant,
    ) {
        let Some(endpoint) = self.endpoints.get_mut(id) else {
            return;
        };
        match outcome {
            _ if started < endpoint.since => {}
            Outcome::Unavailable => endpoint.port = Port::AwaitedClosed,
            Outcome::Container(Some(mut container)) => {
                if let Some(known) = &endpoint.container {
                    container.labels.of_service = known.labels.of_service.clone();
                }
                if endpoint.container.as_ref() != Some(&container) {
                    endpoint.outdate_port();
                }
                if let (Some(bridged), Some(_)) = (&mut endpoint.bridged, &container.running) {
                    bridged.changed = Some(now);
                    self.jobs.schedule(Job::ListBridge, now);
                }
                endpoint.container_id = Some(container.id.clone());
                endpoint.container = Some(*container);
                self.on_inspected(id, now);
            }
            Outcome::Container(None) => endpoint.task.is_healthy = Some(false),
            Outcome::Port {
                is_identified,
                has_name,
            } => {
                if endpoint.is_joining() {
                    self.replies.push_back(Action::Reply(id.to_owned(), Ok(())));
                    if let Some(bridged) = &mut endpoint.bridged {
                        bridged.changed = Some(now);
                    }
                }
                if endpoint.port == Port::Missing {
                    self.jobs.schedule(Job::Republish, now);
                }
                endpoint.port = match endpoint.port {
                    // A port that was made for a running container still needs its aliases.
                    Port::Outdated | Port::Missing => Port::Outdated,
                    _ if has_name => Port::Current,
                    _ => Port::Unnamed,
                };
                if let Some(bridged) = &mut endpoint.bridged {
                    bridged.is_entering &=
                        bridged.known.is_none() || endpoint.port == Port::Outdated;
                }
                if is_identified {
                    endpoint.state = endpoint.state.max(State::Enforced);
                }
            }
            _ => {}
        }
        self.advance(id, now);
    }

    /// Tries the names again that were taken, and asks about the containers that may have become healthy.
    pub(super) fn sweep_endpoints(&mut self, now: Instant) {
        for (id, endpoint) in &mut self.endpoints {
            if endpoint.port == Port::Unnamed && endpoint.container.is_some() {
                endpoint.outdate_port();
                self.jobs.schedule(Job::Port(id.clone()), now);
            }
            if endpoint
                .running()
                .is_some_and(|running| running.is_unhealthy)
            {
                self.jobs.schedule(Job::Inspect(id.clone()), now);
            }
        }
    }

    pub(super) fn ids_where(&self, is_selected: impl Fn(&Endpoint) -> bool) -> Vec<String> {
        let selected = self
            .endpoints
            .iter()
            .filter(|(_, endpoint)| is_selected(endpoint));
        selected.map(|(id, _)| id.clone()).collect()
    }

    pub(super) fn advance_where(&mut self, is_selected: impl Fn(&Endpoint) -> bool, now: Instant) {
        for id in self.ids_where(is_selected) {
            self.advance(&id, now);
        }
    }

    /// Moves an endpoint as far as what is known allows, and schedules the jobs that take it further.
    pub(super) fn advance(&mut self, id: &str, now: Instant) {
        let Some(endpoint) = self.endpoints.get_mut(id) else {
            return;
        };
        let copy = endpoint.service_copy(&self.cluster);
        if endpoint.state == State::Joined
            && !endpoint.lacks_service_copy(&self.cluster)
            && let Some(container) = &mut endpoint.container
        {
            container.labels.of_service =
                copy.map(|copy| copy.policies.clone()).unwrap_or_default();
            endpoint.state = State::Identified;
        }
        if endpoint.needs_port_work() {
            self.jobs.schedule(Job::Port(id.to_owned()), now);
        }
        // Polls slow down over time.
        let next_poll =
            |since: Instant| now + ((now - since) / 8).clamp(POLL_INTERVALS.0, POLL_INTERVALS.1);
        let soon = next_poll(endpoint.since);
        let poll = match (&endpoint.container_id, endpoint.running()) {
            _ if endpoint.state == State::Created => None,
            _ if endpoint.is_joining() => Some((Job::Identify(id.to_owned()), soon)),
            (None, _) => Some((
                Job::ListEndpoints(endpoint.attachment.network.clone()),
                soon,
            )),
            (Some(_), None) => Some((Job::Inspect(id.to_owned()), soon + START_EVENT_TIMEOUT)),
            (Some(_), Some(_)) => None,
        };
        for (job, at) in poll.into_iter().chain(
            endpoint
                .bridge_changed()
                .map(|at| (Job::ListBridge, next_poll(at))),
        ) {
            self.jobs.schedule(job, at);
        }
        self.update_readiness(id, now);
    }
}
