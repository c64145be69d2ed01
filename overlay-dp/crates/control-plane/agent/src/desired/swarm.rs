//! The VIPs of Swarm's services. The cluster state has them, but not for networks of release 0.3.0, nor
//! while no agent runs on a manager of the swarm. So their tasks announce them too.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_core::backends::Health;
use overlay_core::cluster_state::ClusterState;
use overlay_core::model::{MacAddr, Vni};

use super::Vip;

/// The VIPs of one network, by the service's name in lower case and by their MAC.
pub type SwarmVips = BTreeMap<(String, MacAddr), Vip>;

/// The VIPs that tasks announce, each with the task's health and its service.
pub type Announcements = BTreeSet<(Health, String, IpAddr)>;

/// Chooses one service for each VIP. The tasks of a removed service keep theirs for their open connections,
/// unless Swarm has assigned it again. So the cluster state comes first, and then the tasks that are ready.
pub(super) fn vips(
    state: &ClusterState,
    vni: Vni,
    announced: impl FnOnce() -> Announcements,
) -> Option<SwarmVips> {
    let network = state.network(vni).filter(|network| network.is_swarm())?;
    // No announcement can take the address of a container. A copy can, because a lost node keeps its leases.
    let is_free = |ip| {
        network
            .offset_of(ip)
            .is_some_and(|offset| state.owner(vni, offset).is_none())
    };
    let (mut vips, mut taken) = (SwarmVips::new(), BTreeSet::new());
    let copies = state.services().filter_map(|it| {
        let ip = *it.swarm.as_ref()?.vips.get(&vni)?;
        Some((it.name.to_ascii_lowercase(), (ip, it.effective_balancing())))
    });
    let copies: BTreeMap<_, _> = copies.collect();
    let announced = announced()
        .into_iter()
        .filter(|(.., ip)| is_free(*ip))
        .map(|(_, service, ip)| (service, ip));
    let agreed = copies
        .iter()
        .map(|(service, (ip, _))| (service.clone(), *ip));
    for (service, ip) in agreed.chain(announced) {
        if let Some(offset) = network
            .offset_of(ip)
            .filter(|offset| state.is_usable(vni, *offset))
            && taken.insert(offset)
        {
            let balancing = copies.get(&service).map(|(_, it)| *it).unwrap_or_default();
            let vip = Vip::at(network, offset, balancing);
            vips.insert((service, vip.mac), vip);
        }
    }
    (!vips.is_empty()).then_some(vips)
}
