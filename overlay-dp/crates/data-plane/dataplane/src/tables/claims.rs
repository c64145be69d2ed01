//! Who claims a key, such as a MAC. All claims are kept, but only the best one counts. When it is
//! withdrawn, the next best takes its place.

use std::collections::BTreeMap;

use overlay_common::layout::FdbEntry;
use overlay_common::wire::Ip16;

/// Who makes a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Owner {
    /// The network itself, for its gateway, which every host answers for.
    Gateway,
    /// A service of the network, for its VIPs, which every host answers for as well.
    Service,
    /// A port of this host.
    Port(u32),
    /// The user, who put it behind this VTEP with `fdb add`.
    Static(Ip16),
    /// Another host of the cluster, with this VTEP.
    Host(Ip16),
}

impl Owner {
    /// The FDB entry for a MAC of this owner. `None` for the gateway, whose entry depends on the network.
    pub fn fdb_entry(self) -> Option<FdbEntry> {
        match self {
            Owner::Gateway => None,
            Owner::Service => Some(FdbEntry::service()),
            Owner::Port(ifindex) => Some(FdbEntry::local(ifindex)),
            Owner::Static(vtep) | Owner::Host(vtep) => Some(FdbEntry::remote(vtep)),
        }
    }

    /// The VTEP it is behind.
    pub fn vtep(self) -> Option<Ip16> {
        match self {
            Owner::Static(vtep) | Owner::Host(vtep) => Some(vtep),
            Owner::Gateway | Owner::Service | Owner::Port(_) => None,
        }
    }

    pub fn rank(self, seq: u64) -> Rank {
        let class = match self {
            Owner::Gateway => Class::Gateway,
            Owner::Service => Class::Service,
            Owner::Port(_) => Class::Port,
            Owner::Static(_) => Class::Static,
            Owner::Host(_) => Class::Host,
        };
        Rank { class, seq }
    }
}

/// The class of a claim, best first. It counts more than which claim was first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Class {
    Gateway,
    Service,
    Port,
    Static,
    Host,
}

/// The order of the claims to one key: by class, then first come, first served.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    pub class: Class,
    /// Sequence number among all claims ever made.
    pub seq: u64,
}

impl Rank {
    const BEST: Rank = Rank {
        class: Class::Gateway,
        seq: 0,
    };
    const WORST: Rank = Rank {
        class: Class::Host,
        seq: u64::MAX,
    };
}

/// All claims to keys of one kind. A key's claims lie next to each other, best first.
#[derive(Debug)]
pub(super) struct Claims<K, V> {
    all: BTreeMap<(K, Rank), V>,
}

impl<K, V> Default for Claims<K, V> {
    fn default() -> Self {
        Claims {
            all: BTreeMap::new(),
        }
    }
}

impl<K: Copy + Ord, V> Claims<K, V> {
    /// The claim that counts for `key`, and its rank.
    pub fn best(&self, key: K) -> Option<(Rank, &V)> {
        let mut claims = self.all.range((key, Rank::BEST)..=(key, Rank::WORST));
        claims.next().map(|((_, rank), value)| (*rank, value))
    }

    /// Whether there is more than one claim to `key`.
    pub fn is_contested(&self, key: K) -> bool {
        let mut claims = self.all.range((key, Rank::BEST)..=(key, Rank::WORST));
        claims.nth(1).is_some()
    }

    /// Makes a claim, or changes it.
    pub fn set(&mut self, key: K, rank: Rank, value: V) {
        self.all.insert((key, rank), value);
    }

    /// A claim's value.
    pub fn get_mut(&mut self, key: K, rank: Rank) -> Option<&mut V> {
        self.all.get_mut(&(key, rank))
    }

    /// Withdraws a claim.
    pub fn unset(&mut self, key: K, rank: Rank) {
        self.all.remove(&(key, rank));
    }

    /// The claims that count, in key order.
    pub fn winners(&self) -> impl Iterator<Item = (K, Class, &V)> {
        let mut last = None;
        let first = move |claim: &(&(K, Rank), &V)| {
            let (key, _) = claim.0;
            last.replace(*key) != Some(*key)
        };
        let winners = self.all.iter().filter(first);
        winners.map(|((key, rank), value)| (*key, rank.class, value))
    }

    /// The values of all claims, including those that don't count.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.all.values_mut()
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }
}
