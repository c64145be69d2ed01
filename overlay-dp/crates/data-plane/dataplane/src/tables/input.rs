//! What the tables are told about, and the errors for what they can't accept.

use std::net::IpAddr;

use overlay_common::wire::Mac;
use overlay_core::model::{MacAddr, Vni};

use super::record::MAX_IPS;

/// Properties of this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalVtep {
    /// This host's VTEP.
    pub vtep: IpAddr,
    /// UDP port of VXLAN.
    pub data_port: u16,
    /// UDP port of ESP.
    pub esp_port: u16,
    /// Largest inner packet (Ethernet header excluded), in bytes: the uplink's MTU minus 50 over
    /// IPv4, or minus 70 over IPv6. On encrypted networks it is smaller:
    /// [`Tables::mtu_of`](super::Tables::mtu_of).
    pub mtu: u32,
    /// Whether this host redirects connections from its containers to others of the same network,
    /// as Kubernetes' kube-proxy does.
    pub redirects: bool,
}

/// How to reach a VTEP, from the kernel's routes and neighbours.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NextHop {
    /// The interface to send on, not 0.
    pub ifindex: u32,
    /// The interface's MAC.
    pub src_mac: Mac,
    /// The next hop's MAC. Both are zero on a layer-3 interface.
    pub dst_mac: Mac,
    /// Largest inner packet (Ethernet header excluded) that fits, in bytes.
    pub mtu: u32,
}

/// An endpoint behind a VTEP that need not be a host of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct StaticEntry {
    /// The network.
    pub vni: Vni,
    /// The endpoint's MAC. Together with `vni`, it identifies the entry.
    pub mac: MacAddr,
    /// The VTEP it is behind.
    pub vtep: IpAddr,
    /// Its addresses: ARP requests and neighbour solicitations for them are answered.
    pub ips: Vec<IpAddr>,
}

/// Invalid input for the tables, which remain unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// An IPv4 VTEP and an IPv6 one can't reach each other.
    #[error(
        "{0} can't be a VTEP: this host's is {1}, and a cluster's VTEPs are all IPv4 or all IPv6"
    )]
    OtherFamily(IpAddr, IpAddr),
    /// A group, loopback, link-local (IPv6) or unspecified address.
    #[error("{0} can't be a VTEP: it is not a unicast address that other hosts can reach")]
    Vtep(IpAddr),
    /// This host's own VTEP, given as another host's.
    #[error("{0} is this host's own VTEP")]
    OwnVtep(IpAddr),
    /// Another host's VTEP, given as this host's.
    #[error("{0} is another host's VTEP: remove that host if it is gone ('overlay-dp host rm')")]
    OthersVtep(IpAddr),
    /// A group MAC, or all zero.
    #[error("{0} can't be an endpoint's MAC address: it is not unicast")]
    Mac(MacAddr),
    /// A group, loopback or unspecified address.
    #[error("{0} can't be an endpoint's address: it is not unicast")]
    Ip(IpAddr),
    /// More than [`MAX_IPS`].
    #[error("{0} addresses are too many for one endpoint: it may have {MAX_IPS}")]
    TooManyAddresses(usize),
    /// Ifindex 0.
    #[error("0 is not an ifindex")]
    Ifindex,
}
