//! What else happens in the swarm while a migration runs, and what must hold for that.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use overlay_lab::wait_until;

use super::command::CONTAINER;
use super::observe::{Snapshot, text};
use super::stack::{Service, Stack, Volume};
use super::swarm::Swarm;
use crate::docker::swarm::bed::{EVENTUALLY, wait_slowly};
use crate::docker::swarm::install::TIMEOUT;

/// The events during one command. They begin when it has created its first network.
#[derive(Debug)]
pub struct Disturbance {
    /// The name of a stack that is deployed and updated, and whose database crashes.
    pub other: String,
    /// The index of the round's stack whose file is deployed again.
    pub redeployed: usize,
    /// When that deployment happens.
    pub moment: Moment,
    /// Whether Swarm then loses its leader.
    pub has_election: bool,
}

/// A moment during a command.
#[derive(Debug)]
pub enum Moment {
    /// This long after the first event.
    After(Duration),
    /// When the previous networks are gone, and the first gate exists. The command is frozen meanwhile. If no gate
    /// is seen, this is the end of the migration.
    AtGate,
}

impl Moment {
    /// Waits for the moment, and runs `event` then.
    fn run(&self, swarm: &Swarm, event: impl FnOnce() -> Result<()>) -> Result<()> {
        if let Self::After(delay) = self {
            sleep(*delay);
            return event();
        }
        wait_until("a gate, or the end", TIMEOUT, || {
            has_network(swarm, "-gate") || !has_network(swarm, "-migration")
        })?;
        let request = |verb| {
            let path = format!("/containers/{CONTAINER}/{verb}");
            swarm.manager().request("POST", &path)
        };
        // The command may have ended.
        let is_frozen = request("pause")?.is_some();
        let result = event();
        if is_frozen {
            request("unpause")?;
        }
        result
    }
}

/// Whether the name of one of Swarm's networks ends with `suffix`.
fn has_network(swarm: &Swarm, suffix: &str) -> bool {
    let networks = swarm.manager().networks().unwrap_or_default();
    networks
        .iter()
        .any(|network| text(&network["Name"]).ends_with(suffix))
}

impl Disturbance {
    /// Causes the events, and checks that the other stack behaves as it would without a migration.
    pub fn cause(&self, swarm: &Swarm, stacks: &[Stack]) -> Result<()> {
        wait_until("the migration begins", EVENTUALLY, || {
            has_network(swarm, "-migration")
        })?;
        let other = [self.other_stack()];
        let [db, app] = [0, 1].map(|index| other[0].services[index].name.as_str());
        swarm.deploy(&other[0])?;
        // A pipeline tries again if a network goes away under it, or if we update a service at the same moment.
        self.moment.run(swarm, || {
            wait_slowly("the file is deployed", || {
                swarm.deploy(&stacks[self.redeployed]).map(|()| true)
            })
        })?;
        let before = swarm.settle(&other)?;
        swarm.docker(&format!("service update -d --force {app}"))?;
        let (docker, container) = swarm.first_container(&before, db)?;
        docker.docker(&format!("kill {container}"))?;
        wait_slowly("Swarm has replaced the other stack's tasks", || {
            let now = Snapshot::of_tasks(swarm.manager())?;
            Ok(now.tasks_of(db).len() >= 2 && now.tasks_of(app).len() >= 4)
        })?;
        swarm.settle(&other)?;
        if self.has_election {
            swarm.force_election()?;
        }
        Ok(())
    }

    /// Checks the other stack after the command, and removes it.
    pub fn check(&self, swarm: &Swarm) -> Result<()> {
        let other = [self.other_stack()];
        let after = swarm.settle(&other)?;
        for Service {
            name,
            replicas,
            volume,
            ..
        } in &other[0].services
        {
            let tasks = after.tasks_of(name);
            let (count, expected) = (tasks.len(), 2 * replicas.unwrap_or(0));
            ensure!(
                count == expected,
                "{name} has had {count} tasks instead of {expected}"
            );
            for task in after
                .slots(name)
                .into_values()
                .filter(|_| volume.is_persistent())
            {
                let log = text(&after.container_of(task)["Log"]);
                let has_files = tasks.iter().all(|task| log.contains(text(&task["ID"])));
                ensure!(has_files, "{name} has started without its files");
            }
        }
        wait_slowly("the other stack is gone", || {
            swarm.docker(&format!("stack rm {}", self.other))?;
            let networks = swarm.manager().networks()?;
            Ok(networks
                .iter()
                .all(|network| !text(&network["Name"]).starts_with(&self.other)))
        })
    }

    /// Its database is pinned, because Swarm's choice of a node depends on the tasks that a migration stops.
    fn other_stack(&self) -> Stack {
        let service = |key, replicas| Service {
            name: format!("{}_{key}", self.other),
            replicas: Some(replicas),
            restart_condition: "any",
            ..Service::default()
        };
        let db = Service {
            volume: Volume::Named,
            nodes: vec![2],
            ..service("db", 1)
        };
        Stack {
            name: self.other.clone(),
            services: vec![db, service("app", 2)],
            ..Stack::default()
        }
    }
}
