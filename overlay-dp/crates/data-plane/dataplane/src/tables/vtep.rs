//! The VTEPs of other hosts.

use std::collections::BTreeMap;
use std::net::IpAddr;

use overlay_common::layout::VtepEntry;
use overlay_common::wire::{Family, Ip16, is_path_addr, map_v4};
use overlay_core::model::Vni;

use super::record::{Record, is_one_hosts};
use super::{AgentState, Error};

#[derive(Debug)]
pub(super) struct Vtep {
    /// Whether it belongs to a host of the cluster.
    pub host: bool,
    /// The state of its host's agent.
    pub agent: AgentState,
    /// Number of static entries behind it.
    pub statics: usize,
    pub entry: VtepEntry,
    /// The interfaces over which its tunnels may run.
    pub paths: Vec<u32>,
    /// The endpoints that its host has announced. They count as claims only while `host` is true.
    pub endpoints: BTreeMap<(Vni, Box<str>), Record>,
}

impl Vtep {
    /// A VTEP about which nothing is known yet. Packets to it come from `src_ip`.
    pub fn new(src_ip: Ip16) -> Vtep {
        Vtep {
            host: false,
            agent: AgentState::Up,
            statics: 0,
            entry: unresolved(src_ip),
            paths: Vec::new(),
            endpoints: BTreeMap::new(),
        }
    }

    /// Whether it is in the map.
    pub fn is_known(&self) -> bool {
        self.host || self.statics > 0
    }
}

/// The outer source of frames from `own` to the VTEP `key`: see [`VtepEntry::src_ip`].
pub(super) fn source(own: Ip16, key: &Ip16) -> Ip16 {
    if is_path_addr(key) { *key } else { own }
}

/// The entry of a VTEP without a next hop.
pub(super) fn unresolved(src_ip: Ip16) -> VtepEntry {
    VtepEntry {
        src_ip,
        ifindex: 0,
        mtu: 0,
        src_mac: [0; 6],
        dst_mac: [0; 6],
    }
}

/// The maps' key for the VTEP with this address.
pub(super) fn vtep_key(ip: IpAddr) -> Result<Ip16, Error> {
    match ip.to_canonical() {
        _ if !is_one_hosts(ip) => Err(Error::Vtep(ip)),
        IpAddr::V4(v4) => Ok(map_v4(v4.octets())),
        IpAddr::V6(v6) => {
            let key = v6.octets();
            let reserved = Family::of(&key) != Family::V6;
            if reserved || v6.is_unicast_link_local() {
                return Err(Error::Vtep(ip));
            }
            Ok(key)
        }
    }
}
