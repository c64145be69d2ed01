//! What each stage of a migration does to a service's spec.
//!
//! A stage changes nothing once it is done, so a resumed migration repeats them all. Swarm replaces no task
//! for a label, for update settings, or for constraints that the task's node meets.

use overlay_docker::client::{Node, items, text};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::service::{Service, attachments};

/// The service label that holds [`Saved`]. With a dot, agents would report it as a misspelled policy.
const SAVED_LABEL: &str = "overlay-dp-migration";
/// Stops a global service, because no node meets it.
const NO_NODE: &str = "node.id==stopped-for-migration";
/// The labels that tell Traefik which network to use. All its versions know the first. It refuses a mix.
const TRAEFIK_LABELS: [&str; 2] = ["traefik.docker.network", "traefik.swarm.network"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Saves the settings that later stages change, and ties tasks to their data.
    Prepare,
    /// Adds the next network.
    Connect,
    /// Points Traefik to it.
    Redirect,
    /// Removes the previous network.
    Disconnect,
    /// Swaps the networks, and stops all tasks.
    Stop,
    /// Swaps the networks, and starts the tasks again.
    Start,
    /// Restores the saved settings.
    Finish,
}

/// What it takes to restore a service. It is written in the same update as the change that it undoes.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Saved {
    /// The name of the network that is being migrated.
    pub network: String,
    /// The constraints that were added.
    constraints: Vec<String>,
    /// The update settings, if they were changed.
    update_config: Option<Value>,
    /// Traefik's label, if it is changed, and its value if there was one.
    traefik: Option<(String, Option<String>)>,
    /// While the service is stopped: its replicas, or 0 if it is global.
    stopped: Option<u64>,
}

/// One half of a migration: to the temporary network, or from it.
#[derive(Clone, Copy)]
pub struct Leg<'a> {
    /// The name of the network that is being migrated.
    pub name: &'a str,
    pub from: &'a Value,
    pub to: &'a Value,
}

impl Saved {
    pub fn of(spec: &Value) -> Option<Self> {
        serde_json::from_str(text(&spec["Labels"][SAVED_LABEL])).ok()
    }

    pub fn is_stopped(service: &Service) -> bool {
        Self::of(service.spec()).is_some_and(|saved| saved.stopped.is_some())
    }

    fn restore(self, spec: &mut Value) {
        change_constraints(spec, &[], &self.constraints);
        if let Some(config) = self.update_config {
            spec["UpdateConfig"] = config;
        }
        if let Some(labels) = spec["Labels"].as_object_mut() {
            labels.remove(SAVED_LABEL);
            if let Some((key, value)) = self.traefik {
                labels.remove(&key);
                labels.extend(value.map(|value| (key, value.into())));
            }
        }
    }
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

    pub const fn replaces_tasks(self) -> bool {
        !matches!(self, Self::Prepare | Self::Redirect | Self::Finish)
    }
}

