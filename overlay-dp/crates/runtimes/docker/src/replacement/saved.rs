//! The service label that records a replacement, and the settings that we override meanwhile.

use anyhow::Result;
use overlay_docker_api::{Platform, ServiceSpec, ServiceTask, TaskSpec, UpdateConfig};
use serde::{Deserialize, Serialize};

use super::{Update, Workload};

/// The service label that holds [`Saved`]. With a dot, agents would report it as a misspelled policy.
pub const SAVED_LABEL: &str = "overlay-dp-migration";
/// A constraint that no node meets.
pub(super) const NO_NODE: &str = "node.id==stopped-for-migration";
/// The operating system with which release 0.8.0 keeps new tasks from all nodes.
const NO_PLATFORM: &str = "held-by-overlay-dp";
/// A constraint that release 0.7.0 adds without recording it.
const ANY_NODE: &str = "node.id!=overlay-dp-placeholder";

/// What it takes to continue a replacement, and to restore the service. It is written in the same update as the
/// change that it undoes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Saved {
    /// The name of a network whose migration replaces the tasks, unless this [is a restart](Saved::is_restart).
    pub network: String,
    /// Traefik's label, if it is changed, and its value if there was one.
    pub traefik: Option<(String, Option<String>)>,
    /// While the service is stopped: its replicas, or 0 if it is global.
    pub stopped: Option<usize>,
    /// The constraints with which releases up to 0.8.0 tie tasks to their data.
    #[serde(skip_serializing)]
    constraints: Vec<String>,
    /// The service's own platforms, while release 0.8.0 has replaced them with [`NO_PLATFORM`].
    #[serde(skip_serializing)]
    platforms: Vec<Platform>,
    /// The service's own update settings, while they are overridden.
    update_config: Option<UpdateConfig>,
    /// What has replaced them. A setting that differs from this was changed by the user since.
    overridden: Option<UpdateConfig>,
    /// Whether the service's own spec has no placement at all.
    lacks_placement: bool,
    /// Where tasks may start.
    pub(super) hold: Hold,
    /// How Swarm replaces outdated tasks.
    pub(super) pace: Pace,
    /// Set if the tasks have finished: the update counter and the replicas at that time. A scheduler changes one of
    /// these to run the service again.
    pub(super) finished: Option<(u64, Option<usize>)>,
}

/// Where a service's tasks may start.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Hold {
    /// Additional constraints. Swarm stops the tasks on nodes that don't meet them.
    constraints: Vec<String>,
}

/// How Swarm replaces outdated tasks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) enum Pace {
    /// As the user has specified.
    #[default]
    Own,
    /// The same, but one at a time, and each stops before its successor starts.
    StopFirst,
    /// Like [`Pace::StopFirst`], and a failure doesn't end the update.
    #[serde(rename = "One")]
    Persistent,
    /// All at once. This is only for tasks that stop, or that have been stopped.
    All,
}

/// A service's next spec, with our overrides kept apart.
#[derive(Clone, PartialEq)]
pub(super) struct Draft {
    /// The spec without the overrides.
    pub spec: ServiceSpec,
    /// The overrides.
    pub saved: Saved,
}

impl Saved {
    /// Returns `None` unless the service's tasks are being replaced.
    pub fn of(spec: &ServiceSpec) -> Option<Self> {
        serde_json::from_str(spec.labels.get(SAVED_LABEL)?).ok()
    }

    /// Whether a release up to 0.8.0 has written the label in a restart.
    pub fn is_restart(&self) -> bool {
        ["", "(restart)"].contains(&&*self.network)
    }

    /// The service's own update settings, with what the user has changed in the `present` ones.
    fn take_update_config(&mut self, present: Option<UpdateConfig>) -> Option<UpdateConfig> {
        let (own, ours) = (self.update_config.take(), self.overridden.take());
        let Some((ours, mut config)) = ours.zip(present).filter(|(ours, now)| ours != now) else {
            return own;
        };
        let own = own.unwrap_or_else(UpdateConfig::implied);
        restore(&mut config.parallelism, ours.parallelism, own.parallelism);
        restore(&mut config.delay, ours.delay, own.delay);
        restore(&mut config.order, ours.order, own.order);
        restore(
            &mut config.failure_action,
            ours.failure_action,
            own.failure_action,
        );
        Some(config)
    }
}

fn restore<T: PartialEq>(setting: &mut T, ours: T, own: T) {
    if *setting == ours {
        *setting = own;
    }
}

impl Hold {
    pub fn by_constraint(constraint: &str) -> Self {
        Self {
            constraints: vec![constraint.to_owned()],
        }
    }
}

impl Draft {
    /// Begins a replacement.
    pub fn new(spec: &ServiceSpec, network: &str) -> Self {
        let saved = Saved {
            network: network.to_owned(),
            lacks_placement: spec.task_template.placement.is_none(),
            ..Saved::default()
        };
        let spec = spec.clone();
        Self { spec, saved }
    }

