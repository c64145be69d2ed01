//! The service label that records a replacement, and the settings that we override meanwhile.

use std::collections::BTreeMap;

use anyhow::Result;
use overlay_docker_api::{Attachment, Platform, ServiceSpec, TaskSpec, UpdateConfig};
use serde::{Deserialize, Serialize};

use super::{Update, Workload};

/// The service label that holds [`Saved`]. With a dot, agents would report it as a misspelled policy.
pub const SAVED_LABEL: &str = "overlay-dp-migration";
/// A constraint that no node meets.
pub(super) const NO_NODE: &str = "node.id==stopped-for-migration";
/// An operating system that no node has.
const NO_PLATFORM: &str = "held-by-overlay-dp";
/// A constraint that release 0.7.0 adds without recording it.
const ANY_NODE: &str = "node.id!=overlay-dp-placeholder";
/// [`Saved::network`] in a restart. Release 0.7.0 has stored an empty name instead.
pub(super) const RESTART: &str = "(restart)";
/// An update delay of one year, in nanoseconds.
const ENDLESS_DELAY: i64 = 365 * 24 * 3600 * 1_000_000_000;

/// The id of the node to which each slot's task must return.
pub type Homes = BTreeMap<u64, String>;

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
    /// The constraints that tie the tasks to their data, if they could not be steered there.
    pub(super) constraints: Vec<String>,
    /// The service's own update settings, while they are overridden.
    pub(super) update_config: Option<UpdateConfig>,
    /// The service's own platforms, while it is parked.
    pub(super) platforms: Vec<Platform>,
    /// Whether the service's own spec has no placement at all.
    pub(super) lacks_placement: bool,
    /// Whether a restart has told Swarm to replace the tasks.
    pub(super) is_restarted: bool,
    /// Empty if Swarm may choose the nodes.
    pub(super) homes: Homes,
    /// What keeps tasks from starting.
    pub(super) hold: Hold,
    /// How Swarm replaces outdated tasks.
    pub(super) pace: Pace,
    /// The revision that the service gets with its next turn.
    pub(super) next: Option<Revision>,
    /// The number of slots that still wait once Swarm has acted on the last turn.
    pub(super) remaining: Option<usize>,
    /// The ids of the tasks that had no node at the last turn. Swarm no longer schedules them.
    pub(super) stranded: Vec<String>,
    /// How often tasks of this revision had to be placed again.
    pub(super) retries: u32,
    /// Whether tasks of this revision were replaced because they had started under [`Saved::constraints`].
    pub(super) was_untied: bool,
    /// Set if the tasks have finished: the update counter and the replicas at that time. A scheduler changes one of
    /// these to run the service again.
    pub(super) finished: Option<(u64, Option<usize>)>,
}

/// What keeps a service's tasks from starting.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Hold {
    /// Additional constraints. Swarm stops the tasks on nodes that don't meet them.
    pub constraints: Vec<String>,
    /// Whether the service asks for a platform that no node has. That stops no task, but no new one gets a node.
    pub is_parked: bool,
}

/// How Swarm replaces outdated tasks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) enum Pace {
    /// As the user has specified.
    #[default]
    Own,
    /// The same, but one at a time, and each stops before its successor starts.
    StopFirst,
    /// Each update of the service replaces one task, which Swarm chooses.
    One,
    /// All at once.
    All,
}

/// The parts of a task's spec that a replacement changes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Revision {
    networks: Vec<Attachment>,
    force_update: u64,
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

    /// Whether the tasks are replaced outside of a migration.
    pub fn is_restart(&self) -> bool {
        ["", RESTART].contains(&&*self.network)
    }
}

impl Hold {
    pub const PARKED: Self = Self {
        constraints: Vec::new(),
        is_parked: true,
    };

    pub fn by_constraint(constraint: &str) -> Self {
        Self {
            constraints: vec![constraint.to_owned()],
            is_parked: false,
        }
    }
}

impl Revision {
    pub fn of(template: &TaskSpec) -> Self {
        Self {
            networks: template.networks.clone(),
            force_update: template.force_update,
        }
    }

