//! Where networks that aren't encrypted are sent in the clear.

use std::collections::HashMap;

use overlay_cluster::Lan;
use overlay_core::model::{Host, HostId};
use overlay_host::HostEvent;

use super::Underlay;
use crate::reachability::{Cleartext, Peer, Site};

impl Underlay {
    /// The LAN in which cleartext may replace a NAT path, while the uplink is in one.
    pub(super) fn uplink_lan(&self) -> Option<Lan> {
        let uplink = &self.uplink;
        let mut own = self.lans().iter().filter(|(_, name)| *name == uplink.name);
        let (subnet, mac) = (own.find(|(it, _)| it.contains(uplink.addr))?.0, uplink.mac?);
        // Only NAT paths fragment.
        let fits = uplink.container_mtu() >= self.tables.read().local().mtu;
        (fits && uplink.up && self.watch.problem.is_none()).then_some(Lan { mac, subnet })
    }

    /// Leaves the LAN when the uplink loses its carrier or address. This can't wait for the next
    /// lookup: by then, the host may be in another LAN that looks the same.
    pub(super) fn watch_lan(&self, event: &HostEvent) {
        let has_left = match event {
            HostEvent::LinkGone { ifindex, .. }
            | HostEvent::LinkChanged {
                ifindex,
                carrier: false,
                ..
            } => *ifindex == self.uplink.ifindex,
            HostEvent::Address {
                ip, added: false, ..
            } => *ip == self.uplink.addr,
            HostEvent::Overrun => true,
            _ => false,
        };
        if has_left {
            self.cluster.set_lan(None);
        }
    }

    /// Warns once of each such network that spans hosts which reach each other at public addresses, without
    /// the host's own IPsec.
    pub(super) fn warn_of_cleartext(&mut self) {
        let site = Site {
            lans: self.lans(),
            is_vpn: self.uplink.is_vpn,
        };
        let exposed: HashMap<HostId, Host> = self.peers.read(|table| {
            let exposed = table
                .peers()
                .filter(|it| it.cleartext(site) == Cleartext::Exposed)
                .filter(|peer| self.ipsec.is_none() || !self.is_covered(peer.host().vtep));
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
