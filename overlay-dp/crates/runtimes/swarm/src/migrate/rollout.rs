//! Takes the services through a stage.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use overlay_docker::replacement::{Step, Update, Workload};
use overlay_docker_api::{Client, Node, ServiceTask, TaskState};

use super::order::next_batch;
use super::service::{self, Role as _, names};
use super::stage::{Leg, Stage};
use crate::survey::Survey;
use crate::{REACTION_TIMEOUT, START_TIMEOUT, none_left, wait};

/// How long the updates of one stage may take, if they keep making progress.
const STAGE_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// How long services may keep failing after all others have settled. They may be waiting for a database.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(90);
/// The same if Swarm no longer restarts one of them.
const GIVEN_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// The same if they are then skipped. The proxies have started by then.
const SKIP_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the last tasks must run before they count as working. Swarm watches its own updates for as long.
const PROBATION: Duration = Duration::from_secs(5);
/// The number of new tasks for one replica from which it counts as failing.
const FAILING_TASKS: usize = 3;
/// How often a service's tasks are replaced in one stage. An update also fails if a task exits for another reason.
const MAX_ATTEMPTS: usize = 3;

/// What happens if a service doesn't get through a stage.
#[derive(Clone, Copy, PartialEq)]
pub enum Patience {
    /// The stage fails.
    Strict,
    /// The stage goes on without the service. Rolling updates only do so once, because the network may be at fault.
    Continue,
    /// If the service has its update, the stage soon goes on without its tasks.
    SkipFailing,
    /// The stage also goes on if the service can't be updated.
    SkipAny,
}

/// The services that a migration no longer waits for, each with the reason.
pub type Failures = BTreeMap<String, String>;

/// The progress of one stage.
pub struct Rollout<'a> {
    leg: Leg<'a>,
    stage: Stage,
    patience: Patience,
    /// The number of updates, by the service's name.
    attempts: BTreeMap<String, usize>,
    /// The ids of the tasks that were seen starting, by service, slot and the node of a global task.
    starts: BTreeMap<(String, u64, Option<String>), BTreeSet<String>>,
    /// When each task was first seen running, by its id.
    running_since: BTreeMap<String, Duration>,
    /// The services that the stage leaves alone.
    pub skipped: Failures,
    /// The tasks of the services that Swarm is updating, each with its state.
    progress: Vec<(String, TaskState)>,
    /// When we have last updated a service, or when an update has last made progress.
    last_update: Duration,
    /// When we have last updated services.
    last_batch: Duration,
    /// When there was last something to wait for that isn't failing.
    last_hope: Duration,
    /// When Swarm was last seen to replace the failed tasks of all services.
    last_replacement: Duration,
}

/// The result of one look at the services.
pub struct Round<'w> {
    /// The updates to apply now.
    pub updates: Vec<Update<'w>>,
    /// The names of the services that the stage waits for. It is complete if there are none.
    pub left: String,
}

impl<'a> Rollout<'a> {
    /// Begins a stage.
    pub fn new(leg: Leg<'a>, stage: Stage, patience: Patience) -> Self {
        Self {
            leg,
            stage,
            patience,
            attempts: BTreeMap::new(),
            starts: BTreeMap::new(),
            running_since: BTreeMap::new(),
            skipped: Failures::new(),
            progress: Vec::new(),
            last_update: Duration::ZERO,
            last_batch: Duration::ZERO,
            last_hope: Duration::ZERO,
            last_replacement: Duration::ZERO,
        }
    }

    /// Updates the services, and waits until Swarm has replaced their tasks.
    pub async fn run(&mut self, client: &Client, survey: &Survey) -> Result<()> {
        self.announce();
        let (started, mut last_success) = (client.stopwatch(), client.stopwatch());
        wait(client, STAGE_TIMEOUT, async || {
            let round = async {
                let nodes = client.nodes().await?;
                let mut all = service::on_networks(client, &self.leg.networks(), &nodes).await?;
                survey.add_to(&mut all);
                let round = match self.next_round(&all, &nodes, started.elapsed()) {
                    Ok(round) => round,
                    Err(refusal) => return Ok(Err(refusal)),
                };
                self.apply(client, &round.updates).await?;
                anyhow::Ok(Ok(round.left))
            };
            match round.await {
                Ok(left) => {
                    last_success = client.stopwatch();
                    Ok(none_left("the tasks of", &left?))
                }
                // A service may be removed between two requests, and Docker may be restarted.
                Err(error) if last_success.elapsed() < REACTION_TIMEOUT => {
                    Ok(Err(format!("Swarm: {error:#}")))
                }
                Err(error) => Err(error),
            }
        })
        .await
    }

