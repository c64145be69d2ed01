//! The subnets that the host itself is in. Listing them reads all addresses, so they are cached.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use overlay_host::{HostEvent, Netlink, name_of};

use crate::ifnames::ROUTER_PREFIX;

/// The subnets with their interfaces, except those of our routers.
#[derive(Default)]
pub struct Lans {
    list: Vec<(IpNetwork, String)>,
    is_current: bool,
}

impl Lans {
    /// The subnets as of the last [`Lans::refresh`].
    pub fn list(&self) -> &[(IpNetwork, String)] {
        &self.list
    }

    /// Makes the next [`Lans::refresh`] read them again.
    pub fn invalidate(&mut self) {
        self.is_current = false;
    }

    /// Handles a change on the host.
    pub fn on_host(&mut self, event: &HostEvent) {
        let may_differ = match event {
            // No network overlaps the link-local prefix.
            HostEvent::Address {
                ip: IpAddr::V6(ip), ..
            } if ip.is_unicast_link_local() => false,
            HostEvent::Address {
                ifindex,
                added: true,
                ..
            } => name_of(*ifindex).is_some_and(|name| !name.starts_with(ROUTER_PREFIX)),
            HostEvent::Address { ip, .. } => self.list.iter().any(|(lan, _)| lan.contains(*ip)),
            HostEvent::Overrun => true,
            _ => false,
        };
        self.is_current &= !may_differ;
    }

    /// Reads the subnets, if they may have changed. Returns whether they have.
    pub async fn refresh(&mut self, host: &Netlink) -> bool {
        if self.is_current {
            return false;
        }
        match host.lans().await {
            Ok(mut list) => {
                list.retain(|(_, interface)| !interface.starts_with(ROUTER_PREFIX));
                self.is_current = true;
                std::mem::replace(&mut self.list, list) != self.list
            }
            Err(error) => {
                tracing::warn!(%error, "can't compare networks with this host's own");
                false
            }
        }
    }
}
