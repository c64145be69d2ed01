//! Keeps a network of the cluster for each of Swarm's networks with our driver. Each of Swarm's
//! managers does this, since only they see all of them.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use overlay_cluster::Error;
use overlay_core::cluster_state::{ClusterState, NetworkSpec, Refusal};
use overlay_core::model::{
    INGRESS_LABEL, Ingress, Network, SWARM_LABEL, check_name, is_same_name, overlap,
};
use serde_json::json;
use tokio::time::timeout_at;

use super::Swarm;
use super::removals::Removals;
use crate::options::Wanted;
use crate::records::Records;
use crate::wire::GENERIC;
use crate::{NETWORK_OPTION, SWARM_DRIVER, client};

/// How long the tasks of a removed network may keep its successor waiting. New tasks wait longer.
const EVICTION_DELAY: Duration = Duration::from_secs(4);

impl Swarm {
    /// Removes those of `ours` that this swarm no longer has, and creates what is missing of
    /// `theirs`. Returns what has failed.
    pub(super) async fn reconcile_networks(
        &self,
        swarm: &str,
        ours: &[Network],
        theirs: &[client::Network],
        removals: &mut Removals,
    ) -> Result<Vec<String>> {
        let (mut problems, mut in_use) = (Vec::new(), Vec::new());
        let deadline = Instant::now() + EVICTION_DELAY;
        for network in ours {
            if let Some((_, id)) = network.swarm_ids().filter(|(its, _)| *its == swarm)
                && theirs.iter().all(|it| it.id != id)
                && self.is_removed(swarm, id).await?
                && let Err(error) = self.remove_swarm_network(network).await
            {
                let (name, vni) = (&network.name, network.vni);
                if matches!(error, Error::Refused(Refusal::InUse { .. })) {
                    if theirs.iter().any(|it| blocks(network, it)) {
                        let evicted = self.evict(network, deadline).await;
                        problems.extend(evicted.err().map(|error| {
                            format!("can't remove the old network '{name}', whose name or subnet a new network needs: {error}")
                        }));
                    }
                    in_use.push(vni);
                    let is_overdue = removals.is_overdue(vni, Instant::now());
                    if is_overdue.is_none() {
                        let grace = self.client.stop_grace_period(id).await?;
                        removals.insert(vni, grace, Instant::now());
                    }
                    if is_overdue != Some(true) {
                        continue;
                    }
                }
                problems.push(format!(
                    "network '{name}' is gone from Swarm, but can't be removed from the cluster: {error}"
                ));
            }
        }
        removals.retain(&in_use);
        for network in theirs.iter().filter(|it| it.driver == SWARM_DRIVER) {
            if let Err(error) = self.create_swarm_network(swarm, network).await {
                problems.push(format!("{:#}", error.context(unusable(network))));
            }
        }
        Ok(problems)
    }

    /// Removes the networks of a swarm whose last manager was this host, once they are unused. `current` is
    /// the swarm that it manages now, with its networks, which don't wait for that.
    pub(super) async fn remove_networks_of_ended_swarm(
        &self,
        current: Option<(&str, &[client::Network])>,
    ) -> Result<()> {
        let ended = self.store.read(|records| records.only_manager_of.clone());
        let Some(swarm) = ended.filter(|ended| current.is_none_or(|(id, _)| id != ended)) else {
            return Ok(());
        };
        let (mut is_done, deadline) = (true, Instant::now() + EVICTION_DELAY);
        for network in self.agent.cluster.networks() {
            if network.swarm_ids().is_some_and(|(its, _)| its == swarm) {
                let is_in_the_way = current
                    .is_some_and(|(_, theirs)| theirs.iter().any(|new| blocks(&network, new)));
                let removed = if is_in_the_way {
                    self.evict(&network, deadline).await
                } else {
                    self.remove_swarm_network(&network).await
                };
                is_done &= removed.is_ok();
            }
        }
        self.store.change(|records| {
            records.only_manager_of.take_if(|_| is_done);
            Ok(())
        })
    }