    fn apply(self, spec: &mut ServiceSpec) {
        if spec.task_template.networks != self.networks {
            spec.networks.clear();
        }
        spec.task_template.networks = self.networks;
        spec.task_template.force_update = self.force_update;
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

    /// Takes the overrides out of a spec, and applies its next revision. Returns `None` if it has no label.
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
            spec.update_config = saved.update_config.take();
        }
        let (is_parked, platforms) = (
            is_parked(&spec.task_template),
            std::mem::take(&mut saved.platforms),
        );
        if let Some(placement) = &mut spec.task_template.placement {
            // The user may have the same constraint, so only the last copy is ours.
            let ours = saved.constraints.iter().chain(&saved.hold.constraints);
            for added in ours.map(String::as_str).chain([ANY_NODE]) {
                if let Some(index) = placement.constraints.iter().rposition(|text| text == added) {
                    placement.constraints.remove(index);
                }
            }
            if is_parked {
                placement.platforms = platforms;
            }
        }
        if let Some(next) = saved.next.clone() {
            next.apply(&mut spec);
        }
        Some(Self { spec, saved })
    }

    /// The update that stores this draft with its overrides.
    pub fn into_update(self, workload: &Workload) -> Result<Update<'_>> {
        let Self {
            mut spec,
            mut saved,
        } = self;
        if saved.next.is_some() {
            Revision::of(&workload.spec().task_template).apply(&mut spec);
            spec.networks.clone_from(&workload.spec().networks);
        }
        add_constraints(&mut spec, &saved.constraints);
        add_constraints(&mut spec, &saved.hold.constraints);
        if saved.hold.is_parked {
            let none = Platform {
                os: NO_PLATFORM.to_owned(),
                ..Platform::default()
            };
            let placement = spec.task_template.placement.get_or_insert_default();
            saved.platforms = std::mem::replace(&mut placement.platforms, vec![none]);
        }
        // Swarm refuses update settings for a job.
        if saved.pace != Pace::Own && !spec.is_job() {
            saved.update_config = spec.update_config.clone();
            let is_held = saved.hold != Hold::default();
            let stops_first = is_held || workload.must_stop_first(!saved.homes.is_empty());
            saved
                .pace
                .apply(spec.update_config.get_or_insert_default(), stops_first);
        }
        let label = serde_json::to_string(&saved)?;
        spec.labels.insert(SAVED_LABEL.to_owned(), label);
        Ok(update(workload, spec, &saved))
    }

    /// The update that ends the replacement. Only `constraints` stay.
    pub fn into_last_update<'w>(
        self,
        workload: &'w Workload,
        constraints: &[String],
    ) -> Update<'w> {
        let Self {
            mut spec,
            mut saved,
        } = self;
        add_constraints(&mut spec, constraints);
        if let Some((key, value)) = saved.traefik.take() {
            spec.labels.remove(&key);
            spec.labels.extend(value.map(|value| (key, value)));
        }
        update(workload, spec, &saved)
    }
}

impl Pace {
    fn apply(self, config: &mut UpdateConfig, stops_first: bool) {
        if stops_first || self == Self::StopFirst {
            config.order = "stop-first".to_owned();
        }
        config.parallelism = usize::from(self != Self::All);
        if self != Self::StopFirst {
            config.delay = if self == Self::One { ENDLESS_DELAY } else { 0 };
            // A rollback would replace tasks behind our back.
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

fn add_constraints(spec: &mut ServiceSpec, added: &[String]) {
    if !added.is_empty() {
        let placement = spec.task_template.placement.get_or_insert_default();
        placement.constraints.extend_from_slice(added);
    }
}

/// Swarm tells an empty placement from none, so this restores the latter. But an older leader crashes if a service
/// has none while its task on a node has one.
fn update<'w>(workload: &'w Workload, mut spec: ServiceSpec, saved: &Saved) -> Update<'w> {
    let mut latest = workload
        .slots()
        .map(|slot| slot[0])
        .chain(workload.current_tasks());
    if saved.lacks_placement
        && latest.all(|task| task.node_id.is_empty() || task.spec.placement.is_none())
    {
        let placement = &mut spec.task_template.placement;
        placement.take_if(|placement| *placement == Default::default());
    }
    Update::new(workload, spec)
}
