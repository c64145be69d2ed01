//! The names of the interfaces that the agent creates.

use overlay_core::model::Vni;

/// Prefix of the host ends of ports.
pub const PORT_PREFIX: &str = "ovp-";
/// Prefix of the ends that Docker moves into containers.
pub const DOCKER_PREFIX: &str = "ovc-";
/// Prefix of the end of a router port that has the host's address. The network's VNI follows.
pub const ROUTER_PREFIX: &str = "ovr-";

/// The name of the interface with the host's address in a network.
pub fn router_ifname(vni: Vni) -> String {
    format!("{ROUTER_PREFIX}{vni}")
}

/// The reverse of [`router_ifname`].
pub fn router_vni(ifname: &str) -> Option<Vni> {
    Vni::new(ifname.strip_prefix(ROUTER_PREFIX)?.parse().ok()?)
}
