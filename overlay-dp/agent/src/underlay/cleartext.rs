//! Warns if a network that isn't encrypted spans hosts that reach each other at public addresses.

use std::collections::HashMap;

use overlay_core::model::{Host, HostId};

use super::Underlay;
use crate::reachability::{Cleartext, Peer, Site};

impl Underlay {
    /// Says so in the log, once for each network.
    pub(super) fn warn_of_cleartext(&mut self) {
        let site = Site {
            lans: self.lans(),
            is_vpn: self.uplink.is_vpn,
        };
        let exposed: HashMap<HostId, Host> = self.peers.read(|table| {
            let exposed = table
                .peers()
                .filter(|it| it.cleartext(site) == Cleartext::Exposed);
            exposed
                .map(Peer::host)
                .map(|it| (it.id, it.clone()))
                .collect()
        });
        if exposed.is_empty() {
            return;
        }
        let (me, warned) = (self.cluster.me().id, &mut self.watch.cleartext);
        self.cluster.state(|state| {
            warned.retain(|vni| state.network(*vni).is_some());
            let own = state.networks_of(me).into_iter();
            for network in own.filter_map(|vni| state.network(vni)) {
                if network.encrypted || warned.contains(&network.vni) {
                    continue;
                }
                let participants = state.participants(network.vni);
if let Some(host) = participants.iter().find_map(|id| exposed.get(id)) {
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
    }
}
