//! Services, and the ports that they publish.

use std::fmt;
use std::net::IpAddr;
use std::num::NonZeroU16;

use serde::{Deserialize, Serialize};

#[cfg(doc)]
use super::check_name;
use super::{SwarmService, Vni};
use crate::format::Since;
use crate::health::HealthCheck;
use crate::policy::PortRange;
use crate::text::parse_duration;

/// A transport protocol whose ports can be published.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    /// TCP.
    #[default]
    Tcp,
    /// UDP.
    Udp,
}

impl Protocol {
    /// The name in commands and output.
    pub const fn name(self) -> &'static str {
        match self {
            Protocol::Tcp => "tcp",
            Protocol::Udp => "udp",
        }
    }
}

/// A service. Its tasks are the endpoints on its network that name it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// The service's name, unique in the cluster: see [`check_name`].
    pub name: String,
    /// The network's VNI.
    pub vni: Vni,
    /// The ports that every host publishes for the service.
    pub publish: Vec<ServicePort>,
    /// The offset of the service's virtual IP (VIP) in the network. `None` if DNS returns the
    /// addresses of the tasks instead.
    pub vip: Option<u32>,
    /// The health check of the tasks. Without one they are always ready.
    pub check: Option<HealthCheck>,
    /// How new connections choose a task.
    #[serde(default, with = "Since::<9>")]
    pub balancing: Balancing,
    /// Set if this is the copy of a service of Docker Swarm. Its network is then the one through
    /// which its ports are published.
    #[serde(default, with = "Since::<9>")]
    pub swarm: Option<SwarmService>,
}

/// How connections to a service's VIP and published ports choose among its ready tasks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Balancing {
    /// Whether all connections from one address go to the same task.
    pub sticky: bool,
    /// Whether a host that has a ready task of its own uses only its own.
    pub prefer_local: bool,
    /// For how many seconds new TCP connections wait while no task accepts them. 0 is the same as none.
    #[serde(default, with = "Since::<12>")]
    pub hold: Option<u8>,
    /// Whether tasks that fail their check get no connections even if none passes. Only
    /// [`Service::effective_balancing`] sets this.
    #[serde(skip)]
    pub is_passing_only: bool,
}

impl Balancing {
    /// The maximum of [`Balancing::hold`]. Linux gives up on a connection soon after that.
    pub const MAX_HOLD: u8 = 120;

    /// Parses a user's value for [`Balancing::hold`].
    ///
    /// # Errors
    /// Says what is valid.
    pub fn parse_hold(text: &str) -> Result<u8, String> {
        let whole = parse_duration(text).filter(|time| time.subsec_nanos() == 0);
        let seconds = whole.and_then(|time| u8::try_from(time.as_secs()).ok());
        let most = Balancing::MAX_HOLD;
        let seconds = seconds.filter(|seconds| *seconds <= most);
        seconds.ok_or_else(|| format!("use whole seconds from 0 to {most}, as in 45s"))
    }

    /// See [`Balancing::hold`].
    pub fn hold_seconds(&self) -> u8 {
        self.hold.unwrap_or(0)
    }
}

impl fmt::Display for Balancing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let by = if self.sticky {
            "client address"
        } else {
            "connection"
        };
        let local = if self.prefer_local {
            ", local tasks first"
        } else {
            ""
        };
        match self.hold_seconds() {
            0 => write!(f, "by {by}{local}"),
            seconds => write!(f, "by {by}{local}, held for up to {seconds} s"),
        }
    }
}

/// What DNS returns for a service's name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EndpointMode {
    /// The service's virtual IP (VIP). Each connection to it goes to one of the tasks.
    #[default]
    Vip,
    /// The addresses of the ready tasks, in random order.
    Dnsrr,
}

impl EndpointMode {
    /// The name in commands and output.
    pub const fn name(self) -> &'static str {
        match self {
            EndpointMode::Vip => "vip",
            EndpointMode::Dnsrr => "dnsrr",
        }
    }
}

impl Service {
    /// What DNS returns for the service's name.
    pub fn mode(&self) -> EndpointMode {
        match self.vip.is_some() || self.task_vips().next().is_some() {
            true => EndpointMode::Vip,
            false => EndpointMode::Dnsrr,
        }
    }

    /// How hosts balance its connections now. Its [`Balancing::hold`] is `None` if none are held.
    pub fn effective_balancing(&self) -> Balancing {
        let swarm = self.swarm.as_ref();
        let is_wanted = swarm.is_none_or(SwarmService::wants_tasks);
        let seconds = self.balancing.hold_seconds().min(Balancing::MAX_HOLD);
        Balancing {
            hold: (is_wanted && seconds > 0).then_some(seconds),
            // Held clients would all reach a successor as soon as it listens, before it can serve them.
            is_passing_only: swarm.is_some_and(|swarm| swarm.check.is_some())
                || (seconds > 0 && self.check.is_some()),
            ..self.balancing
        }
    }

    /// The ports that an unfinished update has taken from a service of Swarm. Its old tasks still have them.
    pub fn removed_ports(&self) -> impl Iterator<Item = &ServicePort> {
        let former = self.swarm.iter().flat_map(|swarm| &swarm.former);
        let ports = former.take(1).flat_map(|former| &former.publish);
        ports.filter(|port| {
            port.is_valid() && self.publish.iter().all(|own| own.conflict(port).is_none())
        })
    }

    /// The published ports, followed by the [removed ones](Service::removed_ports).
    pub fn all_ports(&self) -> impl Iterator<Item = &ServicePort> {
        self.publish.iter().chain(self.removed_ports())
    }

