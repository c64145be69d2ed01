//! The types that hosts exchange: networks, endpoints, services and hosts.

mod address;
mod alias;
mod allowed_ip;
mod differences;
mod encryption;
mod ids;
mod mtu;
mod name;
mod nat_traversal;
pub mod placeholder;
mod service;
mod stack;
mod swarm;
mod task_spec;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use crate::cluster_state::{OffsetRange, OffsetSet};
use crate::format::{self, Hint, Since};

pub use address::is_public;
pub use alias::SubnetAlias;
pub use allowed_ip::AllowedIp;
pub use differences::Differences;
pub use encryption::Encryption;
pub use ids::{HostId, MacAddr, NetworkId, Vni};
pub use mtu::MTU_LABEL;
pub use name::{Name, check_name, check_new_name, fit_task_name, is_same_name};
pub use nat_traversal::{NatTraversal, is_path_addr};
pub use service::{
    Balancing, EndpointMode, PortCount, PortSelector, Protocol, Service, ServicePort,
};
pub use stack::Stack;
pub use swarm::{FormerPorts, INGRESS_LABEL, Ingress, SWARM_LABEL, SwarmService};
pub use task_spec::TaskSpec;

/// The bits that are set in the first octet of each [`Network::alternative_mac`].
const ALTERNATIVE_MAC: u8 = 0x82;

/// A network with more hosts than this is [large](crate::cluster_state::ClusterState::is_large).
pub const MAX_MESH: usize = 32;

/// A network: one L2 segment. Every host of the cluster knows all networks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Network {
    /// The name that the user has chosen, unique in the cluster: see [`check_name`].
    pub name: String,
    /// The network's VNI, unique in the cluster.
    pub vni: Vni,
    /// The subnet for the endpoints' addresses.
    pub subnet: IpNetwork,
    /// The gateway's address. Every host's agent answers for it, and no endpoint gets it.
    pub gateway: IpAddr,
    /// The IPv6 subnet of a dual-stack network: see [`Network::subnet_of`].
    pub ipv6: Option<Subnet>,
    /// Whether the network has no way in or out.
    pub internal: bool,
    /// Whether traffic between hosts is encrypted, and other traffic is refused.
    pub encrypted: bool,
    /// How broadcast and multicast are handled, if the user has chosen it: see
    /// [`Network::multicast_mode`].
    pub multicast: Option<Multicast>,
    /// The user's labels, as names and values.
    #[serde(default, with = "Since::<7>")]
    pub labels: BTreeMap<String, String>,
    /// How far `network update --encrypted` has got: see [`Network::encryption`].
    #[serde(default, with = "Since::<8>")]
    pub switched: Encryption,
}

/// How a network handles broadcast and multicast. ARP and neighbour discovery always work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Multicast {
    /// Multicast goes to the members of the group, found by IGMP and MLD snooping (RFC 4541).
    /// Broadcast goes to all endpoints, and so does multicast for groups that nodes don't have to
    /// join: see [`is_for_all`](crate::multicast::is_for_all).
    Snoop,
    /// All broadcast and multicast goes to all endpoints.
    Flood,
    /// Broadcast and multicast are dropped.
    Off,
}

impl Multicast {
    /// The name in commands and output.
    pub const fn name(self) -> &'static str {
        match self {
            Multicast::Snoop => "snoop",
            Multicast::Flood => "flood",
            Multicast::Off => "off",
        }
    }

    /// Parses the name in commands; `None` if there is no such mode.
    pub fn named(text: &str) -> Option<Multicast> {
        let all = [Multicast::Snoop, Multicast::Flood, Multicast::Off];
        all.into_iter().find(|mode| mode.name() == text)
    }
}

/// The address that [`ip16`](overlay_common::wire::ip16) has converted.
pub fn ip_addr(ip: &[u8; 16]) -> IpAddr {
    IpAddr::from(*ip).to_canonical()
}

/// Whether all addresses of `inner` are in `outer`.
pub fn covers(outer: IpNetwork, inner: IpNetwork) -> bool {
    outer.prefix() <= inner.prefix() && outer.contains(inner.ip())
}

/// Whether two subnets have addresses in common.
pub fn overlap(one: IpNetwork, other: IpNetwork) -> bool {
    covers(one, other) || covers(other, one)
}