    /// Decides what to do at the time `now` since the stage's start. Fails if the stage can't be completed.
    pub fn next_round<'w>(
        &mut self,
        all: &'w [Workload],
        nodes: &[Node],
        now: Duration,
    ) -> Result<Round<'w>> {
        let (mut updates, mut pending, mut waiting) = (BTreeMap::new(), Vec::new(), Vec::new());
        let all = Vec::from_iter(
            all.iter()
                .filter(|service| !self.skipped.contains_key(service.name())),
        );
        for &service in &all {
            match self.step(service, nodes) {
                Ok(Step::Done) => {}
                Ok(Step::Wait) => waiting.push(service),
                Ok(Step::Update(update)) => {
                    updates.insert(service.name(), update);
                    pending.push(service);
                }
                Err(error) if self.patience == Patience::SkipFailing => return Err(error),
                Err(error) => self.skip(service, format!("{error:#}"))?,
            }
        }
        // Swarm still watches the last new task for a while. Traefik would send requests to the old one meanwhile.
        let is_traefiks_turn =
            !pending.is_empty() && pending.iter().all(|service| service.is_traefik());
        let mut busy = all.clone();
        busy.retain(|service| {
            self.is_on_probation(service, now) && pending.is_empty()
                || self.is_busy(service, nodes, is_traefiks_turn)
        });
        if self.stage == Stage::Stop && !waiting.is_empty() && self.patience != Patience::SkipAny {
            // A periodic task may need the other services.
            pending.clear();
        }
        let mut hopeful = busy.clone();
        hopeful.retain(|service| !self.is_failing(service, nodes, now));
        // A failing service may be waiting for one that has yet to start.
        let awaited = if self.stage == Stage::Start {
            &hopeful
        } else {
            &busy
        };
        let batch = next_batch(self.stage, pending, awaited, now - self.last_batch);
        if !batch.is_empty() {
            self.last_batch = now;
        }
        // The update of a service with placeholders never ends.
        let is_updating = |service: &&Workload| {
            service.service.update_status.is_running()
                && !service.is_stopped()
                && !service.has_finished()
        };
        let updating = Vec::from_iter(all.iter().copied().filter(is_updating));
        let tasks = updating.iter().flat_map(|service| service.live_tasks());
        let progress =
            Vec::from_iter(tasks.map(|task| (task.id.clone(), task.status.state.clone())));
        if !batch.is_empty() || progress != self.progress {
            (self.last_update, self.progress) = (now, progress);
        }
        if !batch.is_empty() || !hopeful.is_empty() {
            self.last_hope = now;
        }
        let longest_wait = busy
            .iter()
            .chain(&waiting)
            .map(|service| own_waits(service))
            .max();
        let has_timed_out =
            now - self.last_update >= START_TIMEOUT + longest_wait.unwrap_or_default();
        if !busy.iter().any(|service| is_given_up(service, nodes)) {
            self.last_replacement = now;
        }
        let timeout = if matches!(self.patience, Patience::SkipFailing | Patience::SkipAny) {
            SKIP_TIMEOUT
        } else if now - self.last_replacement >= GIVEN_UP_TIMEOUT {
            GIVEN_UP_TIMEOUT
        } else {
            FAILURE_TIMEOUT
        };
        if has_timed_out || now - self.last_hope >= timeout {
            for service in &busy {
                self.skip(service, describe_failure(service))?;
            }
        }
        ensure!(
            waiting.is_empty() || !has_timed_out,
            "the tasks or the updates of {} have not ended, and must not be interrupted",
            names(waiting)
        );
        let left = if batch.is_empty() {
            [busy, waiting].concat()
        } else {
            batch.clone()
        };
        Ok(Round {
            updates: batch
                .iter()
                .filter_map(|service| updates.remove(service.name()))
                .collect(),
            left: names(left),
        })
    }

    /// Goes on without a service, or else fails with the `reason`.
    fn skip(&mut self, service: &Workload, reason: String) -> Result<()> {
        let may_skip = match self.patience {
            Patience::Strict => false,
            Patience::Continue => self.leg.pauses || self.skipped.is_empty(),
            Patience::SkipFailing | Patience::SkipAny => true,
        };
        ensure!(may_skip, reason);
        eprintln!("warning: {reason}");
        self.skipped.insert(service.name().to_owned(), reason);
        Ok(())
    }

    fn step<'w>(&self, service: &'w Workload, nodes: &[Node]) -> Result<Step<'w>> {
        let name = service.name();
        match self.leg.step(self.stage, service, nodes)? {
            Step::Update(update)
                if self.attempts.get(name) >= Some(&MAX_ATTEMPTS) && self.is_attempt(&update) =>
            {
                Err(anyhow!(
                    "the update of service '{name}' has failed or was undone {MAX_ATTEMPTS} times: see \
                 'docker service ps --no-trunc {name}'"
                ))
            }
            step => Ok(step),
        }
    }

    /// Whether an update counts towards [`MAX_ATTEMPTS`]. One that only restores settings after new tasks doesn't.
    fn is_attempt(&self, update: &Update) -> bool {
        update.replaces_tasks() || !self.stage.replaces_tasks()
    }

    /// An update that Swarm refuses doesn't keep the others from theirs.
    async fn apply(&mut self, client: &Client, updates: &[Update<'_>]) -> Result<()> {
        let mut result = Ok(());
        for update in updates {
            let name = &update.spec().name;
            match update.apply(client).await {
                Ok(false) => {}
                Ok(true) => {
                    let is_attempt = self.is_attempt(update);
                    *self.attempts.entry(name.clone()).or_default() += usize::from(is_attempt);
                    if let Some(warning) = &update.warning {
                        eprintln!("warning: {warning}");
                    }
                }
                Err(error) => result = Err(error.context(format!("can't update service '{name}'"))),
            }
        }
        result
    }

    /// Whether Swarm has yet to start or stop tasks of a service.
    fn is_busy(&self, service: &Workload, nodes: &[Node], is_traefiks_turn: bool) -> bool {
        let (spec, networks) = (service.spec(), self.leg.networks());
        let is_current = |task: &ServiceTask| {
            networks
                .iter()
                .all(|network| task.is_on(&network.id) == spec.is_on(&network.id))
        };
        match self.stage {
            Stage::Stop if service.must_move_one_by_one(nodes) && !service.is_stopped() => {
                self.leg.hops.iter().any(|hop| spec.is_on(&hop.to.id))
                    && self.leg.is_behind(service)
            }
            // One that was moved or scaled up meanwhile keeps running, and may fail without the others.
            Stage::Stop => {
                service.is_stopped()
                    && service
                        .live_tasks()
                        .any(|task| !is_current(task) || task.is_stopping())
            }
            stage if !stage.replaces_tasks() || service.is_stopped() || spec.is_job() => false,
            _ if service.is_periodic()
                || service.is_held_as_finished()
                || self.leg.had_finished(service) =>
            {
                !service.live_tasks().all(is_current)
            }
            _ => {
                !service.is_settled(is_current)
                    || service.awaits_resumption(nodes)
                    || service.service.update_status.is_running() && !is_traefiks_turn
            }
        }
    }

    /// Whether a task has only just started in a leg's last updates. Without a health check, one that crashes runs too.
    fn is_on_probation(&mut self, service: &Workload, now: Duration) -> bool {
        let starts = service
            .running_tasks()
            .map(|task| *self.running_since.entry(task.id.clone()).or_insert(now));
        starts.max().is_some_and(|start| now < start + PROBATION)
            && matches!(self.stage, Stage::Disconnect | Stage::Start)
            && !service.is_periodic()
    }

    /// Whether waiting for a busy service is unlikely to help. Swarm's history may be too short to tell.
    fn is_failing(&mut self, service: &Workload, nodes: &[Node], now: Duration) -> bool {
        let stopping = service.live_tasks().filter(|task| task.is_stopping());
        if let Some(grace_period) = stopping.map(ServiceTask::grace_period).max() {
            return now - self.last_update > grace_period;
        }
        let mut is_failing = service.has_gaps(nodes);
        for task in service.current_tasks() {
            let node = (task.slot == 0).then(|| task.node_id.clone());
            let starts = self
                .starts
                .entry((service.name().to_owned(), task.slot, node))
                .or_default();
            starts.extend((!task.is_running()).then(|| task.id.clone()));
            is_failing |= starts.len() >= FAILING_TASKS || !task.status.err.is_empty();
        }
        is_failing
    }

    fn announce(&self) {
        let hops = self.leg.hops.iter();
        let (from, to): (Vec<_>, Vec<_>) = hops.map(|hop| (&*hop.from.name, &*hop.to.name)).unzip();
        match self.stage {
            Stage::Connect => eprintln!("connecting the services to {}", to.join(", ")),
            Stage::Disconnect => eprintln!("disconnecting the services from {}", from.join(", ")),
            Stage::Stop => eprintln!("stopping the services"),
            Stage::Start => eprintln!("starting the services"),
            Stage::Prepare | Stage::Redirect | Stage::Finish => {}
        }
    }
}

/// The longest time for which a service's own settings may let its update stand still.
fn own_waits(service: &Workload) -> Duration {
    let spec = service.spec();
    let config = spec.update_config.clone().unwrap_or_default();
    service.grace_period() + spec.task_template.start_period() + config.delay() + config.monitor()
}

/// Whether Swarm has stopped replacing a service's failed tasks.
fn is_given_up(service: &Workload, nodes: &[Node]) -> bool {
    service.has_gaps(nodes) && !service.service.update_status.is_running()
}

fn describe_failure(service: &Workload) -> String {
    let error = service
        .history
        .iter()
        .filter(|task| task.has_failed())
        .chain(service.current_tasks())
        .map(|task| &task.status.err)
        .find(|error| !error.is_empty());
    format!(
        "the tasks of service '{0}' don't start or stop{1}: see 'docker service ps --no-trunc {0}'",
        service.name(),
        error.map(|error| format!(" ({error})")).unwrap_or_default()
    )
}