    /// Whether any port may lead to its tasks.
    pub fn has_ports(&self) -> bool {
        self.all_ports().next().is_some()
    }

    /// The VIPs that Swarm has assigned to it, by network.
    pub fn task_vips(&self) -> impl Iterator<Item = (Vni, IpAddr)> {
        let all = self.swarm.iter().flat_map(|it| &it.vips);
        all.map(|(vni, ip)| (*vni, *ip))
    }

    /// The networks that its ports lead through: its own, and a [former one](super::SwarmService::former_network).
    pub fn port_networks(&self) -> impl Iterator<Item = Vni> {
        std::iter::once(self.vni).chain(self.swarm.as_ref().and_then(|swarm| swarm.former_network))
    }

    /// Whether this is one of its [`Service::port_networks`].
    pub fn leads_through(&self, vni: Vni) -> bool {
        self.port_networks().any(|own| own == vni)
    }
}

/// A port, or a range of ports, that every host publishes for a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServicePort {
    /// The first port on the hosts. Each is unique in the cluster for its protocol.
    pub host_port: u16,
    /// The first port on the tasks.
    pub port: u16,
    /// The transport protocol.
    #[serde(default)]
    pub protocol: Protocol,
    /// The number of consecutive ports, on both sides.
    #[serde(default, with = "Since::<8>")]
    pub count: PortCount,
}

impl ServicePort {
    /// The ports on the hosts.
    pub const fn host_ports(&self) -> PortRange {
        self.count.starting_at(self.host_port)
    }

    /// The ports on the tasks.
    pub const fn ports(&self) -> PortRange {
        self.count.starting_at(self.port)
    }

    /// Whether all ports on both sides are from 1 to 65535.
    pub fn is_valid(&self) -> bool {
        self.count.fits_from(self.host_port) && self.count.fits_from(self.port)
    }

    /// Where this leads the first of the hosts' ports in `other`, if it includes that port.
    pub fn target_of(&self, other: &ServicePort) -> Option<u16> {
        let is_included =
            self.protocol == other.protocol && self.host_ports().contains(other.host_port);
        is_included.then(|| self.port.saturating_add(other.host_port - self.host_port))
    }

    /// Splits a range so that a part begins at each of these host ports, which are in ascending order.
    pub fn split_at(self, starts: impl IntoIterator<Item = u16>) -> Vec<ServicePort> {
        let (mut parts, mut rest) = (Vec::new(), self);
        for start in starts {
            let length = start.saturating_sub(rest.host_port);
            if let Some(count) = PortCount::new(length)
                && let Some(remaining) = PortCount::new(rest.count.get().saturating_sub(length))
            {
                parts.push(ServicePort { count, ..rest });
                (rest.host_port, rest.port, rest.count) =
                    (start, rest.port.saturating_add(length), remaining);
            }
        }
        parts.push(rest);
        parts
    }

    /// Splits a range into single ports.
    pub fn singles(&self) -> Vec<ServicePort> {
        self.split_at(self.host_port..=self.host_ports().last)
    }

    /// The lowest port of the hosts that both need.
    pub fn conflict(&self, other: &ServicePort) -> Option<u16> {
        let shared = self.host_ports().first_shared(other.host_ports());
        shared.filter(|_| self.protocol == other.protocol)
    }
}

impl fmt::Display for ServicePort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let protocol = self.protocol.name();
        write!(f, "{}:{}/{protocol}", self.host_ports(), self.ports())
    }
}

/// Selects published ports of a service, as Docker's `--publish-rm` does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortSelector {
    /// The ports on the hosts; any if absent.
    pub host_ports: Option<PortRange>,
    /// The ports on the tasks. A range is selected only as a whole.
    pub ports: PortRange,
    /// The transport protocol.
    #[serde(default)]
    pub protocol: Protocol,
}

impl PortSelector {
    /// Whether this selects a published port or range.
    pub fn matches(&self, port: &ServicePort) -> bool {
        (self.ports, self.protocol) == (port.ports(), port.protocol)
            && self.host_ports.is_none_or(|it| it == port.host_ports())
    }
}

impl fmt::Display for PortSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(host_ports) = self.host_ports {
            write!(f, "{host_ports}:")?;
        }
        write!(f, "{}/{}", self.ports, self.protocol.name())
    }
}

/// The number of ports in a published range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PortCount(NonZeroU16);

impl PortCount {
    /// A single port.
    pub const ONE: PortCount = PortCount(NonZeroU16::MIN);

    /// Returns `None` for 0.
    pub fn new(count: u16) -> Option<PortCount> {
        NonZeroU16::new(count).map(PortCount)
    }

    /// The number of ports in a range.
    pub const fn of(range: PortRange) -> PortCount {
        PortCount(NonZeroU16::MIN.saturating_add(range.last.saturating_sub(range.first)))
    }

    /// The number, which is at least 1.
    pub const fn get(self) -> u16 {
        self.0.get()
    }

    /// Whether this many ports from `first` on are all from 1 to 65535.
    pub const fn fits_from(self, first: u16) -> bool {
        first > 0 && first.checked_add(self.get() - 1).is_some()
    }

    /// This many ports from `first` on, but none beyond 65535.
    pub const fn starting_at(self, first: u16) -> PortRange {
        PortRange {
            first,
            last: first.saturating_add(self.get() - 1),
        }
    }
}

impl Default for PortCount {
    fn default() -> PortCount {
        PortCount::ONE
    }
}
