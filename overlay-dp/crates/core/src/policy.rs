//! Policies, which control what the endpoints of a network may receive and send, and rate limits. All hosts
//! agree on the policies. A container's rate limit is known only to its own host.

mod applicable;
mod default_action;
mod dns_rules;
mod domain;
pub mod labels;
mod ports;
mod suggest;
#[cfg(test)]
mod tests;

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnetwork::IpNetwork;
use overlay_common::policy::{Direction, ICMP};
use overlay_common::wire::{PROTO_TCP, PROTO_UDP};
use serde::{Deserialize, Serialize, Serializer};

use crate::fnv::fnv1a_32;
use crate::format::{self, Since};
use crate::model::{Stack, Vni, check_name, is_same_name, placeholder};
use crate::rules::{Effect, Peer, Ports, Rule};
use crate::text::string_conversions;

pub use applicable::Applicable;
pub use default_action::DefaultAction;
pub use dns_rules::{DNS_PORT, DnsRules};
pub use domain::{DomainPattern, Resolved};
pub use ports::{PortList, PortOption, PortRange};
pub use suggest::{Connection, suggest};

/// A named rule for a network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    /// The policy's name, unique in the cluster.
    pub name: String,
    /// The VNI of the network whose endpoints the policy protects.
    pub vni: Vni,
    /// The rule itself.
    pub rule: PolicyRule,
}

/// The rule of a policy: which traffic it matches, and what happens to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyRule {
    /// The destination.
    #[serde(default)]
    pub to: Selector,
    /// The source.
    #[serde(default)]
    pub from: Selector,
    /// The protocol; any if absent.
    pub protocol: Option<PolicyProtocol>,
    /// The destination ports; any if absent.
    pub ports: Option<PortList>,
    /// Whether matching traffic is allowed.
    #[serde(default)]
    pub action: PolicyAction,
    /// Which end of the traffic the rule applies to.
    #[serde(default, with = "Since::<8>")]
    pub direction: PolicyDirection,
    /// Whether it is in audit mode: it neither opens nor drops anything, but shows what it would drop.
    #[serde(default, with = "Since::<9>")]
    pub audit: bool,
}

/// Which end of the traffic a rule applies to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PolicyDirection {
    /// To what the destination containers receive.
    #[default]
    Ingress,
    /// To what the source containers send.
    Egress,
}

impl PolicyDirection {
    /// The name in output.
    pub const fn name(self) -> &'static str {
        match self {
            PolicyDirection::Ingress => "ingress",
            PolicyDirection::Egress => "egress",
        }
    }
}

impl From<Direction> for PolicyDirection {
    fn from(direction: Direction) -> PolicyDirection {
        match direction {
            Direction::Ingress => PolicyDirection::Ingress,
            Direction::Egress => PolicyDirection::Egress,
        }
    }
}

impl From<PolicyDirection> for Direction {
    fn from(direction: PolicyDirection) -> Direction {
        match direction {
            PolicyDirection::Ingress => Direction::Ingress,
            PolicyDirection::Egress => Direction::Egress,
        }
    }
}

/// Selects the source or the destination of traffic.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(try_from = "String")]
pub enum Selector {
    /// Everything.
    #[default]
    Any,
    /// The tasks of a service.
    Service(String),
    /// The container with this name.
    Container(String),
    /// Everything with an address in this range.
    Addresses(IpNetwork),
    /// The hosts themselves, and traffic that they forward from outside the network.
    Outside,
    /// The addresses that the container has resolved from these names.
    Dns(DomainPattern),
    /// The containers of the Swarm stack or Compose project with this name.
    Stack(String),
}

/// A protocol that rules can distinguish.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PolicyProtocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
    /// ICMP and ICMPv6.
    Icmp,
}

/// What happens to traffic that a rule matches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PolicyAction {
    /// It is allowed, unless another rule denies it.
    #[default]
    Allow,
    /// It is dropped.
    Deny,
}

impl PolicyAction {
    /// The name in commands and output.
    pub const fn name(self) -> &'static str {
        match self {
            PolicyAction::Allow => "allow",
            PolicyAction::Deny => "deny",
        }
    }
}

impl PolicyProtocol {
    /// All protocols, in the order of output.
    pub(crate) const ALL: [Self; 3] = [Self::Tcp, Self::Udp, Self::Icmp];

    /// The name in commands and output.
    pub const fn name(self) -> &'static str {
        match self {
            PolicyProtocol::Tcp => "tcp",
            PolicyProtocol::Udp => "udp",
            PolicyProtocol::Icmp => "icmp",
        }
    }
}