impl Leg<'_> {
    /// The update that a service still needs in this stage. `all` are the services of both networks.
    pub fn update(
        &self,
        stage: Stage,
        service: &Service,
        all: &[Service],
        nodes: &[Node],
    ) -> Option<Value> {
        let (mut spec, saved) = (service.spec().clone(), Saved::of(service.spec()));
        if stage == Stage::Finish {
            // An update without a change replaces the spec that 'docker service rollback' returns to.
            let previous = &service.object["PreviousSpec"];
            let is_due = saved.is_some()
                || Saved::of(previous).is_some()
                || attachments(previous).any(|own| own["Target"] == self.from["Id"]);
            saved.unwrap_or_default().restore(&mut spec);
            return is_due.then_some(spec);
        }
        if service.is_on(self.from) {
            let mut saved = saved.unwrap_or_else(|| self.prepare(&mut spec, service, all, nodes));
            self.change_networks(stage, &mut spec, service.is_on(self.to));
            let route = match stage {
                Stage::Prepare | Stage::Connect if service.is_on(self.to) => None,
                Stage::Prepare | Stage::Connect => Some(self.from),
                _ => Some(self.to),
            };
            if let (Some((key, _)), Some(network)) = (&saved.traefik, route) {
                spec["Labels"][key] = network["Name"].clone();
            }
            if stage == Stage::Stop && saved.stopped.is_none() {
                saved.stopped = Some(service.replicas().unwrap_or(0));
                match service.replicas() {
                    Some(_) => spec["Mode"]["Replicated"]["Replicas"] = json!(0),
                    None => change_constraints(&mut spec, &[NO_NODE.to_owned()], &[]),
                }
            } else if let Some(replicas) = saved.stopped.take_if(|_| stage == Stage::Start) {
                match service.replicas() {
                    Some(_) => spec["Mode"]["Replicated"]["Replicas"] = json!(replicas),
                    None => change_constraints(&mut spec, &[], &[NO_NODE.to_owned()]),
                }
            }
            spec["Labels"][SAVED_LABEL] = json!(saved).to_string().into();
        }
        // The same spec resumes a paused update.
        (spec != *service.spec() || stage.replaces_tasks() && service.is_paused()).then_some(spec)
    }

    /// Keeps the order of the networks, or the next deployment would replace the tasks.
    fn change_networks(&self, stage: Stage, spec: &mut Value, has_next: bool) {
        let mut networks = Vec::new();
        for own in attachments(spec) {
            let is_previous = own["Target"] == self.from["Id"] && stage.replaces_tasks();
            if !is_previous || stage == Stage::Connect {
                networks.push(own.clone());
            }
            if is_previous && !has_next {
                let mut next = own.clone();
                next["Target"] = self.to["Id"].clone();
                networks.push(next);
            }
        }
        if !networks.iter().eq(attachments(spec)) {
            spec["TaskTemplate"]["Networks"] = networks.into();
            spec.as_object_mut()
                .and_then(|spec| spec.remove("Networks"));
        }
    }

    fn prepare(
        &self,
        spec: &mut Value,
        service: &Service,
        all: &[Service],
        nodes: &[Node],
    ) -> Saved {
        let mut saved = Saved {
            network: self.name.to_owned(),
            traefik: self.traefik_label(service, all),
            ..Saved::default()
        };
        let stops_first =
            service.needs_its_place() || service.needs_pinning() && service.nodes().len() > 1;
        if let Some(config) = spec
            .get_mut("UpdateConfig")
            .filter(|config| stops_first && config.is_object())
        {
            saved.update_config = Some(config.clone());
            (config["Order"], config["Parallelism"]) = (json!("stop-first"), json!(1));
        }
        if !service.needs_pinning() {
            return saved;
        }
        let own = Vec::from_iter(service.nodes());
        if let [only] = own[..] {
            saved.constraints.push(format!("node.id=={only}"));
        } else {
            // Constraints have no "or". Among the nodes that are left, Swarm takes the one whose task has just stopped.
            saved.constraints.extend(
                nodes
                    .iter()
                    .filter(|node| !own.contains(&&*node.id))
                    .map(|node| format!("node.id!={}", node.id)),
            );
        }
        saved.constraints.retain(|new| {
            !items(&spec["TaskTemplate"]["Placement"]["Constraints"]).any(|old| old == new)
        });
        change_constraints(spec, &saved.constraints, &[]);
        saved
    }

    /// The label to change, with its value, if Traefik may reach the service through this network.
    fn traefik_label(
        &self,
        service: &Service,
        all: &[Service],
    ) -> Option<(String, Option<String>)> {
        let key = TRAEFIK_LABELS[usize::from(
            service
                .labels()
                .any(|key| key.starts_with("traefik.swarm.")),
        )];
        let value = service.spec()["Labels"][key].as_str();
        let applies = value.map_or_else(
            || service.has_traefiks_labels() && all.iter().any(Service::is_traefik),
            |network| network == self.name,
        );
        applies.then(|| (key.to_owned(), value.map(str::to_owned)))
    }
}

/// Leaves an empty placement rather than none, which Swarm doesn't expect once a task has had one.
fn change_constraints(spec: &mut Value, added: &[String], removed: &[String]) {
    if !(added.is_empty() && removed.is_empty()) {
        let list = &mut spec["TaskTemplate"]["Placement"]["Constraints"];
        let kept = items(list)
            .map(text)
            .filter(|old| !removed.iter().any(|own| own == old));
        *list = kept.chain(added.iter().map(String::as_str)).collect();
    }
}
