//! Records what Docker and the plugin have told each other. Docker never repeats it, so it is
//! written to disk before the plugin replies.

mod files;
mod tracked;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use ipnetwork::IpNetwork;
use overlay_agent::Addresses;
use overlay_api::Publish;
use overlay_core::cluster_state::NetworkSpec;
use overlay_core::model::{MacAddr, Network, NetworkId, Vni};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::installation::SettingsCopy;
use files::Files;
use tracked::TrackedMap;

/// All records.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Records {
    /// The plugin's socket, so that it can be removed after a crash.
    pub socket: Option<PathBuf>,
    /// The API socket of the Docker that has the managed plugin, so that it can be removed, too.
    pub installed_in: Option<PathBuf>,
    /// The id of the swarm of which this host is the only manager. That swarm ends when it leaves.
    pub only_manager_of: Option<String>,
    /// On a manager of Swarm, what is needed to bring our config back.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub swarm_settings: Option<SettingsCopy>,
    /// On a manager of Swarm, when a service last got another VIP, by its name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub changed_vips: BTreeMap<String, std::time::SystemTime>,
    /// Whether this host has joined a cluster, and has yet to confirm that other hosts reach it.
    pub is_unreached: bool,
    /// By pool id.
    pub pools: BTreeMap<String, Pool>,
    /// By Docker's network id.
    pub networks: BTreeMap<String, DockerNetwork>,
    /// By Docker's endpoint id.
    pub endpoints: TrackedMap<String, DockerEndpoint>,
    /// Addresses assigned to Docker, by the network's name in the cluster and the offset.
    pub held: BTreeMap<String, TrackedMap<u32, HeldAddress>>,
    /// Networks for every host that a user has removed from this Docker.
    pub declined: BTreeSet<Vni>,
    /// Whether a container here has ever had policies in its labels.
    pub has_policy_labels: bool,
    /// The last [`HeldAddress::serial`].
    pub count: u64,
    /// Ties the journal to the file. A file without it is complete, as those of earlier releases may be.
    snapshot_id: Option<u64>,
    /// The endpoints' addresses and ids, as of the last completed change.
    #[serde(skip)]
    by_ip: BTreeSet<(IpAddr, String)>,
}

/// An address pool that Docker has requested, perhaps for a network that doesn't exist yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pool {
    pub subnet: IpNetwork,
    /// Number of requests for this pool that have not been released.
    pub count: u32,
    /// `--ip-range`
    pub range: Option<IpNetwork>,
    /// The network's name from `--ipam-opt`.
    pub name: Option<String>,
    /// Whether `--subnet` was given.
    #[serde(default)]
    pub given: bool,
    /// The gateway that Docker requested before the network existed.
    pub gateway: Option<IpAddr>,
    /// The `--aux-address`es that Docker requested before the network existed.
    pub reserved: Vec<IpAddr>,
}

/// A network in Docker.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DockerNetwork {
    /// The name of the cluster's network.
    pub name: String,
    /// `--internal`: there is no way out, even if the cluster's network has one.
    pub internal: bool,
    /// Whether the cluster's network was created for this Docker. Then it is removed with this one.
    pub made: bool,
    /// Whether an agent has created it in Docker, because every host has this network. Then it is
    /// removed with the cluster's network.
    #[serde(default)]
    pub follows: bool,
    /// Whether it is one of Swarm's.
    #[serde(default)]
    pub swarm: bool,
    /// For creating the cluster's network again if it is gone.
    pub spec: NetworkSpec,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DockerEndpoint {
    /// Docker's network id.
    pub network: String,
    pub ips: Vec<IpAddr>,
    pub mac: MacAddr,
    /// The file of the network namespace that the endpoint has joined; `None` after it has left.
    pub sandbox: Option<PathBuf>,
    /// `-p`
    #[serde(default)]
    pub publish: Vec<Publish>,
    /// Whether it was given no gateway, so that Docker's gateway bridge provides egress and
    /// published ports.
    #[serde(default)]
    pub bridged: bool,
    /// Floating addresses that the container may have. They are leased for it.
    #[serde(default)]
    pub allow_ips: Vec<IpAddr>,
    /// Prefixes outside the cluster's networks that it may send from, as a router.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allow_prefixes: Vec<IpNetwork>,
    /// The identity of the cluster's network. `None` if release 0.2.0 or earlier has created the
    /// endpoint.
    pub network_id: Option<NetworkId>,
    /// See [`Endpoint::assigned`](overlay_core::model::Endpoint::assigned). A port that is created again keeps it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub assigned: Option<u64>,
    /// The name that its interface should get in the container. Only the join needs it, which follows at once.
    #[serde(skip)]
    pub ifname: Option<String>,
}

