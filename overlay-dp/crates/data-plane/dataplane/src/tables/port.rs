//! The ports of this host.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use overlay_common::layout::{FloatingKey, PORT_BACKEND, PortEntry};
use overlay_common::rate::burst_ns;
use overlay_common::wire::{Ip16, UNSPECIFIED, ip16, map_v4, unmap_v4};
use overlay_core::model::{Endpoint, Vni};
use overlay_core::policy::RateLimit;

use super::record::Record;

#[derive(Debug)]
pub(super) struct Port {
    pub vni: Vni,
    /// The name of its endpoint.
    pub name: Box<str>,
    /// See [`PortOptions::container_name`].
    pub container_name: Option<String>,
    pub record: Record,
    pub entry: PortEntry,
    pub ingress_limit: Option<RateLimit>,
    /// The floating addresses that its endpoint may use.
    pub floating: Box<[Ip16]>,
    /// See [`PortOptions::is_unidentified`].
    pub is_unidentified: bool,
    /// See [`PortOptions::has_own_policies`].
    pub has_own_policies: bool,
}

/// What is set for a port itself, not for its endpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortOptions {
    /// Rate limit for what its container sends.
    pub limit: Option<RateLimit>,
    /// Rate limit for what its container receives.
    pub ingress_limit: Option<RateLimit>,
    /// Floating addresses that its container may use besides its own.
    pub floating: Vec<IpAddr>,
    /// Prefixes that its container may send from as a router.
    pub prefixes: Vec<IpNetwork>,
    /// Its container's name, if the endpoint has another. Policies about either name apply to it.
    pub container_name: Option<String>,
    /// Whether its container's name and service are yet to be learned. Any policy may be about it, so it
    /// is isolated if its network has one.
    pub is_unidentified: bool,
    /// Whether it is closed until [`Tables::own_policies_set`](super::Tables::own_policies_set).
    pub has_own_policies: bool,
}

impl Port {
    pub fn new(endpoint: &Endpoint, record: Record, mtu: u32, options: PortOptions) -> Port {
        let (vni, limit) = (endpoint.vni, options.limit);
        let is_v4 = |ip: &[u8; 16]| *ip == map_v4(unmap_v4(ip));
        let ips = || record.ips.iter().map(|(ip, _)| *ip);
        let mut v6 = ips().filter(|ip| !is_v4(ip));
        let entry = PortEntry {
            vni: vni.get(),
            mtu,
            mac: record.mac.0,
            _zero: [0; 2],
            ip4: ips().find(is_v4).map_or([0; 4], |ip| unmap_v4(&ip)),
            ip6: [(); 2].map(|()| v6.next().unwrap_or(UNSPECIFIED)),
            flags: record.service.as_ref().map_or(0, |_| PORT_BACKEND),
            rate: limit.map_or(0, |limit| limit.rate),
            burst_ns: limit.map_or(0, |limit| burst_ns(limit.burst, limit.rate)),
        };
        Port {
            vni,
            name: endpoint.name.as_str().into(),
            container_name: options.container_name,
            record,
            entry,
            ingress_limit: options.ingress_limit,
            is_unidentified: options.is_unidentified,
            has_own_policies: options.has_own_policies,
            floating: options.floating.into_iter().map(ip16).collect(),
        }
    }

    /// Its keys in the map of floating addresses.
    pub fn floating_keys(&self, ifindex: u32) -> impl Iterator<Item = FloatingKey> {
        self.floating
            .iter()
            .map(move |ip| FloatingKey::new(ifindex, ip))
    }
}

/// By ifindex.
pub(super) type Ports = BTreeMap<u32, Port>;
