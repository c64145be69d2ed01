//! A second copy of the ports, outside the state directory. With `--join-secret`, a host that has
//! lost its membership joins again by itself, and keeps its containers with this. Like the
//! containers, the copy only lasts until the next boot.

use std::collections::BTreeMap;

use anyhow::Result;
use overlay_api::Instance;
use overlay_cluster::Cluster;
use overlay_core::cluster_state::{self, ClusterState, NetworkSpec, StateUpdate};
use overlay_core::model::{Encryption, Endpoint};
use overlay_storage::JsonFile;
use serde::{Deserialize, Serialize};

use super::{Change, ContainerPort, Store};

/// The file's name, in the directory of the API's socket.
const FILE: &str = "containers.json";

#[derive(Default, Serialize, Deserialize)]
struct Containers {
    /// The requests that create the containers' networks again.
    networks: Vec<NetworkSpec>,
    /// Those that were created without encryption and then switched, with the step reached.
    #[serde(default)]
    switched: BTreeMap<String, Encryption>,
    ports: Vec<ContainerPort>,
}

/// Takes the ports from the copy, unless this host is still a member and knows its own. From then
/// on, keeps the copy up to date.
///
/// # Errors
/// Returns an error if the copy's directory can't be created, or the ports can't be saved.
pub async fn attach(
    store: &mut Store,
    instance: &Instance,
    cluster: &Cluster,
    is_member: bool,
) -> Result<()> {
    let file = JsonFile::new(&instance.run_dir(), FILE)?;
    if !is_member || store.ports().len() == 0 {
        adopt(store, &file, cluster).await?;
    }
    let cluster = cluster.clone();
    store.observe(move |local| {
        let mut copy = Containers {
            ports: local.ports().cloned().collect(),
            ..Containers::default()
        };
        cluster.state(|state| {
            for network in local.networks().filter_map(|vni| state.network(vni)) {
                copy.networks.extend(state.spec_of(network.vni));
                if network.switched.is_prepared() {
                    copy.switched.insert(network.name.clone(), network.switched);
                }
            }
        });
        if let Err(error) = file.save(&copy) {
            tracing::warn!("{error:#}");
        }
    });
    Ok(())
}

/// Has the copy written again if a network's policy default may have changed, which changes no port.
pub fn on_state(store: &mut Store, update: &StateUpdate) {
    let is_default = |change: &_| {
        matches!(
            change,
            cluster_state::Change::PolicyDefault { .. } | cluster_state::Change::PolicyAudit(..)
        )
    };
    match update {
        StateUpdate::Nothing => {}
        StateUpdate::Changes { changes, .. } if !changes.iter().any(is_default) => {}
        _ => drop(store.change(Vec::new())),
    }
}

/// Replaces the store's ports with those of the copy whose networks are the same in this cluster.
async fn adopt(store: &mut Store, file: &JsonFile<Containers>, cluster: &Cluster) -> Result<()> {
    let Containers {
        networks,
        switched,
        ports,
    } = file.load().unwrap_or_else(|error| {
        tracing::warn!("can't go on with earlier containers: {error:#}");
        Containers::default()
    });
    for spec in networks {
        let step = switched.get(&spec.name).copied().unwrap_or_default();
        ensure_network(cluster, spec, step).await;
    }
    let has_network = |state: &ClusterState, endpoint: &Endpoint| {
        let (network, mut ips) = (state.network(endpoint.vni), endpoint.ips.iter());
        network.is_some_and(|network| ips.any(|ip| network.offset_of(*ip).is_some()))
    };
    let before = store.ports().map(|port| port.local.port.clone());
    let mut changes: Vec<Change> = before.map(Change::PortGone).collect();
    for port in ports {
        if cluster.state(|state| has_network(state, &port.endpoint)) {
            changes.push(Change::Port(Box::new(port)));
        } else {
            tracing::warn!(container = %port.endpoint.name, "its network is not in this cluster: removing it");
        }
    }
    store.change(changes).wait().await
}

/// Creates a network again if it is missing, because the cluster may be a new one. One that was
/// switched takes the same steps, so that it has the identity that its ports know.
async fn ensure_network(cluster: &Cluster, mut spec: NetworkSpec, switched: Encryption) {
    let name = spec.name.clone();
    if cluster.state(|state| state.network_named(&name).is_some()) {
        return;
    }
    spec.encrypted &= !switched.is_prepared();
    let made = async {
        let mut step = cluster.network_create(spec, Vec::new()).await?.encryption();
        while let Some(next) = step.next().filter(|next| *next <= switched) {
            cluster.network_switch(&name, next).await?;
            step = next;
        }
        anyhow::Ok(())
    };
    match made.await {
        Ok(()) => tracing::info!(network = %name, "made the network again"),
        Err(error) => tracing::warn!(network = %name, %error, "can't make the network again"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples;

    #[test]
    fn what_release_0_2_0_wrote_is_read() {
        let Containers {
            networks, ports, ..
        } = samples::load::<Containers>("3c76982", FILE);
        let networks: Vec<_> = networks
            .iter()
            .map(|n| (&n.name[..], n.encrypted))
            .collect();
        assert_eq!(networks, [("uber-net", false), ("secret", true)]);
        let ports: Vec<_> = ports.iter().map(|port| &port.endpoint.name[..]).collect();
        assert_eq!(ports, ["h1.gw", "web.1", "sec", "h1.gw"]);
    }

    #[test]
    fn what_release_0_3_0_wrote_is_read() {
        let copy = samples::load::<Containers>("0fd87a7e", FILE);
        let networks: Vec<_> = copy.networks.iter().map(|it| &it.name[..]).collect();
        assert_eq!(networks, ["uber-net", "secret", "late", "swarm-net"]);
        assert_eq!(copy.switched, [("late".to_owned(), Encryption::On)].into());
        assert_eq!(copy.ports.len(), 8);
        assert!(copy.ports.iter().all(|it| it.endpoint.network_id.is_some()));
        assert_eq!(
            copy.ports[4].publish[0].to_string(),
            "5000-5009:6000-6009/udp"
        );
    }

    #[test]
    fn what_release_0_4_0_wrote_is_read() {
        let Containers {
            networks, ports, ..
        } = samples::load::<Containers>("16816d0b", FILE);
        assert!(
            networks
                .iter()
                .map(|it| (&it.name[..], it.encrypted))
                .eq([("uber-net", true)])
        );
        assert_eq!(ports.len(), 4);
        assert_eq!(ports[1].endpoint.name, "web-p4bss.default");
        assert_eq!(
            ports[1].local.attachment.as_ref().unwrap().owner,
            "cni:uber-net"
        );
    }

    #[test]
    fn what_release_0_5_0_wrote_is_read() {
        let node: Containers = samples::load("7095364b", FILE);
        assert_eq!(node.networks[0].name, "uber-net");
        let pod = node
            .ports
            .iter()
            .find(|it| it.endpoint.name == "web.shop")
            .unwrap();
        assert_eq!(pod.local.attachment.as_ref().unwrap().owner, "cni:uber-net");
    }
}