    /// Confirms that Swarm has removed a network. Without a leader, Docker silently leaves Swarm's
    /// networks out, and a network that is removed by mistake would come back without its policies.
    async fn is_removed(&self, swarm: &str, id: &str) -> Result<bool> {
        let is_missing = self.client.network(id).await?.is_none();
        let cluster = self.client.swarm().await?.cluster;
        Ok(is_missing && cluster.is_some_and(|it| it.id == swarm))
    }

    async fn remove_swarm_network(&self, network: &Network) -> Result<(), Error> {
        // Another manager may have removed it, and given its name to a new one.
        self.agent.cluster.refresh().await?;
        let is_there = |state: &ClusterState| state.network(network.vni) == Some(network);
        if !self.agent.cluster.state(is_there) {
            return Ok(());
        }
        match self.agent.cluster.network_remove(&network.name).await {
            Ok(()) => {
                tracing::info!(network = %network.name, "removed a network, because it was removed from Swarm")
            }
            Err(Error::Refused(Refusal::NoNetwork(_))) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Removes a network as soon as its tasks are gone, or at the deadline in spite of them.
    async fn evict(&self, network: &Network, deadline: Instant) -> Result<(), Error> {
        let cluster = &self.agent.cluster;
        loop {
            let changed = cluster.state_changed();
            if !cluster.state(|state| state.is_in_use(network.vni)) {
                return self.remove_swarm_network(network).await;
            }
            if timeout_at(deadline.into(), changed).await.is_err() {
                tracing::warn!(network = %network.name, "detaching the last tasks of a removed network, because a new network needs its name or subnet");
                return cluster.network_evict(network).await;
            }
        }
    }

    async fn create_swarm_network(&self, swarm: &str, theirs: &client::Network) -> Result<()> {
        let cluster = &self.agent.cluster;
        let exists = || cluster.state(|state| find(state, &theirs.id).is_some());
        if exists() {
            return Ok(());
        }
        let created = async {
            let mut spec = cluster.state(|state| spec_for(state, theirs))?;
            // It may have been switched before the cluster lost it.
            let was_encrypted = |it: &Records| {
                it.networks
                    .get(&theirs.id)
                    .is_some_and(|it| it.spec.encrypted)
            };
            spec.encrypted |= self.store.read(was_encrypted);
            let ids = format!("{swarm}/{}", theirs.id);
            spec.labels.insert(SWARM_LABEL.to_owned(), ids);
            self.agent.create_network(spec).await
        };
        match created.await {
            Ok(network) => tracing::info!(network = %network.name, "created a network for Swarm"),
            // Another manager may have been faster.
            Err(_) if cluster.refresh().await.is_ok() && exists() => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }
}

/// The cluster's network for the one with Swarm's `id`.
pub fn find<'a>(state: &'a ClusterState, id: &str) -> Option<&'a Network> {
    let is_its = |network: &&Network| network.swarm_ids().is_some_and(|(_, its)| its == id);
    state.networks().find(is_its)
}

/// Describes the options of Swarm's networks that have no effect.
pub(super) fn option_warnings(state: &ClusterState, theirs: &[client::Network]) -> Vec<String> {
    let of = |it: &client::Network| Some(options_of(it).ok()?.warnings(find(state, &it.id)?));
    theirs.iter().filter_map(of).flatten().collect()
}

/// Whether a network of the cluster has the name, subnet or VNI that one of Swarm's needs.
fn blocks(ours: &Network, theirs: &client::Network) -> bool {
    let overlaps = theirs.subnets().any(|subnet| overlap(subnet, ours.subnet));
    theirs.driver == SWARM_DRIVER
        && options_of(theirs).is_ok_and(|wanted| {
            overlaps
                || wanted.vni == Some(ours.vni)
                || is_same_name(wanted.name.as_ref().unwrap_or(&theirs.name), &ours.name)
        })
}

fn options_of(theirs: &client::Network) -> Result<Wanted> {
    Wanted::parse(&[(GENERIC.to_owned(), json!(theirs.options))].into())
}

/// The beginning of the error for a network that the cluster can't have.
pub(super) fn unusable(theirs: &client::Network) -> String {
    format!("tasks can't use network '{}'", theirs.name)
}

/// The request that creates the cluster's network for one of Swarm's, or why there can't be one.
pub(super) fn spec_for(state: &ClusterState, theirs: &client::Network) -> Result<NetworkSpec> {
    let again = format!(
        "run 'docker network rm {}', and create it again",
        theirs.name
    );
    ensure!(
        !theirs.ingress,
        "--ingress needs Docker's own driver: {again} with -d overlay"
    );
    let wanted = options_of(theirs)?;
    let name = wanted.name.unwrap_or_else(|| theirs.name.clone());
    check_name(&name)?;
    if state.find_network(&name).is_some() {
        bail!(
            "the cluster has another network '{name}': remove that with 'overlay-dp network rm \
             {name}', or {again} with -o {NETWORK_OPTION}=OTHER"
        );
    }
    // On a node with tasks, Docker also lists the IPv6 subnet that it has chosen by itself.
    let pools = theirs.ipam.config.iter().flatten();
    let pools: Vec<_> = pools.filter(|pool| !pool.subnet.contains(':')).collect();
    let [pool] = pools[..] else {
        bail!("it needs exactly one IPv4 subnet: {again} with one --subnet");
    };
    let subnet = pool.subnet.parse().context("its subnet")?;
    let overlaps = |other: &&Network| other.subnets().any(|it| overlap(it.subnet, subnet));
    if let Some(other) = state.networks().find(overlaps) {
        bail!(
            "its subnet {subnet} overlaps the cluster's network '{}': {again} with another --subnet",
            other.name
        );
    }
    let (mut labels, ingress) = (wanted.labels, wanted.ingress.unwrap_or(Ingress::Overlay));
    labels.insert(INGRESS_LABEL.to_owned(), ingress.name().to_owned());
    Ok(NetworkSpec {
        name,
        subnets: vec![subnet],
        gateways: pool.gateway.parse().into_iter().collect(),
        ipv6: theirs.enable_ipv6,
        vni: wanted.vni,
        internal: theirs.internal,
        encrypted: wanted.encrypted,
        multicast: wanted.multicast,
        policy_default: wanted.policy_default,
        labels,
        ..NetworkSpec::default()
    })
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn spec(more: Value) -> Result<NetworkSpec> {
        let pools =
            json!([{"Subnet": "10.0.1.0/28", "Gateway": "10.0.1.9"}, {"Subnet": "fd00::/64"}]);
        let mut network = json!({"Name": "net", "IPAM": {"Config": pools}});
        for (key, value) in more.as_object().unwrap() {
            network[key] = value.clone();
        }
        spec_for(&ClusterState::default(), &serde_json::from_value(network)?)
    }

    #[test]
    fn swarms_options_carry_over() {
        let options = json!({"encrypted": "", NETWORK_OPTION: "other"});
        let wanted = NetworkSpec {
            name: "other".to_owned(),
            subnets: vec!["10.0.1.0/28".parse().unwrap()],
            gateways: vec!["10.0.1.9".parse().unwrap()],
            ipv6: true,
            internal: true,
            encrypted: true,
            labels: [(INGRESS_LABEL.to_owned(), "overlay-dp".to_owned())].into(),
            ..NetworkSpec::default()
        };
        let given = json!({"Options": options, "Internal": true, "EnableIPv6": true});
        assert_eq!(spec(given).unwrap(), wanted);
    }

    #[test]
    fn what_cant_take_effect_is_refused() {
        let two = json!({"Config": [{"Subnet": "10.0.1.0/24"}, {"Subnet": "10.0.2.0/24"}]});
        for (given, words) in [
            (json!({"Ingress": true}), "-d overlay"),
            (json!({"IPAM": two}), "one --subnet"),
            (json!({"Options": {"encrypted": "ture"}}), "true or false"),
            (
                json!({"Options": {INGRESS_LABEL: "ours"}}),
                "overlay-dp or docker",
            ),
        ] {
            let error = spec(given).unwrap_err().to_string();
            assert!(error.contains(words), "{error}");
        }
    }
}
