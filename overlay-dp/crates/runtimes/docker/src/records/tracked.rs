//! A map that knows which of its entries may have changed.

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, DerefMut};

use serde::{Deserialize, Serialize};

/// A [`BTreeMap`] whose `insert`, `remove` and `get_mut` mark their key as dirty. Any other mutable
/// access marks all keys, as does creating or cloning the map.
#[derive(Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct TrackedMap<K: Ord, V> {
    entries: BTreeMap<K, V>,
    /// `None` stands for all keys.
    #[serde(skip, default = "Option::default")]
    dirty: Option<BTreeSet<K>>,
}

impl<K: Ord + Clone, V: Clone + PartialEq> TrackedMap<K, V> {
    /// See [`BTreeMap::insert`].
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        self.mark(key.clone()).insert(key, value)
    }

    /// See [`BTreeMap::remove`].
    pub fn remove<Q: Ord + ToOwned<Owned = K> + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        self.mark(key.to_owned()).remove(key)
    }

    /// See [`BTreeMap::get_mut`].
    pub fn get_mut<Q: Ord + ToOwned<Owned = K> + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        self.mark(key.to_owned()).get_mut(key)
    }

    /// Inserts or removes an entry.
    pub(super) fn set(&mut self, key: K, value: Option<V>) {
        match value {
            Some(value) => self.entries.insert(key, value),
            None => self.entries.remove(&key),
        };
        self.dirty = None;
    }

    /// Whether nothing has changed since [`TrackedMap::take_changes`].
    pub(super) fn is_clean(&self) -> bool {
        self.dirty.as_ref().is_some_and(BTreeSet::is_empty)
    }

    /// Returns the dirty entries that differ from `before`, and marks all as clean.
    pub(super) fn take_changes(&mut self, before: &Self) -> Vec<(K, Option<V>)> {
        let dirty = self.dirty.replace(BTreeSet::new());
        let dirty = dirty.unwrap_or_else(|| self.keys().chain(before.keys()).cloned().collect());
        let changed = dirty.iter().filter(|key| self.get(key) != before.get(key));
        changed
            .map(|key| (key.clone(), self.get(key).cloned()))
            .collect()
    }

    fn mark(&mut self, key: K) -> &mut BTreeMap<K, V> {
        if let Some(dirty) = &mut self.dirty {
            dirty.insert(key);
        }
        &mut self.entries
    }
}

impl<K: Ord, V> Default for TrackedMap<K, V> {
    fn default() -> Self {
        TrackedMap {
            entries: BTreeMap::new(),
            dirty: None,
        }
    }
}

impl<K: Ord + Clone, V: Clone> Clone for TrackedMap<K, V> {
    fn clone(&self) -> Self {
        TrackedMap {
            entries: self.entries.clone(),
            dirty: None,
        }
    }
}

impl<K: Ord, V: PartialEq> PartialEq for TrackedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.entries == other.entries
    }
}

impl<K: Ord, V> Deref for TrackedMap<K, V> {
    type Target = BTreeMap<K, V>;

    fn deref(&self) -> &Self::Target {
        &self.entries
    }
}

impl<K: Ord, V> DerefMut for TrackedMap<K, V> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        self.dirty = None;
        &mut self.entries
    }
}