/// A subnet with its gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subnet {
    /// The subnet, without host bits.
    pub subnet: IpNetwork,
    /// The gateway's address. Every host's agent answers for it, and no endpoint gets it.
    pub gateway: IpAddr,
}

impl Subnet {
    /// The position of `ip` in the subnet. Returns `None` if `ip` is outside, or its offset doesn't
    /// fit in 32 bits.
    pub fn offset_of(&self, ip: IpAddr) -> Option<u32> {
        if !self.subnet.contains(ip) {
            return None;
        }
        match (self.subnet.network(), ip) {
            (IpAddr::V4(base), IpAddr::V4(ip)) => Some(ip.to_bits() - base.to_bits()),
            (IpAddr::V6(base), IpAddr::V6(ip)) => u32::try_from(ip.to_bits() - base.to_bits()).ok(),
            _ => None,
        }
    }

    /// The offsets of host addresses, as far as they fit in 32 bits. These are all but the first
    /// and the last address of the subnet.
    pub fn usable(&self) -> OffsetRange {
        let bits = match self.subnet {
            IpNetwork::V4(subnet) => 32 - subnet.prefix(),
            IpNetwork::V6(subnet) => (128 - subnet.prefix()).min(32),
        };
        // The last offset has all host bits set. A subnet of one or two addresses has no host
        // addresses.
        let last = (u32::MAX.checked_shr(32 - u32::from(bits))).unwrap_or(0);
        OffsetRange {
            first: 1,
            last: last.saturating_sub(1),
        }
    }
}

impl Network {
    /// An unencrypted network with one subnet.
    pub fn new(name: &str, vni: Vni, subnet: IpNetwork, gateway: IpAddr) -> Network {
        Network {
            name: name.to_owned(),
            vni,
            subnet,
            gateway,
            ipv6: None,
            internal: false,
            encrypted: false,
            multicast: None,
            labels: BTreeMap::new(),
            switched: Encryption::default(),
        }
    }

    /// The network's identity: a hash of the definition that it was created with.
    pub fn id(&self) -> NetworkId {
        // As a number, it would take nine or ten bytes in each endpoint.
        NetworkId(format::fingerprint(&self.original()).to_be_bytes())
    }

    /// The network's subnets, one or two, IPv4 first.
    pub fn subnets(&self) -> impl Iterator<Item = Subnet> {
        let first = Subnet {
            subnet: self.subnet,
            gateway: self.gateway,
        };
        std::iter::once(first).chain(self.ipv6)
    }

    /// The subnet of the same address family as `ip`, even if it doesn't contain `ip`.
    pub fn subnet_of(&self, ip: IpAddr) -> Option<Subnet> {
        self.subnets()
            .find(|family| family.gateway.is_ipv4() == ip.is_ipv4())
    }

    /// The maximum number of possible endpoints for which broadcast and multicast are on by
    /// default. In larger networks, one packet could burden too many others.
    pub const MULTICAST_ENDPOINTS: u64 = 4096;

    /// How the network handles broadcast and multicast: as the user has chosen, or else according
    /// to the network's size. Swarm's networks always have them, because Docker's driver has them within each node.
    pub fn multicast_mode(&self) -> Multicast {
        self.multicast.unwrap_or_else(|| {
            match self.is_swarm() || self.usable().count() <= Network::MULTICAST_ENDPOINTS {
                true => Multicast::Snoop,
                false => Multicast::Off,
            }
        })
    }

    /// The gateways' addresses, for which every agent answers.
    pub fn gateways(&self) -> impl Iterator<Item = IpAddr> {
        self.subnets().map(|family| family.gateway)
    }

    /// The offsets of the gateways, which no endpoint gets.
    pub(crate) fn gateway_offsets(&self) -> OffsetSet {
        let offsets = self.gateways().filter_map(|ip| self.offset_of(ip));
        offsets.map(OffsetRange::one).collect()
    }

    /// The position of `ip` in the subnet of its family. Returns `None` if `ip` is outside, or its
    /// offset doesn't fit in 32 bits.
    pub fn offset_of(&self, ip: IpAddr) -> Option<u32> {
        self.subnet_of(ip)?.offset_of(ip)
    }

