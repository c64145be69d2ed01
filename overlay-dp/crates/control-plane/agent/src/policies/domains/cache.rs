//! The addresses that one container may connect to, because it has resolved them. No I/O.
//!
//! Times are in seconds.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_core::policy::{DomainPattern, Resolved};
use serde::{Deserialize, Serialize};

/// How long after its TTL an address takes new connections. Many programs cache longer than they should.
const GRACE_PERIOD: u64 = 120;
/// The longest TTL that is honoured.
const MAX_TTL: u64 = 24 * 3600;
/// Expiry times are rounded up to multiples of this, so that most repeated queries change nothing.
const EXPIRY_STEP: u64 = 30;
/// With more addresses that have no connection, the oldest ones are removed.
const MAX_IDLE: usize = 1024;
/// How many of them stay then.
const KEPT_IDLE: usize = MAX_IDLE * 3 / 4;
/// The maximum number of addresses, including those with connections.
pub const MAX_ENTRIES: usize = 4096;

/// The addresses by their names.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Cache {
    names: BTreeMap<String, BTreeMap<IpAddr, Entry>>,
    /// The last [`Entry::serial`].
    serial: u64,
    /// How many entries had a connection at the last sweep.
    #[serde(skip)]
    open: usize,
    /// What the last sweep has removed. A connection may have been opened while it read the others.
    #[serde(skip)]
    removed: Vec<(String, IpAddr, Entry)>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Entry {
    expires: u64,
    /// Orders the entries by their last responses.
    serial: u64,
}

/// There is no room for the addresses of a response.
#[derive(Debug, PartialEq, Eq)]
pub struct Full;

impl Cache {
    /// Adds the addresses of a response, each with its TTL. Returns whether that is worth saving.
    ///
    /// # Errors
    /// Adds nothing if there would be more than [`MAX_ENTRIES`].
    pub fn insert(
        &mut self,
        name: &str,
        addresses: &[(IpAddr, u32)],
        now: u64,
    ) -> Result<bool, Full> {
        let known = self.names.get(name);
        let is_new = |(ip, _): &&(IpAddr, u32)| known.is_none_or(|it| !it.contains_key(ip));
        if self.len() + addresses.iter().filter(is_new).count() > MAX_ENTRIES {
            return Err(Full);
        }
        self.serial += 1;
        let (entries, mut has_changed) = (self.names.entry(name.to_owned()).or_default(), false);
        for (ip, ttl) in addresses {
            let expires = now + u64::from(*ttl).min(MAX_TTL) + GRACE_PERIOD;
            let expires = expires.next_multiple_of(EXPIRY_STEP);
            let entry = entries.entry(*ip).or_insert(Entry {
                expires: 0,
                serial: 0,
            });
            has_changed |= entry.expires < expires;
            (entry.expires, entry.serial) = (entry.expires.max(expires), self.serial);
        }
        Ok(has_changed)
    }

    /// The addresses for each pattern that has any.
    pub fn resolve(&self, patterns: &BTreeSet<DomainPattern>) -> Resolved {
        let of = |pattern: &DomainPattern| {
            let matching = self.names.iter().filter(|(name, _)| pattern.matches(name));
            let ips: BTreeSet<IpAddr> = matching.flat_map(|(_, it)| it.keys()).copied().collect();
            (!ips.is_empty()).then(|| (pattern.clone(), ips))
        };
        patterns.iter().filter_map(of).collect()
    }

    /// The names that an address belongs to.
    pub fn names_of(&self, ip: IpAddr) -> impl Iterator<Item = &str> {
        let names = self
            .names
            .iter()
            .filter(move |(_, it)| it.contains_key(&ip));
        names.map(|(name, _)| name.as_str())
    }

    /// The names that have an expired address.
    pub fn expired_names(&self, now: u64) -> impl Iterator<Item = &String> {
        let names = self
            .names
            .iter()
            .filter(move |(_, entries)| entries.values().any(|entry| entry.expires <= now));
        names.map(|(name, _)| name)
    }

    /// Gives the selected addresses another grace period. Returns whether that is worth saving.
    pub fn prolong(&mut self, now: u64, is_selected: impl Fn(&str, IpAddr) -> bool) -> bool {
        let (expires, mut has_changed) =
            ((now + GRACE_PERIOD).next_multiple_of(EXPIRY_STEP), false);
        for (name, entries) in &mut self.names {
            for (_, entry) in entries
                .iter_mut()
                .filter(|(ip, entry)| entry.expires < expires && is_selected(name, **ip))
            {
                (entry.expires, has_changed) = (expires, true);
            }
        }
        has_changed
    }

    /// When a [sweep](Cache::sweep) has something to do. That may be in the past.
    pub fn next_expiry(&self) -> Option<u64> {
        let entries = self.names.values().flat_map(BTreeMap::values);
        entries.map(|entry| entry.expires).min()
    }

    /// Whether a sweep is due at once.
    pub fn is_urgent(&self) -> bool {
        self.len() > self.open + MAX_IDLE || !self.removed.is_empty()
    }