    /// Takes the overrides out of a spec. Returns `None` if it has no label.
    pub fn of(spec: &ServiceSpec) -> Option<Self> {
        let (mut saved, mut spec) = (Saved::of(spec)?, spec.clone());
        spec.labels.remove(SAVED_LABEL);
        // Releases up to 0.7.0 record neither the pace nor the hold, and scale a stopped service to 0.
        if saved.pace == Pace::Own && saved.update_config.is_some() {
            saved.pace = Pace::StopFirst;
        }
        if let Some(replicas) = saved.stopped.filter(|_| saved.hold == Hold::default()) {
            if spec.replicas() == Some(0) {
                spec.set_replicas(replicas);
            }
            if spec.replicas() != Some(0) && saved.pace != Pace::All {
                saved.hold = Hold::by_constraint(NO_NODE);
            }
        }
        if saved.pace != Pace::Own {
            spec.update_config = saved.take_update_config(spec.update_config.take());
        }
        let is_parked = is_parked(&spec.task_template);
        if let Some(placement) = &mut spec.task_template.placement {
            // The user may have the same constraint, so only the last copy is ours.
            let ours = saved.constraints.iter().chain(&saved.hold.constraints);
            for added in ours.map(String::as_str).chain([ANY_NODE]) {
                if let Some(index) = placement.constraints.iter().rposition(|text| text == added) {
                    placement.constraints.remove(index);
                }
            }
            if is_parked {
                placement.platforms = std::mem::take(&mut saved.platforms);
            }
        }
        if is_parked && saved.finished.is_some() {
            saved.hold = Hold::by_constraint(NO_NODE);
        }
        Some(Self { spec, saved })
    }

    /// The update that stores this draft with its overrides.
    pub fn into_update(mut self, workload: &Workload) -> Result<Update<'_>> {
        let Self { spec, saved } = &mut self;
        for constraint in &saved.hold.constraints {
            add_constraint(spec, constraint);
        }
        // Swarm refuses update settings for a job.
        if saved.pace != Pace::Own && !spec.is_job() {
            // Swarm waits a minute for the end of a placeholder that a short history has already dropped. Starting
            // first avoids that, but Swarm then runs a task again that ends before the placeholder does.
            let is_only_task =
                |slot: Vec<&ServiceTask>| slot.len() == 1 && is_placeholder(&slot[0].spec);
            let starts = saved.pace == Pace::All
                && workload.slots().all(is_only_task)
                && !is_placeholder(&spec.task_template)
                && saved.finished.is_none()
                && !workload.has_long_delay();
            saved.update_config = spec.update_config.clone();
            saved
                .pace
                .apply(spec.update_config.get_or_insert_default(), starts);
            saved.overridden = spec.update_config.clone();
        }
        let label = serde_json::to_string(saved)?;
        spec.labels.insert(SAVED_LABEL.to_owned(), label);
        Ok(self.update(workload))
    }

    /// The update that ends the replacement.
    pub fn into_last_update(mut self, workload: &Workload) -> Update<'_> {
        if let Some((key, value)) = self.saved.traefik.take() {
            self.spec.labels.remove(&key);
            self.spec.labels.extend(value.map(|value| (key, value)));
        }
        self.update(workload)
    }

    /// Swarm tells an empty placement from none, so this restores the latter. But an older leader crashes if a service
    /// has none while its task on a node has one.
    fn update(mut self, workload: &Workload) -> Update<'_> {
        let mut latest = workload
            .slots()
            .map(|slot| slot[0])
            .chain(workload.current_tasks());
        if self.saved.lacks_placement
            && latest.all(|task| task.node_id.is_empty() || task.spec.placement.is_none())
        {
            let placement = &mut self.spec.task_template.placement;
            placement.take_if(|placement| *placement == Default::default());
        }
        Update::new(workload, self.spec)
    }
}

impl Pace {
    fn apply(self, config: &mut UpdateConfig, starts_first: bool) {
        config.order = if starts_first {
            "start-first"
        } else {
            "stop-first"
        }
        .to_owned();
        config.parallelism = usize::from(self != Self::All);
        if self != Self::StopFirst {
            config.delay = 0;
            // A rollback would return to the previous network.
            config.failure_action = "continue".to_owned();
        }
    }
}

/// Whether a task only keeps its slot, because a hold denies it every node.
pub(super) fn is_placeholder(spec: &TaskSpec) -> bool {
    is_parked(spec) || spec.constraints().iter().any(|text| text == NO_NODE)
}

fn is_parked(spec: &TaskSpec) -> bool {
    let mut platforms = spec
        .placement
        .iter()
        .flat_map(|placement| &placement.platforms);
    platforms.any(|platform| platform.os == NO_PLATFORM)
}

pub(super) fn add_constraint(spec: &mut ServiceSpec, constraint: &str) {
    let placement = spec.task_template.placement.get_or_insert_default();
    placement.constraints.push(constraint.to_owned());
}