    /// The addresses at `offset`, IPv4 first: one for each subnet that is large enough.
    pub fn address_at(&self, offset: u32) -> Vec<IpAddr> {
        self.subnets()
            .filter_map(|family| {
                let ip = match family.subnet.network() {
                    IpAddr::V4(base) => {
                        IpAddr::V4(Ipv4Addr::from_bits(base.to_bits().checked_add(offset)?))
                    }
                    IpAddr::V6(base) => IpAddr::V6(Ipv6Addr::from_bits(
                        base.to_bits().checked_add(offset.into())?,
                    )),
                };
                family.subnet.contains(ip).then_some(ip)
            })
            .collect()
    }

    /// The MAC derived from the addresses at `offset`: `02:42` followed by the IPv4 address, or by
    /// the low 32 bits of the IPv6 address in a network without IPv4.
    pub fn mac_at(&self, offset: u32) -> MacAddr {
        let base = match self.subnet.network() {
            IpAddr::V4(base) => base.to_bits(),
            // The MAC has room for the low 32 bits only.
            IpAddr::V6(base) => base.to_bits() as u32,
        };
        MacAddr::from_ipv4(Ipv4Addr::from_bits(base.wrapping_add(offset)))
    }

    /// The offset from which `mac` is derived: the inverse of [`Network::mac_at`]. Returns `None`
    /// if there is none.
    pub fn offset_of_mac(&self, mac: MacAddr) -> Option<u32> {
        let offset = self.any_offset_of_mac(mac)?;
        (self.usable().contains(offset) || self.is_swarm_router(offset)).then_some(offset)
    }

    /// One of 8192 other MACs for the addresses at `offset`. It ends like [`Network::mac_at`], and begins with
    /// the low 13 bits of `serial`, in a locally administered range that people rarely choose from.
    pub fn alternative_mac(&self, offset: u32, serial: u16) -> MacAddr {
        let ([high, low], [_, _, a, b, c, d]) = (serial.to_be_bytes(), self.mac_at(offset).0);
        MacAddr([ALTERNATIVE_MAC | high << 2, low, a, b, c, d])
    }

    /// The inverse of [`Network::alternative_mac`]. The offset may be beyond the subnet.
    pub fn offset_of_alternative_mac(&self, mac: MacAddr) -> Option<u32> {
        let [first, _, a, b, c, d] = mac.0;
        let offset = self.any_offset_of_mac(MacAddr([0x02, 0x42, a, b, c, d]))?;
        (first & ALTERNATIVE_MAC == ALTERNATIVE_MAC && mac.is_unicast()).then_some(offset)
    }

    fn any_offset_of_mac(&self, mac: MacAddr) -> Option<u32> {
        let [0x02, 0x42, a, b, c, d] = mac.0 else {
            return None;
        };
        let base = u32::from_be_bytes(self.mac_at(0).0[2..].try_into().ok()?);
        Some(u32::from_be_bytes([a, b, c, d]).wrapping_sub(base))
    }

    /// The offsets that are host addresses in every subnet. Endpoints can have these, except for
    /// the gateways'.
    pub fn usable(&self) -> OffsetRange {
        let last = self.subnets().map(|family| family.usable().last).min();
        OffsetRange {
            first: 1,
            last: last.unwrap_or(0),
        }
    }

    /// The gateway's MAC, the same on every host.
    pub fn gateway_mac(&self) -> MacAddr {
        match self.gateway {
            IpAddr::V4(ip) => MacAddr::from_ipv4(ip),
            IpAddr::V6(ip) => {
                let o = ip.octets();
                MacAddr([0x02, 0x42, o[12], o[13], o[14], o[15]])
            }
        }
    }
}

