//! Chooses the UDP ports that `attach` wasn't given. Docker Swarm has the same defaults.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use anyhow::{Result, bail};
use overlay_api::Instance;
use overlay_cluster::Error;
use overlay_core::cluster_state::Refusal;
use overlay_host::Netlink;

/// A host's UDP ports, other than the control port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UdpPorts<T = u16> {
    /// For VXLAN. It is the same on all hosts, and never changes.
    pub data: T,
    /// For gossip.
    pub gossip: T,
    /// For ESP. It is the same on all hosts too.
    pub esp: T,
}

impl UdpPorts {
    /// The usual ports.
    pub const DEFAULT: UdpPorts = UdpPorts {
        data: overlay_common::wire::VXLAN_PORT,
        gossip: 7946,
        esp: 4500,
    };
    /// The ports for hosts on which the usual ones are taken.
    pub const ALTERNATIVE: UdpPorts = UdpPorts {
        data: 4790,
        gossip: 7947,
        ..UdpPorts::DEFAULT
    };

    /// Completes the `given` ports with those that this host has stored or is restoring, or else with a
    /// free pair. `is_flexible` says whether a host that is no member may start with another data port: it
    /// creates a new cluster, or [learns](UdpPorts::learn) the right one.
    ///
    /// # Errors
    /// Refuses another data port than that of the other hosts, which would cut this one's containers off.
    pub async fn choose(
        instance: &Instance,
        mut given: UdpPorts<Option<u16>>,
        is_flexible: bool,
        is_in_swarm: impl Future<Output = bool>,
    ) -> Result<UdpPorts> {
        // If the state can't be read, the agent says so when it starts.
        let stored = overlay_cluster::stored(&instance.cluster_dir()).unwrap_or(None);
        if stored.is_none()
            && let Ok(backup) = std::fs::read(instance.restore_file())
            && let Some(manager) = overlay_cluster::manager_in_backup(&backup)
        {
            given.data.get_or_insert(manager.data_port);
            given.esp.get_or_insert(manager.esp_port);
        }
        let shared = stored.as_ref().filter(|stored| stored.hosts > 1);
        if let Some(host) = shared.and_then(|stored| stored.host.as_ref()) {
            if let Some(port) = given.data.filter(|port| *port != host.data_port) {
                bail!(
                    "--data-port {port}: all hosts of this cluster use port {}, which can't be \
                     changed: omit the option, or create a new cluster",
                    host.data_port
                );
            }
            // This is no error, because a host without encrypted networks works with any port.
            if let Some(port) = given.esp.take_if(|port| *port != host.esp_port) {
                tracing::warn!(
                    "--esp-port {port} has no effect, because all hosts of this cluster use port \
                     {}",
                    host.esp_port
                );
            }
        }
        let may_move = UdpPorts {
            data: given.data.is_none() && is_flexible,
            esp: false,
            gossip: given.gossip.is_none(),
        };
        let chosen = match stored.map(|stored| stored.host) {
            Some(host) => host.map_or(UdpPorts::DEFAULT, |host| UdpPorts {
                data: host.data_port,
                gossip: host.gossip_port,
                esp: host.esp_port,
            }),
            None if (may_move.data
                && is_data_port_taken(instance, UdpPorts::DEFAULT.data).await)
                || (may_move.gossip && is_taken(UdpPorts::DEFAULT.gossip))
                || ((may_move.data || may_move.gossip) && is_in_swarm.await) =>
            {
                tracing::info!("the default ports are taken, or are Docker Swarm's: using others");
                UdpPorts {
                    data: match is_flexible {
                        true => UdpPorts::ALTERNATIVE.data,
                        false => UdpPorts::DEFAULT.data,
                    },
                    ..UdpPorts::ALTERNATIVE
                }
            }
            None => UdpPorts::DEFAULT,
        };
        Ok(UdpPorts {
            data: given.data.unwrap_or(chosen.data),
            gossip: given.gossip.unwrap_or(chosen.gossip),
            esp: given.esp.unwrap_or(chosen.esp),
        })
    }
}

impl UdpPorts<Option<u16>> {
    /// Takes a port that wasn't given from a manager's refusal to admit this host. Returns true if that
    /// was the cause of `error`.
    pub fn learn(&mut self, error: &anyhow::Error) -> bool {
        let (given, port) = match error.downcast_ref() {
            Some(Error::Refused(Refusal::DataPort { cluster, .. })) => (&mut self.data, *cluster),
            Some(Error::Refused(Refusal::EspPort { cluster, .. })) => (&mut self.esp, *cluster),
            _ => return false,
        };
        let is_new = given.is_none();
        given.get_or_insert(port);
        is_new
    }
}

/// An agent that has crashed in its first start may have left its own device on the port.
pub async fn is_data_port_taken(instance: &Instance, port: u16) -> bool {
    let is_ours = async {
        let host = Netlink::new().ok()?;
        let device = host.vxlan_on(port).await.ok()??;
        let ours = host.links_owned_by(&instance.owner()).await.ok()?;
        Some(ours.iter().any(|link| link.name == device))
    };
    is_taken(port) && is_ours.await != Some(true)
}

/// Whether a socket has this UDP port.
pub fn is_taken(port: u16) -> bool {
    let any: [IpAddr; 2] = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
    let mut errors = any
        .into_iter()
        .filter_map(|ip| UdpSocket::bind((ip, port)).err());
    errors.any(|error| error.kind() == ErrorKind::AddrInUse)
}