impl DockerEndpoint {
    /// Checks that `network` is the one that the endpoint was created in. After a recovery, another
    /// one may have its name.
    pub fn check_network(&self, network: &Network) -> Result<()> {
        ensure!(
            self.network_id.is_none_or(|id| id == network.id()),
            "the cluster's network '{}' is no longer the one that the container was connected to: \
             disconnect and connect it again",
            network.name
        );
        Ok(())
    }
}

/// The addresses at one offset, one of each family.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldAddress {
    /// Whether Docker has the IPv4 address.
    pub v4: bool,
    /// Whether Docker has the IPv6 address.
    pub v6: bool,
    /// Whether it is reserved (`--aux-address`), so that no container gets it.
    #[serde(default)]
    pub reserved: bool,
    /// Part of [`HeldAddress::key`]. Newer addresses have higher numbers.
    pub serial: u64,
    /// The MAC, if it isn't the one of the offset.
    pub mac: Option<MacAddr>,
}

impl HeldAddress {
    /// The name under which [`Addresses`] has this address. No container can have such a name.
    pub fn key(&self) -> String {
        format!("docker:{}", self.serial)
    }

    pub fn half(&mut self, v4: bool) -> &mut bool {
        match v4 {
            true => &mut self.v4,
            false => &mut self.v6,
        }
    }
}

impl Records {
    /// The endpoint that uses an offset of a network.
    pub fn endpoint_at(&self, network: &Network, offset: u32) -> Option<&DockerEndpoint> {
        let here = |endpoint: &&DockerEndpoint| {
            let of = self.networks.get(&endpoint.network);
            of.is_some_and(|of| of.name == network.name)
                && endpoint
                    .ips
                    .iter()
                    .any(|ip| network.offset_of(*ip) == Some(offset))
        };
        if !self.endpoints.is_clean() {
            return self.endpoints.values().find(here);
        }
        let indexed = network.address_at(offset).into_iter().flat_map(|ip| {
            let from_ip = self.by_ip.range((ip, String::new())..);
            from_ip.take_while(move |(other, _)| *other == ip)
        });
        indexed
            .filter_map(|(_, id)| self.endpoints.get(id))
            .find(here)
    }

    /// The addresses that Docker holds at an offset of a network.
    pub fn held_mut(&mut self, network: &Network, offset: u32) -> Option<&mut HeldAddress> {
        self.held.get_mut(&network.name)?.get_mut(&offset)
    }

    /// Whether this Docker has the network of the cluster with this name.
    pub fn has_network(&self, name: &str) -> bool {
        self.networks.values().any(|network| network.name == name)
    }

    /// Whether an endpoint's network belongs to Swarm.
    pub fn is_swarm(&self, endpoint: &DockerEndpoint) -> bool {
        let network = self.networks.get(&endpoint.network);
        network.is_some_and(|network| network.swarm)
    }
}

/// The records and their files.
pub struct Store {
    state: Mutex<(Records, Files)>,
}

impl Store {
    /// Opens the file in `dir`. Without `resume`, its contents belong to another cluster and are
    /// ignored.
    ///
    /// # Errors
    /// Fails if the file can't be read.
    pub fn open(dir: &Path, resume: bool) -> Result<Store> {
        let files = Files::open(dir, resume)?;
        let records = files.records();
        Ok(Store {
            state: Mutex::new((records, files)),
        })
    }

    /// Reads the records.
    pub fn read<R>(&self, look: impl FnOnce(&Records) -> R) -> R {
        look(&self.state.lock().0)
    }

    /// Changes the records and saves them. If this fails, nothing has changed, neither in memory
    /// nor on disk.
    ///
    /// # Errors
    /// Returns the error of `change`, or fails if the file can't be written.
    pub fn change<R>(&self, change: impl FnOnce(&mut Records) -> Result<R>) -> Result<R> {
        let (records, files) = &mut *self.state.lock();
        let result = change(records).and_then(|done| files.save(records).map(|()| done));
        result.inspect_err(|_| *records = files.records())
    }

    /// Same as [`Store::change`], for a change that can't fail by itself.
    ///
    /// # Errors
    /// Fails if the file can't be written.
    pub fn update<R>(&self, update: impl FnOnce(&mut Records) -> R) -> Result<R> {
        self.change(|records| Ok(update(records)))
    }

