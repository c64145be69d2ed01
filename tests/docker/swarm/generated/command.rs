//! The commands under test: their arguments, the consent that they need, and their interruption.

use std::collections::BTreeSet;
use std::fmt;
use std::time::{Duration, Instant};

use anyhow::Result;
use overlay_lab::{Background, check_signals};

use super::busy::Disturbance;
use super::observe::{Api, text};
use super::stack::{Service, Stack};
use crate::docker::swarm::install::TIMEOUT;

/// The name of the container in which a command runs.
pub const CONTAINER: &str = "command";
/// The end of the name of a network that holds up the new tasks of finished services.
pub const GATE_SUFFIX: &str = "-gate";

/// One step of a round.
pub struct Command {
    pub action: Action,
    /// When its first run is killed.
    pub kill: Option<KillPoint>,
    /// What else happens during that run.
    pub disturbance: Option<Disturbance>,
}

/// What a command does.
pub enum Action {
    /// Moves all stacks of the round.
    Migrate { driver: &'static str, pauses: bool },
    /// Restarts the service with this name.
    Restart(String),
}

/// The event after which a command is killed.
#[derive(Clone, Copy, Debug)]
pub enum KillPoint {
    /// The network exists that holds up the new tasks of finished services.
    Gate,
    /// The stacks' services are updated for the nth time.
    ServiceUpdate(usize),
    /// The first network is gone.
    NetworkRemoval,
    /// The command has run for this long.
    Time(Duration),
}

impl Action {
    /// The arguments after `overlay-dp swarm`, without consent.
    pub fn arguments(&self, stacks: &[Stack]) -> String {
        match self {
            Self::Migrate { driver, pauses } => {
                let networks: Vec<_> = stacks.iter().flat_map(Stack::moving_networks).collect();
                let method = if *pauses { " --pause" } else { "" };
                format!("migrate --to {driver}{method} {}", networks.join(" "))
            }
            Self::Restart(service) => format!("restart {service}"),
        }
    }

    /// Whether all services stop at once.
    pub fn pauses(&self) -> bool {
        matches!(self, Self::Migrate { pauses: true, .. })
    }

    /// Whether a service of the round gets new running tasks.
    pub fn replaces(&self, service: &Service) -> bool {
        match self {
            Self::Migrate { .. } => !service.is_one_shot,
            Self::Restart(name) => *name == service.name,
        }
    }

    /// The number of tasks that each slot's history gains.
    pub fn added_tasks(&self) -> usize {
        match self {
            Self::Migrate { pauses: true, .. } => 2,
            Self::Migrate { pauses: false, .. } => 4,
            Self::Restart(_) => 1,
        }
    }

    /// Whether a service's present tasks drop out of Swarm's history.
    pub fn loses_logs(&self, service: &Service) -> bool {
        self.added_tasks() >= service.task_history()
    }

    /// The names that `--accept` must have.
    pub fn risks(&self, stacks: &[Stack]) -> Vec<&'static str> {
        let mut risks = BTreeSet::new();
        let services = stacks.iter().flat_map(|stack| &stack.services);
        for service in services.filter(|service| self.replaces(service)) {
            if service.volume.stays_behind() {
                risks.insert("anonymous-volumes");
            }
            if self.loses_logs(service) {
                risks.insert("logs");
            }
        }
        Vec::from_iter(risks)
    }
}

impl fmt::Display for Action {
    fn fmt(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        match self {
            Self::Migrate { driver, pauses } => {
                let method = if *pauses { "pause" } else { "rolling" };
                write!(formatter, "{method} to {driver}")
            }
            Self::Restart(service) => write!(formatter, "restart {service}"),
        }
    }
}

impl KillPoint {
    /// Sends SIGKILL to a command that has just started, at this point, unless the command
    /// ends first. Polling may miss an event, which only delays the signal.
    pub fn kill(self, manager: &Api, command: &mut Background) -> Result<()> {
        let (started, initial) = (Instant::now(), self.poll(manager)?);
        let mut seen = initial.clone();
        while command.is_running() && started.elapsed() < TIMEOUT {
            let current = self.poll(manager)?;
            seen.extend(current.iter().cloned());
            let is_due = match self {
                Self::Gate => !current.is_empty(),
                Self::ServiceUpdate(nth) => seen.len() >= initial.len() + nth,
                Self::NetworkRemoval => !initial.is_subset(&current),
                Self::Time(time) => started.elapsed() >= time,
            };
            let path = format!("/containers/{CONTAINER}/kill");
            if is_due && manager.request("POST", &path)?.is_some() {
                break;
            }
            check_signals()?;
            std::thread::sleep(Duration::from_millis(100));
        }
        Ok(())
    }

    /// Returns one string for each watched object, which changes with each event.
    fn poll(self, manager: &Api) -> Result<BTreeSet<String>> {
        Ok(match self {
            Self::Gate => manager.network_ids(GATE_SUFFIX)?,
            Self::ServiceUpdate(_) => manager
                .list("/services")?
                .iter()
                .filter(|service| !text(&service["Spec"]["Name"]).starts_with("overlay-dp"))
                .map(|service| service["Spec"].to_string())
                .collect(),
            Self::NetworkRemoval => manager.network_ids("")?,
            Self::Time(_) => BTreeSet::new(),
        })
    }
}
