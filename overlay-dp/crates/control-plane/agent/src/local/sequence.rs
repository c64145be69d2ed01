//! A map that remembers the order of insertion.

use std::borrow::Borrow;
use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;

/// Values by key, in the order in which they were inserted.
#[derive(Clone, Debug)]
pub struct Sequence<K, V> {
    values: BTreeMap<u64, V>,
    places: HashMap<K, u64>,
    next: u64,
}

impl<K, V> Default for Sequence<K, V> {
    fn default() -> Self {
        Sequence {
            values: BTreeMap::new(),
            places: HashMap::new(),
            next: 0,
        }
    }
}

impl<K: Eq + Hash, V> Sequence<K, V> {
    /// Adds a value at the end, in place of the key's previous one. Returns its position.
    pub fn push(&mut self, key: K, value: V) -> u64 {
        let place = self.next;
        self.next += 1;
        self.values.insert(place, value);
        if let Some(before) = self.places.insert(key, place) {
            self.values.remove(&before);
        }
        place
    }

    /// Removes a value. Returns it with its position.
    pub fn remove<Q: Eq + Hash + ?Sized>(&mut self, key: &Q) -> Option<(u64, V)>
    where
        K: Borrow<Q>,
    {
        self.values.remove_entry(&self.places.remove(key)?)
    }

    /// The value at a position.
    pub fn at(&self, position: u64) -> Option<&V> {
        self.values.get(&position)
    }

    /// The value of a key.
    pub fn get<Q: Eq + Hash + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        self.values.get(self.places.get(key)?)
    }

    /// All values, oldest first.
    pub fn values(&self) -> impl ExactSizeIterator<Item = &V> {
        self.values.values()
    }
}