impl FromStr for PolicyProtocol {
    type Err = PolicyError;

    fn from_str(text: &str) -> Result<PolicyProtocol, PolicyError> {
        PolicyProtocol::ALL
            .into_iter()
            .find(|protocol| protocol.name().eq_ignore_ascii_case(text))
            .ok_or_else(|| {
                if text.contains(',') {
                    PolicyError::SeveralProtocols
                } else {
                    PolicyError::Protocol(text.to_owned())
                }
            })
    }
}

/// Why a rule is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum PolicyError {
    /// Not a selector.
    #[error(
        "'{0}' is neither a source nor a destination: use any, service:NAME, stack:NAME, \
         container:NAME, dns:NAME, outside, or an address such as 10.0.0.0/24"
    )]
    Selector(String),
    /// Not a port or a range of ports.
    #[error(
        "'{0}' is not a port: use 1 to 65535, a range such as 8000-8010, or a list such as 80,443"
    )]
    Ports(String),
    /// Ports without a protocol that has ports.
    #[error("--port needs the protocol tcp or udp: add --proto tcp or --proto udp, or omit --port")]
    NoPorts,
    /// An ingress policy for what is outside.
    #[error(
        "--to outside needs --egress: other policies control who reaches a network's containers"
    )]
    ToOutside,
    /// An address range with host bits set.
    #[error("{0} has host bits set: use {1}")]
    HostBits(IpNetwork, IpNetwork),
    /// An egress policy for what is outside.
    #[error("--from outside is not possible with --egress, which controls what containers send")]
    FromOutside,
    /// Not a [`DomainPattern`].
    #[error(
        "'{0}' is not a DNS name: use a full name such as dns:api.example.com, or dns:*.example.com"
    )]
    Domain(String),
    /// A DNS name that is not the destination of an egress policy.
    #[error("dns:NAME is only possible in --to, with --egress")]
    DomainNeedsEgress,
    /// A DNS name in a deny policy.
    #[error(
        "dns:NAME can't be denied, because the agent can't know all addresses of a name: allow \
         the other names instead"
    )]
    DomainDenied,
    /// Not a [`PolicyProtocol`].
    #[error("'{0}' is not a protocol: use tcp, udp or icmp")]
    Protocol(String),
    /// Ports of different protocols.
    #[error("a policy has only one protocol: use a separate policy for each protocol")]
    SeveralProtocols,
    /// A list of ports that is too long.
    #[error(
        "a policy has at most {} ports or ranges: use wider ranges, or more policies",
        ports::MAX_RANGES
    )]
    TooManyPorts,
}

impl Policy {
    /// [`Policy::compiled`], with the addresses that a container has resolved from its DNS name.
    pub fn compiled_with(&self, resolved: Option<&Resolved>) -> Rule {
        let mut rule = self.compiled();
        let ips = self.rule.domain().and_then(|name| resolved?.get(name));
        rule.peers
            .extend(ips.into_iter().flatten().map(|ip| Peer::from(*ip)));
        rule
    }

    /// The policy's rule. One whose peer is a container, a stack or a DNS name has no peers yet: only the
    /// tables know what these stand for.
    pub fn compiled(&self) -> Rule {
        let peer = match self.rule.peer() {
            Selector::Any => Some(Peer::Any),
            Selector::Service(name) => Some(Peer::Service(identity(name))),
            Selector::Container(_) | Selector::Stack(_) | Selector::Dns(_) => None,
            Selector::Addresses(net) => Some(canonical(net).into()),
            Selector::Outside => Some(Peer::Outside),
        };
        let ranges = self
            .rule
            .ports
            .as_ref()
            .map_or(&[PortRange::ALL][..], PortList::ranges);
        let ports = self.rule.protocol.map(|protocol| {
            let protocol = protocol.number();
            ranges
                .iter()
                .map(|&range| Ports { protocol, range })
                .collect()
        });
        Rule {
            policy: self.name.clone(),
            peers: peer.into_iter().collect(),
            ports,
            action: match (self.rule.action, self.rule.audit) {
                (PolicyAction::Allow, false) => Effect::Allow,
                (PolicyAction::Deny, false) => Effect::Deny,
                (PolicyAction::Allow, true) => Effect::AuditAllow,
                (PolicyAction::Deny, true) => Effect::AuditDeny,
            },
        }
    }
}

