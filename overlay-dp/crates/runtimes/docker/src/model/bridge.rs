//! Learns a container's address on Docker's gateway bridge, which Docker assigns right after the Join.
//!
//! Until the port has that address, its policies apply to all unknown addresses on the bridge. So containers
//! whose policies may differ take turns, or one's first packet would meet the other's rules.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use overlay_agent::{Bridge, BridgeIps};

use super::endpoints::Endpoint;
use super::{Container, Model};

/// How long a Join waits for its turn. After that, a retransmission is better than a failed start.
pub const TURN_TIMEOUT: Duration = Duration::from_secs(10);

/// Docker's gateway bridge. A container gets an interface there if none of its networks offers a gateway.
#[derive(Clone, Debug, Default)]
pub struct GatewayBridge {
    pub ifname: String,
    /// By container.
    pub addresses: BTreeMap<String, Vec<IpAddr>>,
}

/// What is known about the interface of an endpoint's container on the bridge.
#[derive(Default)]
pub struct Bridged {
    pub known: Option<Bridge>,
    /// Set while `known` needs a listing that starts after this time.
    pub changed: Option<Instant>,
    /// Whether the Join has had its turn, but the port doesn't have the bridge address yet.
    pub is_entering: bool,
}

impl GatewayBridge {
    /// The interface that a container has, or is about to get. It may have one from an earlier network.
    pub fn interface_of(&self, container: Option<&Container>) -> Bridge {
        let own = container.and_then(|container| self.addresses.get(&container.id));
        let ips = match own {
            Some(ips) => BridgeIps::Known(ips.clone()),
            None => BridgeIps::NoneOf(self.addresses.values().flatten().copied().collect()),
        };
        Bridge {
            ifname: self.ifname.clone(),
            ips,
        }
    }
}

impl Model {
    /// Whether an endpoint's Join has to wait until another container's address is known.
    pub(super) fn awaits_turn(&self, endpoint: &Endpoint, now: Instant) -> bool {
        let (Some(own), Some(_)) = (&endpoint.container, &endpoint.bridged) else {
            return false;
        };
        let may_differ = |other: &Container| {
            // Even the tasks of one service differ, in the addresses that they have resolved.
            own.id != other.id
                && (self.cluster.has_egress_policies
                    || own.labels.has_policies()
                    || other.labels.has_policies())
        };
        let mut entering = self.endpoints.values().filter(|other| {
            other
                .bridged
                .as_ref()
                .is_some_and(|bridged| bridged.is_entering)
        });
        endpoint.is_joining()
            && now < endpoint.since + TURN_TIMEOUT
            && entering.any(|other| other.container.iter().any(may_differ))
    }

    pub(super) fn on_bridge(&mut self, listed: &GatewayBridge, started: Instant, now: Instant) {
        for id in
            self.ids_where(|endpoint| endpoint.bridge_changed().is_some_and(|at| at <= started))
        {
            let Some(endpoint) = self.endpoints.get_mut(&id) else {
                continue;
            };
            let mut bridge = listed.interface_of(endpoint.container.as_ref());
            if matches!(bridge.ips, BridgeIps::NoneOf(_)) && endpoint.running().is_some() {
                // Another of the container's networks has a gateway.
                bridge.ips = BridgeIps::Known(Vec::new());
            }
            if let (BridgeIps::Known(_), Some(bridged)) = (&bridge.ips, &mut endpoint.bridged) {
                bridged.changed = None;
                if bridged.known.replace(bridge.clone()) != Some(bridge) {
                    endpoint.outdate_port();
                }
            }
            self.advance(&id, now);
        }
    }
}
