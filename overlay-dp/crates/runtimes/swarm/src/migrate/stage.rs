//! What each stage of a migration does to a service's spec.
//!
//! A stage changes nothing once it is done, so a resumed migration repeats them all.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use overlay_docker::replacement::{self, Homes, Replacement, Saved, Step, Workload};
use overlay_docker_api::{Attachment, Network, Node, ServiceSpec};

use super::service::Role as _;

/// The labels that tell Traefik which network to use. All its versions know the first. It refuses a mix.
const TRAEFIK_LABELS: [&str; 2] = ["traefik.docker.network", "traefik.swarm.network"];

/// One round of updates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Labels the services.
    Prepare,
    /// Adds the next network.
    Connect,
    /// Points Traefik to it.
    Redirect,
    /// Removes the previous network.
    Disconnect,
    /// Swaps the networks, and stops all tasks. A service that would lose its nodes that way is updated instead.
    Stop,
    /// Swaps the networks, and starts the tasks again.
    Start,
    /// Restores the saved settings.
    Finish,
}

/// The way of one network's users: to its temporary network, or from it.
#[derive(Clone)]
pub struct Hop {
    /// The name of the network that is being migrated.
    pub name: String,
    /// The previous network.
    pub from: Network,
    /// The next network.
    pub to: Network,
}

/// One half of a migration.
#[derive(Clone, Copy)]
pub struct Leg<'a> {
    /// The ways of all networks.
    pub hops: &'a [Hop],
    /// Whether Traefik is on one of them.
    pub has_traefik: bool,
    /// Whether the operator accepts that tasks run again which should run only once.
    pub may_repeat: bool,
    /// Whether the services are stopped meanwhile.
    pub pauses: bool,
    /// The services that must stay pinned to their nodes, by name.
    pub homes: &'a BTreeMap<String, Homes>,
    /// The services as they were when the command began, sorted by name.
    pub initial: &'a [Workload],
}

impl Stage {
    /// The stages of the way to the temporary network, and those of the way from it.
    pub const fn all(pauses: bool) -> [&'static [Self]; 2] {
        use Stage::{Connect, Disconnect, Finish, Prepare, Redirect, Start, Stop};
        if pauses {
            [&[Prepare, Stop], &[Prepare, Start, Finish]]
        } else {
            [
                &[Prepare, Connect, Redirect, Disconnect],
                &[Prepare, Connect, Redirect, Disconnect, Finish],
            ]
        }
    }

    /// Whether its updates make Swarm start or stop tasks.
    pub const fn replaces_tasks(self) -> bool {
        !matches!(self, Self::Prepare | Self::Redirect | Self::Finish)
    }
}

impl Hop {
    /// The way of the users of the migrated network with this name.
    pub fn new(name: &str, from: Network, to: Network) -> Self {
        let name = name.to_owned();
        Self { name, from, to }
    }
}

