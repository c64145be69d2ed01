//! Takes over the filters of an earlier agent, and tells conntrack of connections that are older
//! than their port's filter.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use aya::maps::{self, MapData};
use overlay_common::conntrack::{Entry, FlowKey, Key, Kind, State};
use overlay_common::layout::names;
use overlay_common::policy::{Direction, Filter};
use overlay_common::wire::{PROTO_TCP, ip16};
use overlay_core::rules::{RuleSet, RuleSets};
use rustix::time::{ClockId, clock_gettime};

use super::inspector::reopen;
use super::{Bpf, absent_is_fine};

/// Adds entries to conntrack, from any thread.
pub struct Tracker(maps::HashMap<MapData, Key, Entry>);

/// Unpins the policies of a release up to 0.2.0, whose programs keep the map. Filters that are
/// older than that are outdated.
pub(super) fn unpin_outdated(maps_dir: &Path) -> Result<()> {
    if !maps_dir.join(names::POLICIES).exists() {
        return Ok(());
    }
    for name in [names::FILTERS, names::RULES, names::POLICIES] {
        let pin = maps_dir.join(name);
        match fs::remove_file(&pin) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            done => done.with_context(|| format!("can't remove {}", pin.display()))?,
        }
    }
    Ok(())
}

impl Bpf {
    /// Deletes the filters of ports that are gone, and the rules that no filter uses. Returns the
    /// pod rules of each filter that is left, by ifindex.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn take_over_filters(
        &mut self,
        is_port: impl Fn(u32) -> bool,
    ) -> Result<BTreeMap<u32, RuleSets>> {
        let maps = &mut self.maps.tables;
        let filters: Vec<(u32, Filter)> = maps.filters.iter().collect::<Result<_, _>>()?;
        let mut entries: BTreeMap<_, _> = maps.rules.iter().collect::<Result<_, _>>()?;
        let (mut sets, mut pods) = (HashMap::new(), BTreeMap::new());
        for (ifindex, filter) in filters {
            if !is_port(ifindex) {
                absent_is_fine(maps.filters.remove(&ifindex))?;
                continue;
            }
            for id in filter.ids() {
                let find = || Arc::new(RuleSet::find(id, &entries));
                sets.entry(id).or_insert_with(find);
            }
            let of_pod = |direction| sets.get(&filter.sets(direction).pod).cloned();
            pods.insert(ifindex, RuleSets::new(of_pod));
        }
        for key in sets.values().flat_map(|set| set.entries().keys()) {
            entries.remove(key);
        }
        for key in entries.keys() {
            absent_is_fine(maps.rules.remove(key))?;
        }
        Ok(pods)
    }

    /// The ports that carried traffic when a direction of it became restricted, since the last call.
    pub fn take_restricted(&mut self) -> Vec<u32> {
        std::mem::take(&mut self.restricted)
    }

    /// Opens conntrack for another thread.
    ///
    /// # Errors
    /// Fails if the process has too many open files.
    pub fn tracker(&self) -> Result<Tracker> {
        reopen(&self.maps.transient).map(Tracker)
    }

    /// Notes it if a filter is about to restrict a direction of a running port.
    pub(super) fn note_restriction(&mut self, ifindex: u32, filter: &Filter) {
        let maps = &self.maps.tables;
        let before = maps.filters.get(&ifindex, 0).unwrap_or_default();
        let is_new = |it| filter.sets(it).restrict() && !before.sets(it).restrict();
        if Direction::ALL.into_iter().any(is_new) && maps.ports.get(&ifindex, 0).is_ok() {
            self.restricted.push(ifindex);
        }
    }
}

impl Tracker {
    /// Records an established TCP connection of the container behind `port`, on the network `vni`.
    /// `opened` is the direction of its first packet. The programs move the entry to their table of
    /// established connections with the next one.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn add(
        &mut self,
        (vni, port): (u32, u32),
        (local, peer): (SocketAddr, SocketAddr),
        opened: Direction,
    ) -> Result<()> {
        let (kind, client, server) = match opened {
            Direction::Ingress => (Kind::ACCEPTED, peer, local),
            Direction::Egress => (Kind::OPENED, local, peer),
        };
        let flow = FlowKey {
            vni,
            protocol: PROTO_TCP.into(),
            src: ip16(client.ip()),
            dst: ip16(server.ip()),
            ports: (u32::from(client.port()) << 16 | u32::from(server.port())).to_be_bytes(),
        };
        let entry = Entry {
            state: State::ESTABLISHED,
            last_seen: (clock_gettime(ClockId::Monotonic).tv_sec as u32).wrapping_sub(2),
            ..Entry::default()
        };
        Ok(self.0.insert(Key { port, kind, flow }, entry, 0)?)
    }
}