/// A container's presence on a network. It belongs to the host that has created it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    /// The endpoint's name, unique in its network: see [`check_name`].
    pub name: String,
    /// The network's VNI.
    pub vni: Vni,
    /// The endpoint's MAC.
    pub mac: MacAddr,
    /// The endpoint's addresses: IPv4 first, link-local IPv6 last.
    pub ips: Vec<IpAddr>,
    /// Additional names of the endpoint: see [`check_name`].
    pub aliases: Vec<String>,
    /// The service of which this endpoint is a task.
    pub service: Option<String>,
    /// Whether this is a host's own port on the network, for traffic in and out.
    pub router: bool,
    /// Whether this is a task that fails its service's health check. Traffic for the service then
    /// goes to other tasks, if there are any.
    #[serde(default)]
    pub unready: bool,
    /// The network's identity: after a recovery, another network may have its VNI. Releases up to
    /// 0.2.0 don't set it.
    #[serde(default, with = "Hint::<8>")]
    pub network_id: Option<NetworkId>,
    /// The VIP that Docker Swarm has given to this task's service. Such a VIP is not part of the
    /// cluster state: it exists while a task announces it.
    #[serde(default, with = "Hint::<8>")]
    pub swarm_vip: Option<IpAddr>,
    /// When Docker Swarm assigned its address, in Unix milliseconds. Such an endpoint needs no lease, and
    /// of several with the same address, the latest counts.
    #[serde(default, with = "Hint::<10>")]
    pub assigned: Option<u64>,
    /// Set for a task of Docker Swarm once it has been ready. Without it, a task
    /// counts as having its service's current ports and aliases.
    #[serde(default, with = "Hint::<11>")]
    pub task_spec: Option<Box<TaskSpec>>,
    /// Its container's stack or Compose project.
    #[serde(default, with = "Hint::<12>")]
    pub stack: Stack,
}

impl Endpoint {
    /// A container with one address, which is no task of a service.
    pub fn new(name: &str, vni: Vni, mac: MacAddr, ip: IpAddr) -> Endpoint {
        Endpoint {
            name: name.to_owned(),
            vni,
            mac,
            ips: vec![ip],
            aliases: Vec::new(),
            service: None,
            router: false,
            unready: false,
            network_id: None,
            swarm_vip: None,
            assigned: None,
            task_spec: None,
            stack: Stack::default(),
        }
    }

    /// Whether the endpoint names this service, in any case.
    pub fn is_task_of(&self, service: &str) -> bool {
        let own = self.service.as_deref();
        own.is_some_and(|own| is_same_name(own, service))
    }
}

/// A host of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Host {
    /// The host's identity.
    pub id: HostId,
    /// The hostname, for display.
    pub name: String,
    /// The host's address on the underlay: the outer source address of every encapsulated frame
    /// that it sends. For a host behind NAT, its [`HostId::path_addr`].
    pub vtep: IpAddr,
    /// The UDP port of the VTEP, 4789 by default.
    pub data_port: u16,
    /// The UDP port for ESP packets of encrypted networks, 4500 by default.
    pub esp_port: u16,
    /// The UDP port for joining and for the cluster state, 2377 by default.
    pub control_port: u16,
    /// The UDP port for gossip, 7946 by default.
    pub gossip_port: u16,
    /// Whether the host is a manager, which has the cluster's CA and agrees on the cluster state.
    pub manager: bool,
}

/// Why a value is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ModelError {
    /// Not a VNI.
    #[error("{0} is not a VNI: it must be from 1 to 16777215")]
    Vni(u32),
    /// Not a MAC address.
    #[error("'{0}' is not a MAC address: use six hex octets, as in 02:42:0a:00:00:02")]
    Mac(String),
    /// Not a host id.
    #[error("'{0}' is not a host id, which has 16 hex digits")]
    HostId(String),
    /// Not a valid name: see [`check_name`].
    #[error(
        "'{0}' is not a valid name: use 1 to 63 letters, digits, '.', '_' or '-', beginning with a letter or digit"
    )]
    Name(String),
    /// A name that DNS can't look up, because one of its labels is empty.
    #[error("'{0}' is not a valid name: there is nothing before or after a '.'")]
    EmptyLabel(String),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vni_bounds() {
        assert_eq!(Vni::new(0), None);
        assert_eq!(Vni::new(1 << 24), None);
        assert_eq!(Vni::new(4096).map(Vni::get), Some(4096));
    }

    #[test]
    fn mac_text_round_trips_and_rejects() {
        let mac = MacAddr::from_ipv4(Ipv4Addr::new(10, 0, 0, 2));
        assert_eq!(mac.to_string(), "02:42:0a:00:00:02");
        assert_eq!("02:42:0a:00:00:02".parse(), Ok(mac));
        for bad in [
            "",
            "02:42:0a:00:00",
            "02:42:0a:00:00:02:03",
            "2:42:0a:00:00:02",
            "zz:42:0a:00:00:02",
            "+2:42:0a:00:00:02",
        ] {
            assert!(bad.parse::<MacAddr>().is_err(), "{bad}");
        }
        assert_eq!(mac.link_local().to_string(), "fe80::42:aff:fe00:2");
    }
}
