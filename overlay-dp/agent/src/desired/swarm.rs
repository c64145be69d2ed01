//! The VIPs of Swarm's services, which their tasks announce.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_core::backends::Health;
use overlay_core::cluster_state::ClusterState;
use overlay_core::model::Vni;

use super::Vip;

/// The VIPs of one network, by the service's name in lower case.
pub type SwarmVips = BTreeMap<String, Vip>;

/// The VIPs that tasks announce, each with the task's health and its service.
pub type Announcements = BTreeSet<(Health, String, IpAddr)>;

/// Chooses at most one VIP for each service, and one service for each VIP. The tasks of a removed
/// service still announce theirs while they stop, so those that are ready come first.
pub(super) fn vips(
    state: &ClusterState,
    vni: Vni,
    announced: impl FnOnce() -> Announcements,
) -> Option<SwarmVips> {
    let network = state.network(vni).filter(|network| network.is_swarm())?;
    // No announcement can take the address of a container or of the gateway.
    let is_free =
        |offset: &u32| state.is_usable(vni, *offset) && state.owner(vni, *offset).is_none();
    let (mut vips, mut taken) = (SwarmVips::new(), BTreeSet::new());
    for (_, service, ip) in announced() {
        if let Some(offset) = network.offset_of(ip).filter(is_free)
            && !vips.contains_key(&service)
            && taken.insert(offset)
        {
            vips.insert(service, Vip::at(network, offset));
        }
    }
    (!vips.is_empty()).then_some(vips)
}
