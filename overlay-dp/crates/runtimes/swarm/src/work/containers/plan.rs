//! Derives what a plain container needs next. No I/O.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use overlay_docker::{DRIVER, SWARM_DRIVER};
use overlay_docker_api::{Container, InNetwork};
use serde::{Deserialize, Serialize};

/// The option that holds a container's fixed address while it is on the temporary network.
const ADDRESS_OPTION: &str = "overlay-dp-migration.ip";
/// The same for an address that Swarm has assigned.
const ASSIGNED_OPTION: &str = "overlay-dp-migration.assigned";
/// The option that marks a container which the migration has stopped.
const START_OPTION: &str = "overlay-dp-migration.start";

/// Where the containers of a migrated network belong now.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Destination {
    /// The name of the migrated network.
    pub name: String,
    /// The name of its temporary network.
    pub temporary: String,
    /// Whether they belong on the temporary network.
    pub is_temporary: bool,
    /// The id of the network on which they belong.
    pub id: String,
    /// That network's subnet.
    pub subnet: Option<IpNetwork>,
    /// The assigned addresses that containers can't keep, because others have them by now.
    #[serde(default)]
    pub taken: Vec<IpAddr>,
    /// Whether the containers come from our driver.
    #[serde(default)]
    pub goes_back: bool,
}

/// How far the containers move. Each phase includes the earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd, Serialize, Deserialize)]
pub enum Phase {
    /// Those that keep their addresses join the network, before Swarm assigns these addresses to others.
    Reserve,
    /// All join it.
    Connect,
    /// All leave the previous network.
    Disconnect,
}

/// A request to Docker about one container.
#[derive(Debug, PartialEq)]
pub(super) enum Action {
    Stop,
    /// Has the endpoint's settings, and the address that Swarm is to assign to it.
    Connect(Box<InNetwork>, Option<IpAddr>),
    Disconnect(String),
    Start,
}

/// Whether a container on our driver has run, and is only stopped because of that driver or a migration.
pub fn should_start(container: &Container) -> bool {
    is_stopped_by_us(container, true)
}

/// Docker gives up a restart that has failed, and a user's stop clears the error.
fn is_stopped_by_us(container: &Container, had_our_driver: bool) -> bool {
    let state = &container.state;
    let mut endpoints = container.network_settings.networks.values();
    let has_failed = !["", "no"].contains(&&*container.host_config.restart_policy.name)
        && is_our_error(&state.error, had_our_driver);
    !state.running
        && state.status != "created"
        && (has_failed || endpoints.any(|own| own.driver_opts.contains_key(START_OPTION)))
}

/// Whether Docker's error for a failed start comes from our driver, or from a network that a migration has removed.
fn is_our_error(error: &str, had_our_driver: bool) -> bool {
    let has_any = |phrases: &[&str]| phrases.iter().any(|phrase| error.contains(phrase));
    let of_any_driver = [
        "attach to network",
        "attaching to network",
        "cannot join network",
        "failed to create endpoint",
        "NetworkDriver.",
        "remote: ",
    ];
    has_any(&[SWARM_DRIVER, &format!("{DRIVER} agent")])
        || error.contains("network ") && error.ends_with(" not found")
        || had_our_driver && has_any(&of_any_driver)
}

/// The settings of a stopped container that a later phase is to start. Its fixed address is set aside until then,
/// because a leaked attachment may have it.
pub fn mark_for_start(endpoint: &InNetwork) -> InNetwork {
    let mut marked = endpoint.clone();
    marked.requested.ipv4_address.clear();
    let options = &mut marked.driver_opts;
    options.extend(fixed_address(endpoint).map(|ip| (ADDRESS_OPTION.to_owned(), ip.to_string())));
    options.insert(START_OPTION.to_owned(), String::new());
    marked
}

