//! Changes after which a host's VTEP is in a subnet of Swarm.
//!
//! Releases up to 0.4.0 refuse them, and managers of all releases must decide alike, also when they
//! replay the log. So the plain commands are still refused, and the leader proposes
//! [`Command::SwarmOverlap`] in their place.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use crate::cluster_state::{ClusterState, Command, NetworkSpec, Refusal};
use crate::format::Only;
use crate::model::{Host, HostId};

/// A change after which a host's VTEP is in a subnet of Swarm.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SwarmOverlap {
    /// [`Command::HostAddLarge`], or [`Command::HostAddByToken`].
    HostAdd {
        /// The host.
        host: Host,
        /// See [`Command::HostAdd`].
        replace: Option<HostId>,
        /// The id of the token, and the time of its use.
        token: Option<(String, u64)>,
    },
    /// [`Command::HostUpdate`]. The host's role is ignored.
    HostUpdate(Host),
    /// [`Command::NetworkCreate`].
    NetworkCreate(NetworkSpec, Vec<IpNetwork>),
}

impl SwarmOverlap {
    /// The plain command for this change.
    pub fn command(&self) -> Command {
        match self.clone() {
            SwarmOverlap::HostAdd {
                host,
                replace,
                token,
            } => match token {
                None => Command::HostAddLarge {
                    host,
                    replace,
                    since: Only,
                },
                Some((token, now)) => Command::HostAddByToken {
                    host,
                    replace,
                    token,
                    now,
                    since: Only,
                },
            },
            SwarmOverlap::HostUpdate(host) => Command::HostUpdate {
                id: host.id,
                name: host.name,
                vtep: host.vtep,
                data_port: host.data_port,
                esp_port: host.esp_port,
                control_port: host.control_port,
                gossip_port: host.gossip_port,
            },
            SwarmOverlap::NetworkCreate(spec, avoid) => Command::NetworkCreate { spec, avoid },
        }
    }
}

impl ClusterState {
    /// The command to propose in place of `command`, if that would put a VTEP in a subnet of Swarm.
    pub fn allow_swarm_overlap(&self, command: &Command) -> Option<Command> {
        find(self, command).map(|(change, _)| Command::SwarmOverlap(change, Only))
    }
}

/// The overlap that a plain command would cause, and the refusal that the command gets for it.
pub(super) fn find(state: &ClusterState, command: &Command) -> Option<(SwarmOverlap, Refusal)> {
    // A request that changes nothing has always been accepted.
    let refusal =
        |host: &Host| vtep_refusal(state, host.vtep).filter(|_| state.host(host.id) != Some(host));
    let add = |host: &Host, replace, token| {
        let (refusal, host) = (refusal(host)?, host.clone());
        Some((
            SwarmOverlap::HostAdd {
                host,
                replace,
                token,
            },
            refusal,
        ))
    };
    match command {
        Command::HostAdd { host, replace } | Command::HostAddLarge { host, replace, .. } => {
            add(host, *replace, None)
        }
        Command::HostAddByToken {
            host,
            replace,
            token,
            now,
            ..
        } => add(host, *replace, Some((token.clone(), *now))),
        Command::NetworkCreate { spec, avoid } => {
            let subnet = spec.swarm_subnet()?;
            let host = state.hosts().find(|host| subnet.contains(host.vtep))?;
            let other = host.vtep.into();
            let change = SwarmOverlap::NetworkCreate(spec.clone(), avoid.clone());
            Some((change, Refusal::Route { subnet, other }))
        }
        _ => {
            let host = super::hosts::updated_by(state, command)?;
            refusal(&host).map(|refusal| (SwarmOverlap::HostUpdate(host), refusal))
        }
    }
}

fn vtep_refusal(state: &ClusterState, vtep: IpAddr) -> Option<Refusal> {
    state.networks().find_map(|network| {
        let subnet = network
            .swarm_subnet()
            .filter(|subnet| subnet.contains(vtep))?;
        let network = network.name.clone();
        Some(Refusal::VtepInNetwork {
            vtep,
            subnet,
            network,
        })
    })
}
