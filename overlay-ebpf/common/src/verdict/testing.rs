//! Frames and tables in ordinary memory.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};

use super::{Frame, Tables};
use crate::conntrack::{Conntrack, Entry, FragmentKey, Key, Scratch};
use crate::layout::{
    Config, FdbEntry, FdbKey, FloatingKey, NeighbourEntry, NeighbourKey, NetworkEntry, PortEntry,
    VtepEntry,
};
use crate::policy::{Filter, RuleKey, Rules};
use crate::prefix::{self, PrefixKey};
use crate::wire::Ip16;

/// A frame in a slice.
#[derive(Clone, Copy, Debug, Default)]
pub struct Slice<'a> {
    /// All its bytes, starting with the Ethernet header.
    pub bytes: &'a [u8],
    /// The result of [`Frame::gso_size`].
    pub gso_size: u32,
    /// The result of [`Frame::has_vlan_aside`].
    pub vlan_aside: bool,
    /// The result of [`Frame::may_have_sum_aside`].
    pub sum_aside: bool,
}

impl<'a> Slice<'a> {
    /// A frame as it is on the wire.
    pub fn new(bytes: &'a [u8]) -> Self {
        Slice {
            bytes,
            ..Slice::default()
        }
    }
}

impl Frame for Slice<'_> {
    fn read<const N: usize, R>(
        &self,
        offset: usize,
        take: impl FnOnce(&[u8; N]) -> R,
    ) -> Option<R> {
        self.bytes.get(offset..)?.first_chunk().map(take)
    }

    fn total_len(&self) -> u32 {
        self.bytes.len() as u32
    }

    fn gso_size(&self) -> u32 {
        self.gso_size
    }

    fn has_vlan_aside(&self) -> bool {
        self.vlan_aside
    }

    fn may_have_sum_aside(&self) -> bool {
        self.sum_aside
    }
}

/// Tables in hash maps.
#[derive(Clone, Debug, Default)]
pub struct Memory {
    /// This host's configuration.
    pub config: Option<Config>,
    /// Ports by their ifindex.
    pub ports: HashMap<u32, PortEntry>,
    /// Networks by their VNI.
    pub networks: HashMap<u32, NetworkEntry>,
    /// Where MACs are.
    pub fdb: HashMap<FdbKey, FdbEntry>,
    /// The MACs of IP addresses.
    pub neighbours: HashMap<NeighbourKey, NeighbourEntry>,
    /// The floating addresses that ports may use.
    pub floating: HashMap<FloatingKey, u32>,
    /// The source prefixes of routers.
    pub prefixes: HashMap<PrefixKey, u32>,
    /// VTEPs by their address.
    pub vteps: HashMap<Ip16, VtepEntry>,
    /// The SPIs with which other hosts encrypt for this one, as on the wire.
    pub spis: HashSet<u32>,
    /// Filters by the ifindex of their port.
    pub filters: HashMap<u32, Filter>,
    /// The rule sets of the filters.
    pub rules: HashMap<RuleKey, u64>,
    /// The tracked connections. They never expire, and replies through VIPs aren't found.
    pub connections: RefCell<HashMap<Key, Entry>>,
    /// The ports of fragmented datagrams.
    pub fragments: RefCell<HashMap<FragmentKey, [u8; 4]>>,
}

impl Tables for Memory {
    fn config(&self) -> Option<&Config> {
        self.config.as_ref()
    }

    fn port(&self, ifindex: u32) -> Option<&PortEntry> {
        self.ports.get(&ifindex)
    }

    fn network(&self, vni: u32) -> Option<&NetworkEntry> {
        self.networks.get(&vni)
    }

    fn fdb(&self, key: &FdbKey) -> Option<&FdbEntry> {
        self.fdb.get(key)
    }

    fn neighbour(&self, key: &NeighbourKey) -> Option<&NeighbourEntry> {
        self.neighbours.get(key)
    }

    fn vtep(&self, ip: &Ip16) -> Option<&VtepEntry> {
        self.vteps.get(ip)
    }

    fn may_use(&self, port: u32, ip: &Ip16) -> bool {
        self.floating.contains_key(&FloatingKey::new(port, ip))
    }

    fn may_route(&self, port: u32, ip: &Ip16) -> bool {
        prefix::admits(self.prefixes.keys(), port, ip)
    }

    fn has_spi(&self, spi: u32) -> bool {
        self.spis.contains(&spi)
    }

    fn filter(&self, port: u32) -> Option<&Filter> {
        self.filters.get(&port)
    }

    fn conntrack(&self) -> &impl Conntrack {
        self
    }
}

impl Rules for Memory {
    fn rule(&self, key: &RuleKey) -> Option<u64> {
        key.covering().find_map(|key| self.rules.get(&key).copied())
    }
}

impl Conntrack for Memory {
    fn find(&self, scratch: &mut Scratch) -> bool {
        let found = self.connections.borrow().get(&scratch.key).copied();
        found.map(|entry| scratch.entry = entry).is_some()
    }

    fn store(&self, scratch: &mut Scratch) {
        let mut connections = self.connections.borrow_mut();
        connections.insert(scratch.key, scratch.entry);
    }

    fn remove(&self, scratch: &mut Scratch) {
        self.connections.borrow_mut().remove(&scratch.key);
    }

    fn fragment_ports(&self, key: &FragmentKey) -> Option<[u8; 4]> {
        self.fragments.borrow().get(key).copied()
    }

    fn set_fragment_ports(&self, key: &FragmentKey, ports: &[u8; 4]) {
        self.fragments.borrow_mut().insert(*key, *ports);
    }
}