impl Leg<'_> {
    /// The previous and the next networks.
    pub fn networks(&self) -> Vec<&Network> {
        self.hops
            .iter()
            .flat_map(|hop| [&hop.from, &hop.to])
            .collect()
    }

    /// What a service still needs in this stage. Fails if its tasks can't be replaced safely.
    pub fn step<'w>(
        &self,
        stage: Stage,
        service: &'w Workload,
        nodes: &[Node],
    ) -> Result<Step<'w>> {
        let name = service.name();
        let step = self.next_step(stage, service, nodes)?;
        if !matches!(step, Step::Update(_)) || service.has_finished() {
            return Ok(step);
        }
        // In a pause, the other services must not wait for somebody's release.
        if (!self.pauses || stage == Stage::Finish) && service.is_being_released() {
            return Ok(Step::Wait);
        }
        if stage.replaces_tasks() {
            ensure!(
                !self.homes.contains_key(name) || service.is_pinned(nodes),
                "service '{name}' is no longer pinned to its nodes, because it was changed, or a node was: pin it again"
            );
            ensure!(
                self.pauses || !service.has_failed_release(),
                "the last update of service '{name}' has failed: roll it back or repair it"
            );
        }
        Ok(step)
    }

    /// Whether a service or one of its tasks is on a previous network.
    pub fn is_behind(&self, service: &Workload) -> bool {
        let is_on =
            |id| service.spec().is_on(id) || service.live_tasks().any(|task| task.is_on(id));
        self.hops.iter().any(|hop| is_on(&hop.from.id))
    }

    /// Whether a service had finished when the command began.
    pub fn had_finished(&self, service: &Workload) -> bool {
        let found = self
            .initial
            .binary_search_by_key(&service.name(), Workload::name);
        found.is_ok_and(|index| self.initial[index].has_finished())
    }

    fn next_step<'w>(
        &self,
        stage: Stage,
        service: &'w Workload,
        nodes: &[Node],
    ) -> Result<Step<'w>> {
        if stage == Stage::Finish {
            // The label lets a later command go on with a service that has failed.
            let is_done =
                !self.is_behind(service) && (!service.is_stopped() || service.has_finished());
            return Ok(if is_done {
                replacement::finish(service)
            } else {
                Step::Done
            });
        }
        let keeps_running = service.must_move_one_by_one(nodes) && !service.is_stopped();
        let is_due = |hop: &&Hop| {
            service.spec().is_on(&hop.from.id) || stage == Stage::Start && service.is_stopped()
        };
        // A finished service has no connections to keep, so it needs only one update.
        let stage = match stage {
            Stage::Connect if service.has_finished() => Stage::Disconnect,
            stage => stage,
        };
        let hop = self.hops.iter().find(is_due);
        let replacement = Replacement {
            network: hop.map_or("", |hop| &hop.name),
            may_repeat: self.may_repeat,
            insists: self.pauses && keeps_running,
            had_finished: self.had_finished(service),
        };
        let mut step = Step::Done;
        if let Some(hop) = hop {
            step = replacement.replace_tasks(service, |spec, saved| {
                // This takes over from a restart of an earlier release.
                if saved.is_restart() && stage.replaces_tasks() {
                    saved.network.clone_from(&hop.name);
                }
                self.direct_traefik(stage, service, spec, saved);
                self.change_networks(stage, spec);
                match stage {
                    Stage::Stop if !keeps_running => {
                        saved.stopped = Some(spec.replicas().unwrap_or(0))
                    }
                    Stage::Start => saved.stopped = None,
                    _ => {}
                }
            })?;
        }
        Ok(match step {
            Step::Done if stage.replaces_tasks() && (stage != Stage::Stop || keeps_running) => {
                replacement.follow_up(service)?
            }
            step => step,
        })
    }

    /// Keeps the order of the networks, or the next deployment would replace the tasks.
    pub fn change_networks(&self, stage: Stage, spec: &mut ServiceSpec) {
        let mut networks = Vec::new();
        for own in spec.attachments() {
            let hop = self
                .hops
                .iter()
                .find(|hop| hop.from.id == own.target && stage.replaces_tasks());
            if hop.is_none() || stage == Stage::Connect {
                networks.push(own.clone());
            }
            networks.extend(
                hop.filter(|hop| !spec.is_on(&hop.to.id))
                    .map(|hop| Attachment {
                        target: hop.to.id.clone(),
                        ..own.clone()
                    }),
            );
        }
        if !networks.iter().eq(spec.attachments()) {
            spec.task_template.networks = networks;
            spec.networks.clear();
        }
    }

    /// Names the network that old and new tasks share, if Traefik may reach the service through a moving one.
    fn direct_traefik(
        &self,
        stage: Stage,
        service: &Workload,
        spec: &mut ServiceSpec,
        saved: &mut Saved,
    ) {
        let (key, given) = saved.traefik.clone().unwrap_or_else(|| {
            let key = TRAEFIK_LABELS[usize::from(service.has_label("traefik.swarm."))];
            (key.to_owned(), spec.labels.get(key).cloned())
        });
        let own = Vec::from_iter(self.hops.iter().filter(|hop| spec.is_on(&hop.from.id)));
        let hop = match (spec.labels.get(&key), &own[..]) {
            (Some(name), _) => own.iter().find(|hop| hop.from.name == *name),
            (None, [only]) if self.has_traefik && service.has_label("traefik.") => Some(only),
            (None, _) => None,
        };
        if let Some(hop) = hop {
            let shared = match stage {
                Stage::Prepare | Stage::Connect => &hop.from,
                _ => &hop.to,
            };
            spec.labels.insert(key.clone(), shared.name.clone());
            saved.traefik = Some((key, given));
        }
    }
}
