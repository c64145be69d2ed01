//! Reads a service's published ports, and finds those that would answer at more addresses than were meant.

use std::net::IpAddr;

use overlay_core::model::Ingress;
use overlay_core::policy::{PolicyProtocol, PortRange};
use overlay_docker::{BIND, bound_port};
use serde_json::Value;

use super::file::{Deployer, Service, Stack, scalar};

/// An entry of `ports`.
#[derive(Clone, Debug)]
pub struct Port {
    /// The host's address, unless it stands for all.
    address: Option<IpAddr>,
    /// The host's ports, unless Docker chooses them.
    published: Option<PortRange>,
    /// The container's ports.
    pub target: PortRange,
    /// Their protocol.
    pub protocol: PolicyProtocol,
    /// Whether it has `mode: host`.
    pub is_host_mode: bool,
}

impl Port {
    /// Reads the short or the long form.
    pub fn parse(value: &Value) -> Option<Port> {
        let field = |key| scalar(&value[key]).unwrap_or_default();
        let text = scalar(value).unwrap_or_else(|| {
            format!(
                "{}:{}:{}",
                field("host_ip"),
                field("published"),
                field("target")
            )
        });
        let (ports, protocol) = text
            .split_once('/')
            .unwrap_or((&text, value["protocol"].as_str().unwrap_or("tcp")));
        let mut parts = ports.rsplitn(3, ':');
        Some(Port {
            target: parts.next()?.parse().ok()?,
            published: parts.next().and_then(|ports| ports.parse().ok()),
            address: parts
                .next()
                .and_then(|ip| ip.trim_matches(['[', ']']).parse().ok())
                .filter(|ip: &IpAddr| !ip.is_unspecified()),
            protocol: protocol.parse().ok()?,
            is_host_mode: value["mode"] == "host",
        })
    }

    /// What is left of this entry without the host's ports of a later one.
    fn without(&self, later: &Port) -> Vec<Port> {
        let (Some(own), Some(taken)) = (self.published, later.published) else {
            return Vec::from_iter((self.published != later.published).then(|| self.clone()));
        };
        let below = taken
            .first
            .checked_sub(1)
            .map(|last| (own.first, last.min(own.last)));
        let above = taken
            .last
            .checked_add(1)
            .map(|first| (first.max(own.first), own.last));
        let target = |port: u16| {
            self.target
                .first
                .saturating_add(port - own.first)
                .min(self.target.last)
        };
        let parts = below
            .into_iter()
            .chain(above)
            .filter(|(first, last)| first <= last);
        parts
            .map(|(first, last)| Port {
                published: Some(PortRange { first, last }),
                target: PortRange {
                    first: target(first),
                    last: target(last),
                },
                ..self.clone()
            })
            .collect()
    }
}

/// Adds a later file's ports. Swarm's client then keeps one entry for each of the host's ports, whatever its protocol.
pub fn merge(ports: &mut Vec<Port>, later: Vec<Port>, deployer: Deployer) {
    if deployer == Deployer::Compose || ports.is_empty() {
        return ports.extend(later);
    }
    for port in std::mem::take(ports).into_iter().chain(later) {
        *ports = ports
            .iter()
            .flat_map(|earlier| earlier.without(&port))
            .collect();
        ports.push(port);
    }
}

/// Whether overlay-dp serves a service's ports in ingress mode.
pub fn has_our_ingress(stack: &Stack, service: &Service) -> bool {
    stack.networks_of(service).any(|(_, network)| {
        network.is_ours()
            && !network.is_internal
            && network
                .wanted()
                .is_ok_and(|wanted| wanted.ingress != Some(Ingress::Docker))
    })
}

/// Describes the addresses and labels that would not limit a port.
pub fn mistakes(stack: &Stack, service: &Service) -> Vec<String> {
    let keys = service.deploy_labels.keys();
    let labels = keys.filter_map(|key| Some((key, bound_port(key)?)));
    if stack.deployer == Deployer::Compose {
        return labels
            .map(|(key, _)| {
                format!(
                    "Compose ignores the label {key}: put the address before the port, as in \
                     127.0.0.1:8080:80"
                )
            })
            .collect();
    }
    let mut all = Vec::new();
    for (key, number) in labels.clone() {
        let is_covered = |port: &&Port| {
            number.is_none_or(|number| port.published.is_some_and(|range| range.contains(number)))
        };
        let covered = Vec::from_iter(service.ports.iter().filter(is_covered));
        all.push(if covered.is_empty() {
            format!(
                "the label {key} limits nothing: name a port that it publishes on the hosts, not \
                 the container's"
            )
        } else if covered.iter().any(|port| port.is_host_mode) {
            format!(
                "the label {key} doesn't apply with 'mode: host', so such a port is public: \
                 remove the mode, or name another port in the label"
            )
        } else if !has_our_ingress(stack, service) {
            format!(
                "Docker's ingress serves its ports, and ignores the label {key}: add one of our \
                 networks that isn't internal"
            )
        } else {
            continue;
        });
    }
    for port in &service.ports {
        let is_bound = |number| {
            labels
                .clone()
                .any(|(_, bound)| bound.is_none() || bound == number)
        };
        let open = match port.published {
            Some(range) => (range.first..=range.last)
                .find(|number| !is_bound(Some(*number)))
                .map(|number| format!(".{number}")),
            None => (!is_bound(None)).then(String::new),
        };
        all.extend(port.address.zip(open).map(|(address, suffix)| {
            format!(
                "Swarm ignores the address {address} in 'ports', so that port is public: add \
                 '{BIND}{suffix}: {address}' to deploy.labels"
            )
        }));
    }
    all
}
