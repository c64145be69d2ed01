//! What else happens in the swarm while a migration runs, and what must hold for that.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_lab::wait_until;

use super::command::{CONTAINER, GATE_SUFFIX};
use super::observe::{Snapshot, text};
use super::stack::{Service, Stack, Volume};
use super::swarm::Swarm;
use crate::docker::swarm::bed::{EVENTUALLY, wait_slowly};
use crate::docker::swarm::install::TIMEOUT;

/// The end of the name of a migration's temporary network.
const TEMPORARY_SUFFIX: &str = "-migration";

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
    /// When the previous networks are gone, and the first gate exists. The command is frozen meanwhile.
    AtGate,
}

impl Moment {
    /// Waits for the moment, and runs `event` then.
    fn run(&self, swarm: &Swarm, event: impl FnOnce() -> Result<()>) -> Result<()> {
        if let Self::After(delay) = self {
            sleep(*delay);
            return event();
        }
        let manager = swarm.manager();
        let has_gate = || manager.network_ids(GATE_SUFFIX).map(|ids| !ids.is_empty());
        wait_until("a gate, or the end", TIMEOUT, || {
            let temporaries = manager.network_ids(TEMPORARY_SUFFIX);
            has_gate().unwrap_or(false) || temporaries.is_ok_and(|ids| ids.is_empty())
        })?;
        let request = |verb| manager.request("POST", &format!("/containers/{CONTAINER}/{verb}"));
        request("pause")?.context("the command has ended without a gate")?;
        let result = has_gate().and_then(|has_gate| {
            ensure!(has_gate, "the command was not frozen at a gate");
            event()
        });
        request("unpause")?;
        result
    }
}

impl Disturbance {
    /// Causes the events, and checks that the other stack behaves as it would without a migration.
    pub fn cause(&self, swarm: &Swarm, stacks: &[Stack]) -> Result<()> {
        wait_until("the migration begins", EVENTUALLY, || {
            let temporaries = swarm.manager().network_ids(TEMPORARY_SUFFIX);
            temporaries.is_ok_and(|ids| !ids.is_empty())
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