    /// After a restart, marks the addresses that Docker has as used.
    pub fn keep(&self, addresses: &Addresses, network: impl Fn(&str) -> Option<Network>) {
        let (records, _) = &*self.state.lock();
        for endpoint in records.endpoints.values() {
            let of = records.networks.get(&endpoint.network);
            if let Some(network) = of.and_then(|of| network(&of.name)) {
                addresses.keep_floating(network.vni, &endpoint.allow_ips);
            }
        }
        for (name, held) in &records.held {
            let Some(network) = network(name) else {
                continue;
            };
            for (offset, held) in held.iter() {
                addresses.keep_offset(network.vni, &held.key(), *offset, held.mac);
            }
        }
    }
}

/// The name of the file in the state directory.
pub const FILE: &str = "docker.json";

#[cfg(test)]
mod tests {
    use super::*;

    /// Opens the manager's records that this commit wrote.
    fn sample(commit: &str) -> Store {
        let root = env!("CARGO_MANIFEST_DIR");
        let dir = format!("{root}/../../../../tests/released/{commit}/h1");
        Store::open(dir.as_ref(), true).unwrap()
    }

    #[test]
    fn what_the_releases_wrote_is_read() {
        for release in ["bed39b3", "3c76982"] {
            sample(release).read(|book| {
                assert!(book.has_network("uber-net") && book.has_network("secret"));
                assert_eq!((book.pools.len(), book.endpoints.len()), (2, 2));
                assert_eq!(book.held["uber-net"].keys().collect::<Vec<_>>(), [&5]);
            });
        }
    }

    #[test]
    fn what_release_0_3_0_wrote_on_a_swarm_node_is_read() {
        sample("0fd87a7e").read(|records| {
            assert!(records.installed_in.is_some() && records.only_manager_of.is_some());
            assert_eq!((records.pools.len(), records.endpoints.len()), (1, 2));
            for endpoint in records.endpoints.values() {
                let network = &records.networks[&endpoint.network];
                let is_task = network.name == "swarm-net";
                assert_eq!((network.swarm, endpoint.bridged), (is_task, is_task));
                assert_eq!(endpoint.publish.len(), if is_task { 0 } else { 2 });
                assert!(endpoint.network_id.is_some() && endpoint.sandbox.is_some());
            }
            assert_eq!(records.held["uber-net"].keys().collect::<Vec<_>>(), [&8]);
            assert_eq!(records.held["swarm-net"].keys().collect::<Vec<_>>(), [&3]);
        });
    }

    #[test]
    fn what_release_0_4_0_wrote_is_read() {
        sample("16816d0b").read(|records| {
            let network = records.networks.values().next().unwrap();
            assert!(records.has_policy_labels && network.swarm && network.spec.encrypted);
            assert_eq!(network.spec.policy_default.name(), "audit");
            assert_eq!(records.endpoints.len(), 1);
        });
    }

    /// All of this is only in the journal.
    #[test]
    fn what_release_0_5_0_wrote_is_read() {
        sample("7095364b").read(|records| {
            let endpoint = records.endpoints.values().next().unwrap();
            assert!(endpoint.bridged && records.networks[&endpoint.network].spec.encrypted);
            assert_eq!(endpoint.assigned, Some(1_798_636_916_018));
            assert_eq!(records.held["swarm-net"].keys().collect::<Vec<_>>(), [&3]);
        });
    }

    #[test]
    fn what_release_0_9_0_wrote_is_read() {
        sample("761af549").read(|records| {
            assert!(records.has_policy_labels);
            assert_eq!((records.networks.len(), records.endpoints.len()), (1, 1));
        });
    }

    #[test]
    fn what_release_0_6_0_wrote_is_read() {
        sample("8dbaa35b").read(|records| {
            assert_eq!(
                records.only_manager_of.as_deref(),
                Some("zdg9sr0jb4ybizvpnysmfskpo")
            );
            assert_eq!(records.endpoints.len(), 4);
        });
    }

    #[test]
    fn what_release_0_7_0_wrote_is_read() {
        sample("daa51f7a").read(|records| {
            assert!(records.swarm_settings.is_some());
            let changed = records.changed_vips["shop_db"].duration_since(std::time::UNIX_EPOCH);
            assert_eq!(changed.unwrap().as_secs(), 1_798_832_802);
        });
    }
}