/// The requests that a container needs in a phase, each with its next network.
pub(super) fn plan<'a>(
    container: &Container,
    phase: Phase,
    networks: &'a [Destination],
) -> Vec<(Action, &'a Destination)> {
    let is_up = is_up(container);
    let mut networks = Vec::from_iter(networks.iter().filter(|network| {
        network.endpoints(container).next().is_some()
            && !network.is_tied_to_id(container)
            && (is_up || !network.is_temporary)
    }));
    let keeps_address = |network: &&Destination| {
        network.assigned_address(container).is_some()
            || network
                .endpoints(container)
                .any(|(_, own)| fixed_address(own).is_some())
    };
    if networks.is_empty() || phase == Phase::Reserve && !networks.iter().any(keeps_address) {
        return Vec::new();
    }
    // Docker only connects a container while its node has the network that the container was created with.
    networks.sort_by_key(|network| network.name != container.host_config.network_mode);
    let (mut actions, mut leaves) = (Vec::new(), Vec::new());
    for &network in &networks {
        let (next, assigned) = (network.next_name(), network.assigned_address(container));
        let (arrived, previous): (Vec<_>, Vec<_>) =
            network.endpoints(container).partition(|(name, own)| {
                *name == next
                    && (own.network_id.is_empty() || own.network_id == network.id)
                    && (is_up || !own.driver_opts.contains_key(START_OPTION))
            });
        // A restart during the migration has given the container another address than the saved one.
        let is_outdated = network.is_temporary
            && arrived
                .iter()
                .any(|(_, own)| saved_address(own) != assigned);
        if let Some((_, endpoint)) = previous.first()
            && (arrived.is_empty() || is_outdated)
        {
            if is_outdated {
                actions.push((Action::Disconnect(next.to_owned()), network));
            }
            actions.push((network.connect(endpoint, assigned), network));
        }
        let left = previous
            .iter()
            .filter(|(name, _)| *name != next && (phase == Phase::Disconnect || !is_up));
        leaves.extend(left.map(|(name, _)| (Action::Disconnect((*name).clone()), network)));
    }
    actions.append(&mut leaves);
    let is_interrupted = container.state.restarting && !actions.is_empty();
    if is_interrupted {
        actions.insert(0, (Action::Stop, networks[0]));
    }
    if is_interrupted || is_stopped_by_us(container, networks[0].goes_back) {
        actions.push((Action::Start, networks[0]));
    }
    actions
}

impl Destination {
    pub(super) fn next_name(&self) -> &str {
        if self.is_temporary {
            &self.temporary
        } else {
            &self.name
        }
    }

    /// A container that has never run may have the network's id as its key.
    pub(super) fn has_key(&self, key: &String) -> bool {
        [&self.name, &self.temporary, &self.id].contains(&key)
    }

    pub(super) fn endpoints<'a>(
        &self,
        container: &'a Container,
    ) -> impl Iterator<Item = (&'a String, &'a InNetwork)> {
        let all = container.network_settings.networks.iter();
        all.filter(|(key, _)| self.has_key(key))
    }

    pub(super) fn is_tied_to_id(&self, container: &Container) -> bool {
        let mode = &container.host_config.network_mode;
        let is_name = container.network_settings.networks.contains_key(mode);
        *mode == self.id
            || !is_name
                && self
                    .endpoints(container)
                    .any(|(_, own)| own.network_id.starts_with(mode))
    }

    /// The address that Swarm has assigned to a running container in the migrated network.
    pub(super) fn assigned_address(&self, container: &Container) -> Option<IpAddr> {
        let (key, endpoint) = self
            .endpoints(container)
            .min_by_key(|(key, _)| **key == self.temporary)?;
        if !is_up(container) || fixed_address(endpoint).is_some() {
            None
        } else if *key == self.temporary {
            saved_address(endpoint)
        } else {
            endpoint.ip()
        }
    }

    /// The request for the endpoint that follows this one.
    fn connect(&self, previous: &InNetwork, assigned: Option<IpAddr>) -> Action {
        let mut next = InNetwork {
            dns_names: None,
            endpoint_id: String::new(),
            network_id: String::new(),
            ip_address: String::new(),
            ipv6_address: String::new(),
            ..previous.clone()
        };
        next.requested.ipv4_address.clear();
        next.driver_opts.remove(START_OPTION);
        let fixed = fixed_address(previous);
        for (option, ip) in [(ADDRESS_OPTION, fixed), (ASSIGNED_OPTION, assigned)] {
            next.driver_opts.remove(option);
            if let Some(ip) = ip.filter(|_| self.is_temporary) {
                next.driver_opts.insert(option.to_owned(), ip.to_string());
            }
        }
        let fits = |ip: &IpAddr| {
            !self.is_temporary && self.subnet.is_some_and(|subnet| subnet.contains(*ip))
        };
        if let Some(ip) = fixed.filter(fits) {
            next.requested.ipv4_address = ip.to_string();
        }
        Action::Connect(
            next.into(),
            assigned.filter(|ip| fits(ip) && !self.taken.contains(ip)),
        )
    }
}

fn is_up(container: &Container) -> bool {
    container.state.running && !container.state.restarting
}

fn saved_address(endpoint: &InNetwork) -> Option<IpAddr> {
    endpoint.driver_opts.get(ASSIGNED_OPTION)?.parse().ok()
}

pub(super) fn fixed_address(endpoint: &InNetwork) -> Option<IpAddr> {
    let saved = endpoint.driver_opts.get(ADDRESS_OPTION);
    saved
        .unwrap_or(&endpoint.requested.ipv4_address)
        .parse()
        .ok()
}

#[cfg(test)]
mod tests;
