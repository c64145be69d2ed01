//! Translates one of Swarm's networks into one of the cluster. No I/O.

use anyhow::{Context as _, Result, bail, ensure};
use overlay_core::cluster_state::{ClusterState, Command, NetworkSpec, Secrets, StateMachine};
use overlay_core::model::{
    Host, HostId, INGRESS_LABEL, Ingress, Network, SWARM_LABEL, check_name, is_same_name, overlap,
};
use overlay_core::shell;

use crate::options::Wanted;
use crate::{NETWORK_OPTION, SWARM_DRIVER, client};

/// The cluster's network for the one with Swarm's `id`.
pub fn find<'a>(state: &'a ClusterState, id: &str) -> Option<&'a Network> {
    let is_its = |network: &&Network| network.swarm_ids().is_some_and(|(_, its)| its == id);
    state.networks().find(is_its)
}

/// Describes the options of Swarm's networks that have no effect.
pub fn option_warnings(state: &ClusterState, theirs: &[client::Network]) -> Vec<String> {
    let of = |it: &client::Network| Some(Wanted::of(it).ok()?.warnings(find(state, &it.id)?));
    theirs.iter().filter_map(of).flatten().collect()
}

/// Whether a network of the cluster has the name, subnet or VNI that one of Swarm's needs.
pub fn blocks(ours: &Network, theirs: &client::Network) -> bool {
    let overlaps = theirs.subnets().any(|subnet| overlap(subnet, ours.subnet));
    theirs.driver == SWARM_DRIVER
        && Wanted::of(theirs).is_ok_and(|wanted| {
            overlaps
                || wanted.vni == Some(ours.vni)
                || is_same_name(wanted.name.as_ref().unwrap_or(&theirs.name), &ours.name)
        })
}

/// The beginning of the error for a network that the cluster can't have.
pub fn unusable(theirs: &client::Network) -> String {
    format!("tasks can't use network '{}'", theirs.name)
}

/// The request that creates the cluster's network for one of Swarm's, or why there can't be one.
pub fn spec_for(state: &ClusterState, theirs: &client::Network) -> Result<NetworkSpec> {
    let again = format!(
        "run 'docker network rm {}', and create it again",
        shell::quote(&theirs.name)
    );
    ensure!(
        !theirs.ingress,
        "--ingress needs Docker's own driver: {again} with -d overlay"
    );
    let wanted = Wanted::of(theirs)?;
    let name = wanted.name.unwrap_or_else(|| theirs.name.clone());
    check_name(&name)?;
    if state.find_network(&name).is_some() {
        bail!(
            "the cluster has another network '{name}': remove that with 'overlay-dp network rm \
             {name}', or {again} with -o {NETWORK_OPTION}=OTHER"
        );
    }
    // On a node with tasks, Docker also lists the IPv6 subnet that it has chosen by itself.
    let pools = theirs.ipam.config.iter();
    let pools: Vec<_> = pools.filter(|pool| !pool.subnet.contains(':')).collect();
    let [pool] = pools[..] else {
        bail!("it needs exactly one IPv4 subnet: {again} with one --subnet");
    };
    let subnet = pool.subnet.parse().context("its subnet")?;
    let overlaps = |other: &&Network| other.subnets().any(|it| overlap(it.subnet, subnet));
    if let Some(other) = state.networks().find(overlaps) {
        bail!(
            "its subnet {subnet} overlaps the cluster's network '{}': {again} with another \
             --subnet",
            other.name
        );
    }
    let (mut labels, ingress) = (wanted.labels, wanted.ingress.unwrap_or(Ingress::Overlay));
    labels.insert(INGRESS_LABEL.to_owned(), ingress.name().to_owned());
    Ok(NetworkSpec {
        name,
        subnets: vec![subnet],
        gateways: pool.gateway.parse().into_iter().collect(),
        ipv6: theirs.enable_ipv6 || wanted.ipv6,
        vni: wanted.vni,
        internal: theirs.internal,
        encrypted: wanted.encrypted,
        multicast: wanted.multicast,
        policy_default: wanted.policy_default,
        labels,
        ..NetworkSpec::default()
    })
}

/// For each of these networks of Swarm, why an empty cluster would refuse it after those before it.
pub fn network_refusals(networks: &[client::Network]) -> Vec<Option<String>> {
    let host = Host {
        id: HostId(1),
        name: "host".to_owned(),
        vtep: [192, 0, 2, 1].into(),
        data_port: 1,
        esp_port: 2,
        control_port: 3,
        gossip_port: 4,
        manager: true,
    };
    let mut managers = StateMachine::new(host, Secrets::default(), [0xfd; 6], 1);
    let mut create = |index: u64, network| {
        let mut spec = spec_for(managers.state(), network)?;
        spec.labels
            .insert(SWARM_LABEL.to_owned(), format!("swarm/{index}"));
        anyhow::Ok(managers.apply(
            index,
            &Command::NetworkCreate {
                spec,
                avoid: Vec::new(),
            },
        )?)
    };
    // The remedies are for networks that exist.
    let cause = |error: String| {
        error
            .split(": run 'docker network rm")
            .next()
            .map(str::to_owned)
    };
    (1..)
        .zip(networks)
        .map(|(index, network)| cause(format!("{:#}", create(index, network).err()?)))
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use serde_json::json;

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
        for (value, ipv6) in [("true", true), ("", true), ("false", false)] {
            let given = json!({"Options": {crate::IPV6_OPTION: value}});
            assert_eq!(spec(given).unwrap().ipv6, ipv6);
        }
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
