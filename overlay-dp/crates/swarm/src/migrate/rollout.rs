//! Takes the services through a stage.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use overlay_docker::replacement::{Step, Update, Workload, steer};
use overlay_docker_api::{Client, Node, ServiceTask};

use super::order::next_batch;
use super::service::{self, Role as _, names};
use super::stage::{Leg, Stage};
use crate::dispatch::nodes::Nodes;
use crate::survey::Survey;
use crate::{REACTION_TIMEOUT, START_TIMEOUT, none_left, wait};

/// How long the updates of one stage may take.
const STAGE_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// How long services may keep failing after all others have settled. They may be waiting for a database.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(90);
/// The same if Swarm no longer restarts one of them.
const GIVEN_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// The same if they are then skipped. The proxies have started by then.
const SKIP_TIMEOUT: Duration = Duration::from_secs(20);
/// The number of new tasks for one replica from which it counts as failing.
const FAILING_TASKS: usize = 3;
/// How often a service is updated in one stage. An update also fails if a task exits for another reason.
const MAX_ATTEMPTS: usize = 3;

/// What happens if a service doesn't get through a stage.
#[derive(Clone, Copy, PartialEq)]
pub enum Patience {
    /// The stage fails.
    Strict,
    /// If the service has its update, the stage goes on without its tasks.
    SkipFailing,
    /// The stage also goes on if the service can't be updated.
    SkipAny,
}