    /// Removes the addresses that have expired or are too many, unless they have a connection. The name
    /// with the most addresses loses its oldest one first. Returns whether anything has changed.
    pub fn sweep(&mut self, now: u64, is_open: impl Fn(IpAddr) -> bool) -> bool {
        let mut has_restored = false;
        for (name, ip, entry) in std::mem::take(&mut self.removed) {
            if is_open(ip) {
                self.names
                    .entry(name)
                    .or_default()
                    .entry(ip)
                    .or_insert(entry);
                has_restored = true;
            }
        }
        // Each with the number of newer ones that its name has.
        let mut idle = Vec::new();
        self.open = 0;
        for (name, entries) in &self.names {
            let mut own: Vec<_> = entries.iter().filter(|(ip, _)| !is_open(**ip)).collect();
            self.open += entries.len() - own.len();
            own.sort_by_key(|(_, entry)| u64::MAX - entry.serial);
            let own = own.into_iter().enumerate();
            idle.extend(own.map(|(newer, (ip, entry))| (newer, name.clone(), *ip, *entry)));
        }
        idle.sort_by_key(|(newer, .., it)| (it.expires <= now, *newer, u64::MAX - it.serial));
        let valid = idle.partition_point(|(.., entry)| entry.expires > now);
        for (_, name, ip, entry) in idle.split_off(if valid > MAX_IDLE { KEPT_IDLE } else { valid })
        {
            self.names.get_mut(&name).and_then(|it| it.remove(&ip));
            self.removed.push((name, ip, entry));
        }
        self.names.retain(|_, entries| !entries.is_empty());
        has_restored || !self.removed.is_empty()
    }

    fn len(&self) -> usize {
        self.names.values().map(BTreeMap::len).sum()
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::samples;

    fn ip(number: u32) -> IpAddr {
        Ipv4Addr::from_bits(number).into()
    }

    fn allowed(cache: &Cache) -> BTreeSet<IpAddr> {
        let pattern = DomainPattern::parse("*.example.com").unwrap();
        cache
            .resolve(&[pattern].into())
            .into_values()
            .flatten()
            .collect()
    }

    #[test]
    fn an_address_outlives_its_ttl_by_the_grace_period_or_by_its_connections() {
        let mut cache = Cache::default();
        let response = [(ip(1), 60), (ip(2), 60)];
        assert_eq!(cache.insert("a.example.com", &response, 10), Ok(true));
        assert_eq!(cache.insert("a.example.com", &response, 20), Ok(false));
        assert_eq!(cache.insert("example.org", &[(ip(3), 60)], 20), Ok(true));
        assert!(!cache.sweep(20 + 60 + GRACE_PERIOD, |_| false));
        let expiry = cache.next_expiry().unwrap();
        assert!(expiry <= 20 + 60 + GRACE_PERIOD + EXPIRY_STEP);
        assert!(cache.sweep(expiry, |it| it == ip(1)));
        assert!(!cache.sweep(expiry + MAX_TTL, |it| it == ip(1)));
        assert_eq!(allowed(&cache), [ip(1)].into());
        assert!(cache.sweep(expiry + MAX_TTL, |_| false) && allowed(&cache).is_empty());
    }

    #[test]
    fn a_connection_that_is_opened_during_a_sweep_brings_its_address_back() {
        let mut cache = Cache::default();
        cache
            .insert("a.example.com", &[(ip(1), 0), (ip(2), 0)], 0)
            .unwrap();
        assert!(cache.sweep(1000, |_| false) && cache.is_urgent());
        assert!(cache.sweep(1000, |it| it == ip(2)) && !cache.is_urgent());
        assert_eq!(allowed(&cache), [ip(2)].into());
    }

    #[test]
    fn a_rotating_name_pushes_out_neither_connections_nor_other_names() {
        let mut cache = Cache::default();
        cache
            .insert("steady.example.com", &[(ip(0), 600)], 0)
            .unwrap();
        for number in 1..=5000 {
            cache
                .insert("cdn.example.com", &[(ip(number), 600)], 0)
                .unwrap();
            while cache.is_urgent() {
                cache.sweep(0, |it| it == ip(1));
            }
            assert!(cache.len() <= MAX_IDLE + 1);
        }
        let allowed = allowed(&cache);
        assert!(
            [0, 1, 4500, 5000]
                .iter()
                .all(|it| allowed.contains(&ip(*it)))
        );
        assert!(!allowed.contains(&ip(2)));
    }

    #[test]
    fn a_full_cache_refuses_new_addresses_only() {
        let mut cache = Cache::default();
        let all: Vec<_> = (0..MAX_ENTRIES as u32).map(|it| (ip(it), 1)).collect();
        cache.insert("a.example.com", &all, 0).unwrap();
        assert!(!cache.sweep(1000, |_| true));
        assert_eq!(cache.insert("b.example.com", &all[..1], 1000), Err(Full));
        assert_eq!(cache.insert("a.example.com", &all[..1], 1000), Ok(true));
    }

    #[test]
    fn what_release_0_4_0_wrote_is_read() {
        let cache: Cache = samples::load("16816d0b/h1/resolved", "31");
        assert!(
            cache
                .names_of([203, 0, 113, 9].into())
                .eq(["pay.example.test"])
        );
        assert_eq!(cache.next_expiry(), Some(51_630));
    }

    #[test]
    fn what_release_0_5_0_wrote_is_read() {
        let cache: Cache = samples::load("7095364b/h1/resolved", "30");
        assert!(
            cache
                .names_of([172, 31, 1, 1].into())
                .eq(["outside.example"])
        );
        assert_eq!(cache.next_expiry(), Some(3300));
    }
}
