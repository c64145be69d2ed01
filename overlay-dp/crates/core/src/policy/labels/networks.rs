//! Finds the network that a label's `--network` names.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use super::{is_similar, qualified};
use crate::model::is_same_name;

/// One of the networks of a Docker container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DockerNetwork {
    /// Its name in Docker.
    pub name: String,
    /// Its name in the file of the container's stack or project. Docker doesn't record that for an external
    /// network, nor for a stack's network with `name:`.
    pub key: Option<String>,
    /// Whether the container's stack or project has created it.
    pub is_in_stack: bool,
    /// Whether it has another driver than ours.
    pub is_foreign: bool,
    /// Whether it keeps its containers from reaching each other.
    pub isolates_peers: bool,
    /// Whether it is a LAN, as with macvlan and ipvlan. All its peers are outside then.
    pub is_lan: bool,
    /// Whether the container has given it a `gw-priority`, which changes Docker's order of the networks.
    pub has_priority: bool,
    /// Its subnets.
    pub subnets: Vec<IpNetwork>,
    /// Its gateways. On a bridge, they are the host's addresses.
    pub gateways: Vec<IpAddr>,
    /// The container's addresses, once it runs.
    pub ips: Vec<IpAddr>,
}

/// What a name stands for.
#[derive(Debug, PartialEq, Eq)]
pub enum NamedNetwork<'a> {
    /// One of the container's networks.
    Attached(&'a DockerNetwork),
    /// The only one of several that can have this name in the file. The name may also be a mistake.
    Presumed(&'a DockerNetwork),
    /// The cluster's network with this subnet, which the container is not known to be on.
    Other(IpNetwork),
}

impl DockerNetwork {
    /// Whether it leads to containers, which policies only filter on our own networks.
    pub fn reaches_containers(&self) -> bool {
        !self.isolates_peers && !self.is_lan
    }

    /// Whether an address is in one of its subnets.
    pub fn contains(&self, ip: IpAddr) -> bool {
        self.subnets.iter().any(|subnet| subnet.contains(ip))
    }
}

/// Finds the network with this name in the file, in Docker or in the cluster. `subnet_of` looks one up in the
/// cluster.
///
/// # Errors
/// Returns the cause and the remedy if the name fits none of our networks, or several.
pub fn find_network<'a>(
    name: &str,
    stack: Option<&str>,
    attached: &'a [DockerNetwork],
    subnet_of: impl Fn(&str) -> Option<IpNetwork>,
) -> Result<NamedNetwork<'a>, String> {
    let ours = || attached.iter().filter(|network| !network.is_foreign);
    let in_cluster = subnet_of(name);
    let exact = attached
        .iter()
        .find(|network| network.key.iter().any(|key| is_same_name(key, name)))
        .or_else(|| {
            attached
                .iter()
                .find(|network| is_same_name(&network.name, name))
        })
        .or_else(|| {
            ours().find(|network| in_cluster.is_some_and(|subnet| network.contains(subnet.ip())))
        });
    let in_file = || {
        let unattached = subnet_of(&qualified(stack?, name)).map(NamedNetwork::Other);
        unattached.or_else(|| find_renamed(name, attached))
    };
    let found = exact
        .map(NamedNetwork::Attached)
        .or_else(in_file)
        .or(in_cluster.map(NamedNetwork::Other));
    let name = name.escape_debug();
    match found {
        Some(NamedNetwork::Attached(network) | NamedNetwork::Presumed(network))
            if network.is_foreign =>
        {
            Err(format!(
                "network '{name}' has another driver, so policies don't apply to it: use an \
                 overlay-dp driver for that network"
            ))
        }
        Some(found) => Ok(found),
        None => {
            let names = Vec::from_iter(
                ours().map(|network| network.key.as_deref().unwrap_or(&network.name)),
            );
            Err(format!(
                "the container has no network '{name}': omit --network, or use one of [{}]",
                names.join(", ")
            ))
        }
    }
}

/// Chooses among the networks whose names in the file are unknown.
fn find_renamed<'a>(name: &str, attached: &'a [DockerNetwork]) -> Option<NamedNetwork<'a>> {
    let renamed = Vec::from_iter(attached.iter().filter(|network| network.key.is_none()));
    let alike = Vec::from_iter(renamed.iter().filter(|network| network.name.contains(name)));
    let mut keys = attached.iter().flat_map(|network| &network.key);
    let may_be_typo =
        keys.any(|key| is_similar(key, name) || key.starts_with(name) || name.starts_with(key));
    let has_choice = attached
        .iter()
        .filter(|network| !network.is_foreign)
        .count()
        > 1;
    match (&renamed[..], &alike[..]) {
        _ if may_be_typo => None,
        (_, [only]) => Some(NamedNetwork::Attached(only)),
        ([only], _) if !has_choice => Some(NamedNetwork::Attached(only)),
        ([only], _) if only.is_in_stack => Some(NamedNetwork::Presumed(only)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The cluster has an unrelated network `back`.
    fn found(name: &str, attached: &[&str]) -> String {
        let network = |name: &&str| DockerNetwork {
            name: (*name).to_owned(),
            key: name.strip_prefix("shop_").map(str::to_owned),
            is_in_stack: *name != "external",
            is_foreign: *name == "shop_default",
            ..DockerNetwork::default()
        };
        let attached = Vec::from_iter(attached.iter().map(network));
        let subnet_of = |name: &str| "10.9.0.0/24".parse().ok().filter(|_| name == "back");
        match find_network(name, Some("shop"), &attached, subnet_of) {
            Ok(NamedNetwork::Attached(network)) => network.name.clone(),
            Ok(NamedNetwork::Presumed(network)) => format!("{}?", network.name),
            Ok(NamedNetwork::Other(_)) => "other".to_owned(),
            Err(_) => "refused".to_owned(),
        }
    }

    #[test]
    fn a_name_is_found_in_the_file_first_and_a_typo_is_refused() {
        assert_eq!(found("back", &["shop_front", "shop_back"]), "shop_back");
        assert_eq!(found("back", &["staging"]), "staging");
        assert_eq!(found("back", &["prod-front", "prod-back"]), "prod-back");
        assert_eq!(found("back", &["shop_front", "staging"]), "staging?");
        assert_eq!(found("back", &["shop_front"]), "other");
        assert_eq!(found("fornt", &["shop_front", "staging"]), "refused");
        assert_eq!(found("inner", &["shop_front", "external"]), "refused");
        assert_eq!(found("inner", &["one", "two"]), "refused");
        assert_eq!(found("default", &["shop_default", "external"]), "refused");
    }
}
