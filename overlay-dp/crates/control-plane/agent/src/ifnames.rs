//! The names of the interfaces that the agent creates.

use overlay_core::model::Vni;
use overlay_host::InterfaceNames;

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

/// The name of the interface with an index, unless it is gone or the kernel can't be asked.
pub fn name_of(ifindex: u32) -> Option<String> {
    ask_name(ifindex).ok()?
}

/// Whether the kernel says that no interface has both this index and this name. A process that is
/// out of file descriptors must not take all of its interfaces for gone.
pub fn is_gone(ifindex: u32, name: &str) -> bool {
    ask_name(ifindex).is_ok_and(|found| found.as_deref() != Some(name))
}

fn ask_name(ifindex: u32) -> overlay_host::Result<Option<String>> {
    Ok(InterfaceNames::new()?.get(ifindex)?.map(str::to_owned))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interface_is_gone_if_its_index_is_unused_or_another_ones() {
        assert!(!is_gone(1, "lo"));
        assert!(is_gone(1, "ovp-1") && is_gone(i32::MAX as u32, "lo"));
    }
}