impl PolicyProtocol {
    /// Its number in rules.
    pub const fn number(self) -> u8 {
        match self {
            PolicyProtocol::Tcp => PROTO_TCP,
            PolicyProtocol::Udp => PROTO_UDP,
            PolicyProtocol::Icmp => ICMP,
        }
    }
}

impl Selector {
    /// Whether it selects containers by a name.
    pub const fn names_containers(&self) -> bool {
        matches!(
            self,
            Selector::Service(_) | Selector::Container(_) | Selector::Stack(_)
        )
    }

    /// The range of addresses that this selects, if it selects by address.
    pub fn addresses(&self) -> Option<IpNetwork> {
        match self {
            Selector::Addresses(net) => Some(canonical(net)),
            _ => None,
        }
    }
}

impl PolicyRule {
    /// The rule that allows all traffic of any container with this peer.
    pub fn with_peer(direction: PolicyDirection, peer: Selector) -> PolicyRule {
        let (to, from) = match direction {
            PolicyDirection::Ingress => (Selector::Any, peer),
            PolicyDirection::Egress => (peer, Selector::Any),
        };
        PolicyRule {
            to,
            from,
            protocol: None,
            ports: None,
            action: PolicyAction::Allow,
            direction,
            audit: false,
        }
    }

    /// Sets the containers that the rule applies to.
    pub fn set_subject(&mut self, subject: Selector) {
        match self.direction {
            PolicyDirection::Ingress => self.to = subject,
            PolicyDirection::Egress => self.from = subject,
        }
    }

    /// Sets the protocol and the ports from the values of `--proto` and `--port`.
    ///
    /// # Errors
    /// Same as [`PortOption::with_protocol`].
    pub fn set_ports(
        &mut self,
        protocol: Option<PolicyProtocol>,
        ports: Option<PortOption>,
    ) -> Result<(), PolicyError> {
        let (named, ports) = ports
            .map(|ports| ports.with_protocol(protocol))
            .transpose()?
            .unzip();
        (self.protocol, self.ports) = (named.or(protocol), ports);
        Ok(())
    }

    /// Describes the protocol and the ports, as in `tcp 80,443`.
    pub fn traffic(&self) -> String {
        match (self.protocol, &self.ports) {
            (None, _) => "anything".to_owned(),
            (Some(protocol), None) => protocol.name().to_owned(),
            (Some(protocol), Some(ports)) => format!("{} {ports}", protocol.name()),
        }
    }

    /// The DNS names that the rule allows, if it names any.
    pub const fn domain(&self) -> Option<&DomainPattern> {
        match &self.to {
            Selector::Dns(pattern) => Some(pattern),
            _ => None,
        }
    }

    /// Checks that the rule is valid.
    ///
    /// # Errors
    /// Returns what is wrong with the rule.
    pub fn check(&self) -> Result<(), PolicyError> {
        for selector in [&self.from, &self.to] {
            match selector {
                Selector::Service(name) | Selector::Container(name) | Selector::Stack(name)
                    if check_name(name).is_err() =>
                {
                    return Err(PolicyError::Selector(selector.to_string()));
                }
                Selector::Addresses(net) if net.ip() != net.network() => {
                    let right = IpNetwork::new(net.network(), net.prefix()).unwrap_or(*net);
                    return Err(PolicyError::HostBits(*net, right));
                }
                _ => {}
            }
        }
        if matches!(self.from, Selector::Dns(_)) || matches!(self.subject(), Selector::Dns(_)) {
            return Err(PolicyError::DomainNeedsEgress);
        }
        if self.domain().is_some() && self.action == PolicyAction::Deny {
            return Err(PolicyError::DomainDenied);
        }
        if *self.subject() == Selector::Outside {
            return Err(match self.direction {
                PolicyDirection::Ingress => PolicyError::ToOutside,
                PolicyDirection::Egress => PolicyError::FromOutside,
            });
        }
        match (self.protocol, &self.ports) {
            (_, Some(list))
                if list
                    .ranges()
                    .iter()
                    .any(|range| range.first == 0 || range.first > range.last) =>
            {
                Err(PolicyError::Ports(list.to_string()))
            }
            (None | Some(PolicyProtocol::Icmp), Some(_)) => Err(PolicyError::NoPorts),
            _ => Ok(()),
        }
    }

    /// The containers that the rule applies to.
    pub const fn subject(&self) -> &Selector {
        match self.direction {
            PolicyDirection::Ingress => &self.to,
            PolicyDirection::Egress => &self.from,
        }
    }

