//! Warns if a network that isn't encrypted spans hosts that reach each other at public addresses.

use overlay_core::model::{Host, is_public};

use super::Underlay;

impl Underlay {
    /// Says so in the log, once for each network.
    pub(super) fn warn_of_cleartext(&mut self) {
        let is_on_link = |host: &Host| self.lans().iter().any(|(lan, _)| lan.contains(host.vtep));
        let is_remote = |host: &&Host| is_public(host.vtep) && !is_on_link(host);
        if self.uplink.is_vpn || !self.members.values().any(|host| is_remote(&host)) {
            return;
        }
        let (me, mut warned) = (self.cluster.me().id, self.watch.cleartext.clone());
        self.cluster.state(|state| {
            warned.retain(|vni| state.network(*vni).is_some());
            let own = state.networks_of(me).into_iter();
            for network in own.filter_map(|vni| state.network(vni)) {
                if network.encrypted || warned.contains(&network.vni) {
                    continue;
                }
                let participants = state.participants(network.vni);
                let mut hosts = participants.iter().filter_map(|id| self.members.get(id));
                if let Some(host) = hosts.find(is_remote) {
                    tracing::warn!(
                        "network '{}' is not encrypted, and reaches host {} at the public address {}: \
                         anyone on the way can read and forge its traffic; run \
                         'overlay-dp network update --encrypted {0}'",
                        network.name,
                        host.name,
                        host.vtep
                    );
                    warned.insert(network.vni);
                }
            }
        });
        self.watch.cleartext = warned;
    }
}
