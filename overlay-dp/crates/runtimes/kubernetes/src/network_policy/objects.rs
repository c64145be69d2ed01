//! The parts of pods, namespaces and policies that decide who may reach whom.

use std::collections::BTreeMap;
use std::net::IpAddr;

use overlay_common::policy::Direction;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::selector::Selector;
use crate::{Object, or_default};

pub type Labels = BTreeMap<String, String>;

/// Identifies an object. Keys are ordered by namespace, so objects of the same one are adjacent.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key {
    /// Empty for a namespace itself.
    pub namespace: String,
    pub name: String,
}

impl Key {
    pub fn of<S, U>(object: &Object<S, U>) -> Key {
        Key {
            namespace: object.metadata.namespace.clone(),
            name: object.metadata.name.clone(),
        }
    }
}

/// Returns the objects of one namespace.
pub fn of_namespace<'a, T>(
    all: &'a BTreeMap<Key, T>,
    namespace: &str,
) -> impl Iterator<Item = (&'a Key, &'a T)> {
    let first = Key {
        namespace: namespace.to_owned(),
        name: String::new(),
    };
    all.range(first..)
        .take_while(move |(key, _)| key.namespace == namespace)
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pod {
    pub uid: String,
    /// The UID that kubelet uses, if this is a static pod.
    pub static_uid: Option<String>,
    pub labels: Labels,
    /// Only ports that have names.
    pub ports: Vec<NamedPort>,
    /// Its addresses, once the API server knows them.
    pub ips: Vec<IpAddr>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct NamedPort {
    pub name: String,
    pub protocol: Protocol,
    pub port: u16,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum Protocol {
    #[default]
    Tcp,
    Udp,
    Sctp,
    /// Any other protocol. Policies can't refer to it.
    #[serde(other)]
    Other,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodSpec {
    host_network: bool,
    containers: Vec<Container>,
    #[serde(deserialize_with = "or_default")]
    init_containers: Vec<Container>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Container {
    /// `Always` makes an init container a sidecar, which serves as long as the pod runs.
    restart_policy: String,
    #[serde(deserialize_with = "or_default")]
    ports: Vec<ContainerPort>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ContainerPort {
    name: String,
    container_port: u16,
    protocol: Protocol,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct PodStatus {
    #[serde(rename = "podIPs", deserialize_with = "or_default")]
    pod_ips: Vec<PodIp>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct PodIp {
    ip: String,
}

impl Pod {
    /// Whether a runtime that gives this UID means this pod, not an earlier one with the same name.
    pub fn is(&self, uid: Option<&str>) -> bool {
        uid.is_none_or(|uid| uid == self.uid || Some(uid) == self.static_uid.as_deref())
    }
}

impl From<Object<PodSpec, PodStatus>> for Pod {
    fn from(object: Object<PodSpec, PodStatus>) -> Pod {
        let sidecars = object.spec.init_containers.into_iter();
        let sidecars = sidecars.filter(|container| container.restart_policy == "Always");
        let containers = object.spec.containers.into_iter().chain(sidecars);
        let named = containers.flat_map(|container| container.ports);
        let ips = object.status.pod_ips.iter();
        Pod {
            uid: object.metadata.uid,
            static_uid: object.metadata.annotations.static_uid,
            labels: object.metadata.labels,
            ports: named
                .filter(|port| !port.name.is_empty())
                .map(|port| NamedPort {
                    name: port.name,
                    protocol: port.protocol,
                    port: port.container_port,
                })
                .collect(),
            // With `hostNetwork`, the addresses are the node's.
            ips: match object.spec.host_network {
                true => Vec::new(),
                false => ips.filter_map(|ip| ip.ip.parse().ok()).collect(),
            },
        }
    }
}

/// Of a namespace, only the labels matter.
impl From<Object<IgnoredAny>> for Labels {
    fn from(object: Object<IgnoredAny>) -> Labels {
        object.metadata.labels
    }
}

/// `NetworkPolicySpec` of networking.k8s.io/v1.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Policy {
    #[serde(deserialize_with = "or_default")]
    pub pod_selector: Selector,
    #[serde(deserialize_with = "or_default")]
    pub ingress: Vec<Rule>,
    #[serde(deserialize_with = "or_default")]
    pub egress: Vec<Rule>,
    #[serde(deserialize_with = "or_default")]
    policy_types: Vec<String>,
}

impl From<Object<Policy>> for Policy {
    fn from(object: Object<Policy>) -> Policy {
        object.spec
    }
}

impl Policy {
    /// Whether the policy isolates the pods that it selects: in this direction, they only exchange
    /// what policies allow.
    pub fn is_about(&self, direction: Direction) -> bool {
        let named = |name: &str| self.policy_types.iter().any(|kind| kind == name);
        match direction {
            Direction::Ingress => self.policy_types.is_empty() || named("Ingress"),
            Direction::Egress if self.policy_types.is_empty() => !self.egress.is_empty(),
            Direction::Egress => named("Egress"),
        }
    }

    pub fn rules(&self, direction: Direction) -> &[Rule] {
        match direction {
            Direction::Ingress => &self.ingress,
            Direction::Egress => &self.egress,
        }
    }
}

/// Allows these peers on these ports. An empty list means all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Deserialize)]
#[serde(default)]
pub struct Rule {
    #[serde(alias = "from", alias = "to", deserialize_with = "or_default")]
    pub peers: Vec<Peer>,
    #[serde(deserialize_with = "or_default")]
    pub ports: Vec<PolicyPort>,
}

/// Pods or addresses. If no known field is set, this matches nobody.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Peer {
    pub pod_selector: Option<Selector>,
    /// If absent, only pods of the policy's own namespace match.
    pub namespace_selector: Option<Selector>,
    pub ip_block: Option<IpBlock>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Deserialize)]
#[serde(default)]
pub struct IpBlock {
    pub cidr: String,
    #[serde(deserialize_with = "or_default")]
    pub except: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PolicyPort {
    #[serde(deserialize_with = "or_default")]
    pub protocol: Protocol,
    /// All ports if absent.
    pub port: Option<PortRef>,
    /// The last port of a range.
    pub end_port: Option<u16>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Deserialize)]
#[serde(untagged)]
pub enum PortRef {
    Number(u16),
    /// A name from the receiving pod's list of ports.
    Name(String),
}
