//! The names of ports' interfaces, including those that are still being created.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use anyhow::{Result, bail};
use overlay_core::fnv::fnv1a_32;
use overlay_core::model::{MacAddr, Vni};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::ifnames::PORT_PREFIX;

/// How many names to try if the hashes of ports collide.
const ATTEMPTS: u32 = 16;

/// The names in use.
#[derive(Default)]
pub struct PortNames(Mutex<HashMap<String, Holders>>);

/// What keeps a name in use.
#[derive(Default)]
struct Holders {
    is_attached: bool,
    /// Is closed when the attach ends.
    attaching: Option<watch::Receiver<()>>,
}

/// A name that is reserved for an attach in progress, which ends when this is dropped.
pub struct Reservation<'a> {
    /// The name.
    pub name: String,
    names: &'a PortNames,
    _done: watch::Sender<()>,
}

impl PortNames {
    /// Reserves a name. It is derived from the network and the MAC, which are unique together.
    ///
    /// # Errors
    /// Returns an error if too many ports have the same hash.
    pub fn reserve(&self, vni: Vni, mac: MacAddr) -> Result<Reservation<'_>> {
        // The 8 digits of a 32-bit hash fit an interface's name.
        let hash = fnv1a_32(vni.get().to_be_bytes().into_iter().chain(mac.0));
        let mut names = self.0.lock();
        for attempt in 0..ATTEMPTS {
            let name = format!("{PORT_PREFIX}{:08x}", hash.wrapping_add(attempt));
            if let Entry::Vacant(entry) = names.entry(name.clone()) {
                let (done, attaching) = watch::channel(());
                entry.insert(Holders::default()).attaching = Some(attaching);
                return Ok(Reservation {
                    name,
                    names: self,
                    _done: done,
                });
            }
        }
        bail!("no free name for a port")
    }

    /// Records whether an attached port has a name.
    pub fn set_attached(&self, name: &str, is_attached: bool) {
        self.change(name, |holders| holders.is_attached = is_attached);
    }

    /// Whether an attached port has a name.
    pub fn is_attached(&self, name: &str) -> bool {
        self.0.lock().get(name).is_some_and(|it| it.is_attached)
    }

    /// Whether a port has a name, or is about to get it.
    pub fn is_used(&self, name: &str) -> bool {
        self.0.lock().contains_key(name)
    }

    /// Waits until the attaches that are in progress now have ended.
    pub async fn settle(&self) {
        let attaching = |holders: &Holders| holders.attaching.clone();
        let attaching: Vec<_> = self.0.lock().values().filter_map(attaching).collect();
        for mut attach in attaching {
            let _ = attach.changed().await;
        }
    }

    fn change(&self, name: &str, change: impl FnOnce(&mut Holders)) {
        let mut names = self.0.lock();
        let holders = names.entry(name.to_owned()).or_default();
        change(holders);
        if !holders.is_attached && holders.attaching.is_none() {
            names.remove(name);
        }
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.names.change(&self.name, |it| it.attaching = None);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    const MAC: MacAddr = MacAddr([2, 0x42, 10, 0, 0, 3]);

    #[test]
    fn a_name_is_used_while_its_port_is_attaching_or_attached() {
        let (names, vni) = (PortNames::default(), Vni::new(4096).unwrap());
        let first = names.reserve(vni, MAC).unwrap();
        assert_eq!(first.name, "ovp-15449d72");
        let second = names.reserve(vni, MAC).unwrap();
        assert_eq!(second.name, "ovp-15449d73");
        names.set_attached(&first.name, true);
        drop((first, second));
        assert!(names.is_used("ovp-15449d72") && !names.is_used("ovp-15449d73"));
        names.set_attached("ovp-15449d72", false);
        assert!(!names.is_used("ovp-15449d72"));
    }

    #[test]
    fn settling_waits_only_for_earlier_attaches() {
        let (names, vni) = (PortNames::default(), Vni::new(4096).unwrap());
        let earlier = names.reserve(vni, MAC).unwrap();
        let mut settled = Box::pin(names.settle());
        assert_eq!((&mut settled).now_or_never(), None);
        let _later = names.reserve(vni, MAC).unwrap();
        drop(earlier);
        assert_eq!(settled.now_or_never(), Some(()));
    }
}
