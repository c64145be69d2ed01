//! The source prefixes of containers that are routers: see [`overlay_common::prefix`].

use std::collections::{BTreeMap, BTreeSet};

use ipnetwork::IpNetwork;
use overlay_common::prefix::{self, PrefixKey, RESERVED};
use overlay_common::wire::{Ip16, ip16};
use overlay_core::model::Network;

use super::{MapUpdate, Tables};

/// Sources that no router forwards. Containers have link-local addresses of their own.
const NEVER_ROUTED: [&str; 6] = [
    "0.0.0.0/8",
    "127.0.0.0/8",
    "224.0.0.0/3",
    "::/127",
    "fe80::/10",
    "ff00::/8",
];

#[derive(Debug, Default)]
pub(super) struct Prefixes {
    /// By ifindex. Ports without any are left out.
    ports: BTreeMap<u32, Vec<IpNetwork>>,
    /// What is in the map. Nothing is reserved while no port has a prefix.
    pub keys: BTreeSet<PrefixKey>,
}

impl Tables {
    /// Whether the container behind a port may send from an address as a router.
    pub fn may_route(&self, ifindex: u32, ip: &Ip16) -> bool {
        prefix::admits(self.prefixes.keys.iter(), ifindex, ip)
    }

    pub(super) fn set_prefixes(&mut self, ifindex: u32, prefixes: Vec<IpNetwork>) {
        let changed = match prefixes.is_empty() {
            true => self.prefixes.ports.remove(&ifindex).is_some(),
            false => self.prefixes.ports.insert(ifindex, prefixes.clone()) != Some(prefixes),
        };
        if changed {
            self.update_prefixes();
        }
    }

    /// Brings the map in line with the ports' prefixes and the networks.
    pub(super) fn update_prefixes(&mut self) {
        let ports = self.prefixes.ports.iter();
        let of_ports = ports.flat_map(|(port, all)| all.iter().map(|it| key(*port, *it)));
        let mut wanted: BTreeSet<PrefixKey> = of_ports.collect();
        if !wanted.is_empty() {
            let never = NEVER_ROUTED.iter().filter_map(|text| text.parse().ok());
            let reserved = self
                .networks()
                .flat_map(Network::subnets)
                .map(|it| it.subnet)
                .chain(never);
            wanted.extend(reserved.map(|it| key(RESERVED, it)));
        }
        // No port's prefix is ever in the map without the reserved ones.
        let before = &self.prefixes.keys;
        let mut gone: Vec<_> = before.difference(&wanted).copied().collect();
        gone.sort_by_key(PrefixKey::is_reserved);
        let mut new: Vec<_> = wanted.difference(before).copied().collect();
        new.sort_by_key(|key| !key.is_reserved());
        self.updates
            .extend(new.into_iter().map(MapUpdate::SetPrefix));
        self.updates
            .extend(gone.into_iter().map(MapUpdate::DelPrefix));
        self.prefixes.keys = wanted;
    }
}

fn key(owner: u32, prefix: IpNetwork) -> PrefixKey {
    let mapping = if prefix.is_ipv4() { 96 } else { 0 };
    PrefixKey::new(owner, &ip16(prefix.network()), mapping + prefix.prefix())
}