/// The progress of one stage.
pub struct Rollout<'a> {
    leg: Leg<'a>,
    stage: Stage,
    patience: Patience,
    /// The number of updates, by the service's name.
    attempts: BTreeMap<String, usize>,
    /// The ids of the tasks that were seen starting, by service, slot and the node of a global task.
    starts: BTreeMap<(String, u64, Option<String>), BTreeSet<String>>,
    /// The services that the stage no longer waits for, each with the reason.
    skipped: BTreeMap<String, String>,
    /// When a service was last updated, by us or by Swarm.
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
            skipped: BTreeMap::new(),
            last_update: Duration::ZERO,
            last_batch: Duration::ZERO,
            last_hope: Duration::ZERO,
            last_replacement: Duration::ZERO,
        }
    }

    /// Updates the services, and waits until Swarm has replaced their tasks.
    pub async fn run(mut self, routes: &Nodes<'_>, survey: &Survey) -> Result<()> {
        let client = routes.client;
        self.announce();
        let (started, mut last_success) = (Instant::now(), Instant::now());
        wait(STAGE_TIMEOUT, async || {
            let round = async {
                let nodes = client.nodes().await?;
                let mut all = service::on_networks(client, &self.leg.networks(), &nodes).await?;
                survey.add_to(&mut all);
                let round = match self.next_round(&all, &nodes, started.elapsed()) {
                    Ok(round) => round,
                    Err(refusal) => return Ok(Err(refusal)),
                };
                self.apply(client, &round.updates).await?;
                let (is_changed, left) = (!round.updates.is_empty(), round.left);
                if !matches!(self.stage, Stage::Stop | Stage::Finish) && !left.is_empty() {
                    if is_changed {
                        all = service::on_networks(client, &self.leg.networks(), &nodes).await?;
                    }
                    if steer(client, &all, &nodes).await? {
                        routes.place_tasks().await?;
                    }
                }
                anyhow::Ok(Ok(left))
            };
            match round.await {
                Ok(left) => {
                    last_success = Instant::now();
                    Ok(none_left("the tasks of", &left?))
                }
                // Swarm refuses requests while it elects a leader.
                Err(error) if last_success.elapsed() < REACTION_TIMEOUT => {
                    Ok(Err(format!("Swarm: {error:#}")))
                }
                Err(error) => Err(error),
            }
        })
        .await?;
        for reason in self.skipped.values() {
            eprintln!("warning: {reason}");
        }
        Ok(())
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
                Err(error) if self.patience == Patience::SkipAny => {
                    self.skipped
                        .insert(service.name().to_owned(), format!("{error:#}"));
                }
                Err(error) => return Err(error),
            }
        }
        // Swarm still watches the last new task for a while. Traefik would send requests to the old one meanwhile.
        let is_traefiks_turn =
            !pending.is_empty() && pending.iter().all(|service| service.is_traefik());
        let mut busy = all.clone();
        busy.retain(|service| self.is_busy(service, nodes, is_traefiks_turn));
        if self.stage == Stage::Stop && !waiting.is_empty() && self.patience != Patience::SkipAny {
            // A periodic task may need the other services.
            pending.clear();
        }
        let mut hopeful = busy.clone();
        hopeful.retain(|service| !self.is_failing(service, now));
        // A failing service may be waiting for one that has yet to start.
        let awaited = if self.stage == Stage::Start {
            &hopeful
        } else {
            &busy
        };
        let batch = next_batch(self.stage, pending, awaited, nodes, now - self.last_batch);
        if !batch.is_empty() {
            self.last_batch = now;
        }
        // The update of a service with placeholders never ends.
        let is_updating = |service: &&Workload| {
            service.service.update_status.is_running()
                && !service.is_stopped()
                && !service.has_finished()
        };
        if !batch.is_empty() || all.iter().any(is_updating) {
            self.last_update = now;
        }
        if !batch.is_empty() || !hopeful.is_empty() {
            self.last_hope = now;
        }
        let is_strict = self.patience == Patience::Strict;
        let stopping = busy.iter().filter(|service| service.is_stopped());
        let grace_period = stopping.map(|service| service.grace_period()).max();
        let has_timed_out =
            now - self.last_update >= START_TIMEOUT + grace_period.unwrap_or_default();
        if !busy.iter().any(|service| is_given_up(service)) {
            self.last_replacement = now;
        }
        let timeout = if !is_strict {
            SKIP_TIMEOUT
        } else if now - self.last_replacement >= GIVEN_UP_TIMEOUT {
            GIVEN_UP_TIMEOUT
        } else {
            FAILURE_TIMEOUT
        };
        if has_timed_out || now - self.last_hope >= timeout {
            for service in &busy {
                ensure!(!is_strict, "{}", describe_failure(service));
                self.skipped
                    .insert(service.name().to_owned(), describe_failure(service));
            }
        }
        ensure!(
            waiting.is_empty() || !has_timed_out,
            "the tasks of {} have not ended, and must not be interrupted",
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
            left: Vec::from_iter(left.iter().map(|service| service.describe_wait(nodes)))
                .join(", "),
        })
    }

    fn step<'w>(&self, service: &'w Workload, nodes: &[Node]) -> Result<Step<'w>> {
        let name = service.name();
        match self.leg.step(self.stage, service, nodes)? {
            Step::Update(_) if self.attempts.get(name) >= Some(&MAX_ATTEMPTS) => Err(anyhow!(
                "the update of service '{name}' has failed or was undone {MAX_ATTEMPTS} times: see \
                 'docker service ps --no-trunc {name}'"
            )),
            step => Ok(step),
        }
    }

    /// An update that Swarm refuses doesn't keep the others from theirs.
    async fn apply(&mut self, client: &Client, updates: &[Update<'_>]) -> Result<()> {
        let mut result = Ok(());
        for update in updates {
            let name = &update.spec().name;
            match update.apply(client).await {
                Ok(false) => {}
                Ok(true) => {
                    *self.attempts.entry(name.clone()).or_default() += 1;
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
            // One that was moved or scaled up meanwhile keeps running, and may fail without the others.
            Stage::Stop => {
                service.is_stopped()
                    && service
                        .live_tasks()
                        .any(|task| !is_current(task) || task.is_stopping())
            }
            stage if !stage.replaces_tasks() || service.is_stopped() || spec.is_job() => false,
            _ if service.is_being_steered(nodes) && !service.has_finished() => true,
            _ if service.is_periodic() || service.is_held_as_finished() => {
                !service.live_tasks().all(is_current)
            }
            _ => {
                !service.is_settled(is_current)
                    || service.service.update_status.is_running() && !is_traefiks_turn
            }
        }
    }

    /// Whether waiting for a busy service is unlikely to help. Swarm's history may be too short to tell.
    fn is_failing(&mut self, service: &Workload, now: Duration) -> bool {
        let stopping = service.live_tasks().filter(|task| task.is_stopping());
        if let Some(grace_period) = stopping.map(ServiceTask::grace_period).max() {
            return now - self.last_update > grace_period;
        }
        let mut is_failing = service.current_tasks().count() < service.desired_tasks();
        for task in service.current_tasks().filter(|task| !task.is_running()) {
            // It only waits for its turn.
            if task.node_id.is_empty() && service.awaits_first_turn() {
                continue;
            }
            let node = (task.slot == 0).then(|| task.node_id.clone());
            let starts = self
                .starts
                .entry((service.name().to_owned(), task.slot, node))
                .or_default();
            starts.insert(task.id.clone());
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

/// Whether Swarm has stopped replacing a service's failed tasks.
fn is_given_up(service: &Workload) -> bool {
    service.current_tasks().count() < service.desired_tasks()
        && !service.service.update_status.is_running()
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
