//! Chooses the address at which a node sends and receives its containers' traffic.

use std::net::IpAddr;

use anyhow::{Context as _, Result};
use overlay_core::model::is_public;
use overlay_docker::installation::Underlay;
use overlay_docker_api::{Client, Info};
use serde_json::Value;

/// Where dockerd keeps the options of `swarm init` or `swarm join`, below its data directory. The file exists
/// while the node is in a swarm. The API doesn't show `--data-path-addr`.
pub const SWARM_STATE_FILE: &str = "swarm/docker-state.json";

/// A node's addresses.
#[derive(Clone)]
pub struct Addresses {
    /// Those on its interfaces, in the kernel's order, each with the interface's name.
    local: Vec<(IpAddr, String)>,
    advertised: Option<IpAddr>,
    /// Its `--data-path-addr`.
    pub data_path: Option<IpAddr>,
}

/// The chosen address.
#[derive(Default)]
pub struct Choice {
    /// `None` if the agent chooses.
    pub address: Option<IpAddr>,
    /// The options of `attach` that select it.
    pub options: Vec<String>,
}

impl Addresses {
    /// Reads them.
    pub async fn read(client: &Client, info: &Info) -> Result<Addresses> {
        let local = nix::ifaddrs::getifaddrs()?.filter_map(|entry| {
            let address = entry.address?;
            let ipv4 = address.as_sockaddr_in().map(|address| address.ip().into());
            let ip = ipv4.or(address.as_sockaddr_in6().map(|address| address.ip().into()))?;
            // An address may have a label, as in eth0:1.
            Some((ip, entry.interface_name.split(':').next()?.to_owned()))
        });
        let local = local.collect();
        let file = info.docker_root_dir.join(SWARM_STATE_FILE);
        let state = crate::read_if_exists(&client.daemon().await?.path(&file))?.unwrap_or_default();
        let state: Value = serde_json::from_slice(&state).unwrap_or_default();
        Ok(Addresses {
            local,
            advertised: info.swarm.node_addr.parse().ok(),
            data_path: state["DataPathAddr"]
                .as_str()
                .and_then(|text| text.parse().ok()),
        })
    }

    /// The address that Docker's overlay driver uses.
    pub fn of_dockers_driver(&self) -> Option<IpAddr> {
        self.data_path.or(self.advertised)
    }

    /// Chooses for a node whose VTEP so far is `current`. `given` has the operator's options of `attach`.
    pub fn choose(
        &self,
        underlay: Underlay,
        current: Option<IpAddr>,
        given: &[String],
    ) -> Result<Choice> {
        if let Some(name) = crate::option_value(given, "--iface") {
            let address = current
                .filter(|ip| self.interface_with(*ip) == Some(name))
                .or(self.of_interface(name).next());
            return Ok(Choice {
                address,
                options: Vec::new(),
            });
        }
        let kept = current.filter(|ip| self.interface_with(*ip).is_some());
        let address = match underlay {
            Underlay::Subnet(subnet) => {
                let mut all = kept.into_iter().chain(self.local.iter().map(|(ip, _)| *ip));
                Some(all.find(|ip| subnet.contains(*ip)).with_context(|| {
                    format!(
                        "this node has no address in {subnet}: add one, or choose another \
                         --data-path-subnet"
                    )
                })?)
            }
            Underlay::DataPath => kept.or(self.of_dockers_driver()),
            Underlay::Advertised => kept.or(self.advertised),
        };
        // A swarm on the loopback interface has no other node.
        let Some(ip) = address.filter(|ip| !ip.is_loopback()) else {
            return Ok(Choice::default());
        };
        let interface = self.interface_with(ip);
        let mut options = Vec::from_iter(interface.map(|name| format!("--iface={name}")));
        // The agent follows a change of the interface's address, unless that is fixed.
        let is_default = kept == address
            || ip.is_ipv4() && interface.is_some_and(|name| self.is_only_ipv4_of(name));
        // The public address of a 1:1 NAT may also be on the loopback interface.
        if !is_default || interface == Some("lo") && is_public(ip) {
            options.push(format!("--advertise-addr={ip}"));
        }
        Ok(Choice { address, options })
    }

    fn interface_with(&self, wanted: IpAddr) -> Option<&str> {
        self.local
            .iter()
            .find(|(ip, _)| *ip == wanted)
            .map(|(_, name)| name.as_str())
    }

    fn of_interface(&self, interface: &str) -> impl Iterator<Item = IpAddr> {
        let own = self.local.iter().filter(move |(_, name)| name == interface);
        own.map(|(ip, _)| *ip)
    }

    fn is_only_ipv4_of(&self, interface: &str) -> bool {
        self.of_interface(interface).filter(IpAddr::is_ipv4).count() == 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traffic_takes_swarms_data_path_and_only_the_operator_moves_it() {
        let local = [
            ("127.0.0.1", "lo"),
            ("172.31.1.5", "eth0"),
            ("10.9.0.5", "eth1"),
            ("10.8.0.5", "eth2"),
            ("10.8.0.6", "eth2"),
        ];
        let subnet = |text: &str| Underlay::Subnet(text.parse().unwrap());
        for (underlay, advertised, data_path, current, expected) in [
            (
                Underlay::DataPath,
                "172.31.1.5",
                "",
                "",
                Some("--iface=eth0"),
            ),
            (
                Underlay::DataPath,
                "172.31.1.5",
                "10.9.0.5",
                "",
                Some("--iface=eth1"),
            ),
            (
                Underlay::DataPath,
                "172.31.1.5",
                "10.9.0.5",
                "172.31.1.5",
                Some("--iface=eth0"),
            ),
            (
                Underlay::DataPath,
                "172.31.1.5",
                "10.7.0.5",
                "10.7.0.5",
                Some("--advertise-addr=10.7.0.5"),
            ),
            (
                Underlay::DataPath,
                "10.8.0.6",
                "",
                "",
                Some("--iface=eth2 --advertise-addr=10.8.0.6"),
            ),
            (Underlay::DataPath, "127.0.0.1", "", "", Some("")),
            (
                Underlay::Advertised,
                "172.31.1.5",
                "10.9.0.5",
                "172.31.1.99",
                Some("--iface=eth0"),
            ),
            (
                subnet("10.9.0.0/24"),
                "172.31.1.5",
                "",
                "172.31.1.5",
                Some("--iface=eth1"),
            ),
            (subnet("10.7.0.0/24"), "172.31.1.5", "", "172.31.1.5", None),
        ] {
            let addresses = Addresses {
                local: local
                    .map(|(ip, name)| (ip.parse().unwrap(), name.to_owned()))
                    .into(),
                advertised: advertised.parse().ok(),
                data_path: data_path.parse().ok(),
            };
            let chosen = addresses
                .choose(underlay, current.parse().ok(), &[])
                .map(|choice| choice.options.join(" "));
            assert_eq!(
                chosen.ok().as_deref(),
                expected,
                "{underlay:?} {advertised} {data_path} {current}"
            );
        }
    }
}
