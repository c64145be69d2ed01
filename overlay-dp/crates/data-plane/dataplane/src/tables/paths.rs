//! The interfaces over which tunnels to each VTEP may run.

use std::net::IpAddr;

use overlay_common::underlay::PathKey;
use overlay_common::wire::Ip16;

use super::vtep::vtep_key;
use super::{MapUpdate, Tables};

impl Tables {
    /// Sets the interfaces for a VTEP, by ifindex. They are removed with the VTEP. Does nothing if
    /// the VTEP is unknown.
    pub fn paths_set(&mut self, vtep: IpAddr, interfaces: &[u32]) {
        if let Ok(key) = vtep_key(vtep)
            && self.vtep_entry(&key).is_some()
        {
            self.replace_paths(&key, interfaces);
        }
    }

    /// Whether a key belongs in the map of paths. `None` while its VTEP has had no route.
    pub fn has_path(&self, key: &PathKey) -> Option<bool> {
        match self.vteps.get(&key.ip()).filter(|vtep| vtep.is_known()) {
            Some(vtep) if vtep.paths.is_empty() => None,
            vtep => Some(vtep.is_some_and(|vtep| vtep.paths.contains(&key.ifindex))),
        }
    }

    pub(super) fn paths(&self) -> impl Iterator<Item = PathKey> {
        let vteps = self.vteps.iter();
        vteps.flat_map(|(ip, vtep)| vtep.paths.iter().map(|it| PathKey::new(*it, ip)))
    }

    pub(super) fn replace_paths(&mut self, ip: &Ip16, interfaces: &[u32]) {
        let Some(vtep) = self.vteps.get_mut(ip).filter(|it| it.paths != interfaces) else {
            return;
        };
        let before = std::mem::replace(&mut vtep.paths, interfaces.to_vec());
        let key = |ifindex: &u32| PathKey::new(*ifindex, ip);
        let new = interfaces.iter().filter(|it| !before.contains(it));
        self.updates.extend(new.map(key).map(MapUpdate::SetPath));
        let gone = before.iter().filter(|it| !interfaces.contains(it));
        self.updates.extend(gone.map(key).map(MapUpdate::DelPath));
    }
}
