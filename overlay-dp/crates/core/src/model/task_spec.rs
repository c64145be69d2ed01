//! The ports and names of one of Docker Swarm's tasks. During an update, they differ from its service's.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::{ServicePort, check_name};
use crate::cluster_state::{MAX_ALIASES, MAX_PUBLISHED};

/// The maximum length of [`TaskSpec::interim_vips`].
const MAX_INTERIM_VIPS: usize = 8;

/// What Swarm has given to a task in one network. The task's host announces it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TaskSpec {
    /// Its ports in ingress mode. A host only opens those that the cluster state lists for the service.
    pub ports: Vec<ServicePort>,
    /// The further names of its service.
    pub aliases: Vec<String>,
    /// Its container's host name, which Docker's resolver serves too.
    pub hostname: Option<String>,
    /// The VIP that it has started with. Docker's resolver keeps that one if the service gets another.
    pub first_vip: Option<IpAddr>,
    /// The other VIPs that it has had and lost, oldest first. Their connections go on.
    pub interim_vips: Vec<IpAddr>,
    /// Whether Swarm has taken it out of its service.
    pub is_withdrawn: bool,
}

impl TaskSpec {
    /// The task's port behind the first host port of `published`, if the task has that host port.
    pub fn target_of(&self, published: &ServicePort) -> Option<u16> {
        self.ports.iter().find_map(|own| own.target_of(published))
    }

    /// The first VIP and the interim ones.
    pub fn earlier_vips(&self) -> impl Iterator<Item = IpAddr> {
        self.first_vip.iter().chain(&self.interim_vips).copied()
    }

    /// Records a VIP that another one replaces.
    pub fn retire_vip(&mut self, vip: IpAddr) {
        if self.earlier_vips().all(|known| known != vip) {
            if self.interim_vips.len() == MAX_INTERIM_VIPS {
                self.interim_vips.remove(0);
            }
            self.interim_vips.push(vip);
        }
    }

    /// The aliases and the host name.
    pub fn names(&self) -> impl Iterator<Item = &String> {
        self.aliases.iter().chain(&self.hostname)
    }

    /// Whether all ports and names are valid, and within the limits of an announcement.
    pub fn is_valid(&self) -> bool {
        self.ports.len() <= MAX_PUBLISHED
            && self.aliases.len() <= MAX_ALIASES
            && self.interim_vips.len() <= MAX_INTERIM_VIPS
            && self.ports.iter().all(ServicePort::is_valid)
            && self.names().all(|name| check_name(name).is_ok())
    }
}
