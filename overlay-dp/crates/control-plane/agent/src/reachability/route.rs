//! The kernel's route to a VTEP.

use std::net::IpAddr;

use overlay_dataplane::tables::NextHop;

/// The MACs of a next hop on a layer-3 interface.
pub const NO_MAC: [u8; 6] = [0; 6];

/// A neighbour that frames are sent to, and the link to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hop {
    /// The gateway, or the VTEP itself.
    pub gateway: IpAddr,
    /// The interface to it.
    pub ifindex: u32,
    /// That interface's MAC.
    pub src_mac: [u8; 6],
    /// The gateway's MAC.
    pub dst_mac: Option<[u8; 6]>,
    /// MTU of interface and route, in bytes.
    pub mtu: u32,
    /// How much of it the outer headers take, without those of ESP.
    pub overhead: u32,
}

/// The result of a route lookup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Route {
    /// `None` if there is no route.
    pub hop: Option<Hop>,
    /// Whether the kernel's neighbour entry for the hop is usable.
    pub is_resolved: bool,
}

impl Route {
    /// Returns true if the fault is on this side: there is no route, or the gateway doesn't answer.
    pub(super) fn is_blocked(self, vtep: IpAddr) -> bool {
        self.hop
            .is_none_or(|hop| !self.is_resolved && hop.gateway != vtep)
    }

    /// Returns the hop if it leads over another path than that of `before`.
    pub(super) fn changed_hop(self, before: Route) -> Option<Hop> {
        let key = |hop: Hop| (hop.gateway, hop.ifindex, hop.mtu);
        self.hop
            .filter(|hop| before.hop.map(key) != Some(key(*hop)))
    }

    /// Returns the interface on which the VTEP is an Ethernet neighbour, if it is one.
    pub(super) fn shared_link(self, vtep: IpAddr) -> Option<u32> {
        let hop = self.hop?;
        (hop.gateway == vtep && hop.src_mac != NO_MAC).then_some(hop.ifindex)
    }

    /// Returns the entry for the maps. `path_mtu` is the size of an outer IP packet, in bytes.
    pub(super) fn next_hop(self, path_mtu: Option<u32>) -> Option<NextHop> {
        let hop = self.hop?;
        let mtu = path_mtu.map_or(hop.mtu, |mtu| mtu.min(hop.mtu));
        Some(NextHop {
            ifindex: hop.ifindex,
            src_mac: hop.src_mac,
            dst_mac: hop.dst_mac?,
            mtu: mtu.saturating_sub(hop.overhead),
        })
    }
}