    /// The other end of their traffic.
    pub const fn peer(&self) -> &Selector {
        match self.direction {
            PolicyDirection::Ingress => &self.from,
            PolicyDirection::Egress => &self.to,
        }
    }

    /// Whether the rule applies to an endpoint with this name, service, stack and addresses.
    pub fn is_about(
        &self,
        name: &str,
        service: Option<&str>,
        stack: &Stack,
        ips: impl Iterator<Item = IpAddr>,
    ) -> bool {
        match self.subject() {
            Selector::Any => true,
            Selector::Service(name) => service.is_some_and(|service| is_same_name(service, name)),
            Selector::Container(other) => is_same_name(name, other),
            Selector::Stack(name) => stack.is(name),
            Selector::Addresses(net) => { ips }.any(|ip| canonical(net).contains(ip)),
            Selector::Outside | Selector::Dns(_) => false,
        }
    }
}

/// The number that stands for a service in the BPF maps: the same on all hosts, and never 0. Two
/// services may have the same number. This gives nobody more rights, because whoever can choose a
/// service's name to match another's number could also use the other's name.
pub fn identity(service: &str) -> u32 {
    if let Some(identity) = placeholder::service_identity(service) {
        return identity;
    }
    fnv1a_32(service.bytes().map(|byte| byte.to_ascii_lowercase())).max(1)
}

/// A range of IPv4-mapped addresses as the IPv4 range that it stands for. Other ranges stay as they
/// are.
fn canonical(net: &IpNetwork) -> IpNetwork {
    let prefix = net.prefix().checked_sub(96);
    match (net.network().to_canonical(), prefix) {
        (ip @ IpAddr::V4(_), Some(prefix)) => IpNetwork::new(ip, prefix).unwrap_or(*net),
        _ => *net,
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Selector::Any => f.write_str("any"),
            Selector::Service(name) => write!(f, "service:{name}"),
            Selector::Container(name) => write!(f, "container:{name}"),
            Selector::Stack(name) => write!(f, "stack:{name}"),
            Selector::Addresses(net) if is_one(net) => write!(f, "{}", net.ip()),
            Selector::Addresses(net) => write!(f, "{net}"),
            Selector::Outside => f.write_str("outside"),
            Selector::Dns(pattern) => write!(f, "dns:{pattern}"),
        }
    }
}

fn is_one(net: &IpNetwork) -> bool {
    net.prefix() == if net.is_ipv4() { 32 } else { 128 }
}

impl FromStr for Selector {
    type Err = PolicyError;

    fn from_str(text: &str) -> Result<Selector, PolicyError> {
        let named = |name: &str| Some(name.to_owned()).filter(|name| check_name(name).is_ok());
        let selector = match text.split_once(':') {
            _ if text == "any" => Some(Selector::Any),
            _ if text == "outside" => Some(Selector::Outside),
            Some(("service", name)) => named(name).map(Selector::Service),
            Some(("container", name)) => named(name).map(Selector::Container),
            Some(("stack", name)) => named(name).map(Selector::Stack),
            Some(("dns", name)) => {
                let invalid = || PolicyError::Domain(text.to_owned());
                Some(Selector::Dns(
                    DomainPattern::parse(name).ok_or_else(invalid)?,
                ))
            }
            _ => text.parse().ok().map(Selector::Addresses),
        };
        selector.ok_or_else(|| PolicyError::Selector(text.to_owned()))
    }
}

impl Serialize for Selector {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Selector::Container(_) => format::require::<7, S>(&serializer)?,
            Selector::Dns(_) => format::require::<9, S>(&serializer)?,
            Selector::Stack(_) => format::require::<12, S>(&serializer)?,
            _ => {}
        }
        serializer.collect_str(self)
    }
}

string_conversions!(Selector);

/// A limit for the rate at which a container sends or receives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RateLimit {
    /// The rate in bytes per second, never 0.
    pub rate: u64,
    /// The number of bytes that may pass at once after a pause.
    pub burst: u64,
}

/// The smallest burst, in bytes: twice the size of the largest GSO packet.
const LEAST_BURST: u64 = 128 * 1024;

impl RateLimit {
    /// Returns `None` if `rate` is 0. The default burst is what the rate allows in a quarter of a
    /// second. TCP waits almost that long when it has lost its last packets, and then has to catch
    /// up.
    pub fn new(rate: u64, burst: Option<u64>) -> Option<RateLimit> {
        let burst = burst.unwrap_or(rate / 4).max(LEAST_BURST);
        (rate != 0).then_some(RateLimit { rate, burst })
    }
}
