//! Compares the BPF maps with the tables, and the kernel's hooks with those that were attached.

use std::collections::{HashMap, HashSet};
use std::fmt::Debug;
use std::hash::Hash;

use anyhow::Result;
use overlay_api::datapath::Hook;
use overlay_bpf::{HookInspector, MapInspector};
use overlay_common::layout::FdbKey;
use overlay_common::wire::Ip16;
use overlay_core::tables::{MapContents, MapUpdate};
use overlay_host::LinkInfo;

use super::{Datapath, LINKS};
use crate::ifnames::name_of;
use crate::report::{Report, log_repair};

/// The value of [`Hook::attached`] for a program that is no longer attached.
pub const MISSING: &str = "MISSING";

/// Checks a snapshot of the data path on another thread.
pub struct Inspector {
    wanted: Box<dyn FnOnce() -> MapContents + Send>,
    maps: MapInspector,
    hooks: HookCheck,
}

/// Checks hooks on another thread.
pub struct HookCheck {
    hooks: Vec<Hook>,
    inspector: HookInspector,
}

/// What [`Datapath::repair`] has to restore.
#[derive(Default)]
pub struct Damage {
    updates: Vec<MapUpdate>,
    hooks: Vec<Hook>,
}

impl Datapath {
    /// Prepares a check of the hooks that `select` chooses.
    pub fn hook_check(&self, select: impl Fn(&Hook) -> bool) -> HookCheck {
        HookCheck {
            hooks: self.hooks.iter().filter(|it| select(it)).cloned().collect(),
            inspector: self.bpf.hook_inspector(),
        }
    }

    /// Checks what takes constant time, and returns the check of the rest.
    ///
    /// # Errors
    /// Returns an error if the maps can't be read.
    pub fn inspector(&self, report: &mut Report) -> Result<Inspector> {
        if self.bpf.config()? != self.config {
            report.add("maps", "configuration", "not that of this host");
        }
        if !self.bpf.finds_socket(self.punt.far_ifindex)? {
            let problem = "its socket is not in the map of sockets";
            report.add("maps", "slow path", problem);
        }
        if !self.slow.is_running() {
            report.add("kernel", "slow path", "its thread ended unexpectedly");
        }
        Ok(Inspector {
            wanted: Box::new(self.tables.read().deferred_snapshot()),
            maps: self.bpf.map_inspector()?,
            hooks: self.hook_check(|_| true),
        })
    }

    /// Restores map entries and hooks.
    pub fn repair(&mut self, damage: Damage) {
        if !damage.updates.is_empty() {
            // The tables may have changed since the check.
            let wanted = self.tables.read().snapshot();
            for update in &damage.updates {
                log_repair("a BPF map", self.bpf.apply(wanted.update_for(update)));
            }
        }
        let config = self.bpf.set_config(self.config);
        log_repair("the programs' configuration", config);
        log_repair("the slow path", self.bpf.set_socket(self.slow.socket()));
        for hook in damage.hooks.iter().filter(|hook| self.hooks.contains(hook)) {
            if name_of(hook.ifindex).as_ref() == Some(&hook.interface) {
                let what = format!("the program on {}", hook.interface);
                log_repair(&what, self.bpf.attach_again(hook));
            }
        }
    }
}

impl HookCheck {
    /// The hooks in their current state, given the host's interfaces by ifindex.
    pub fn current(self, links: &HashMap<u32, LinkInfo>) -> Vec<Hook> {
        let current = |hook: &Hook| match self.is_attached(hook, links) {
            true => hook.clone(),
            false => Hook {
                attached: MISSING.to_owned(),
                ..hook.clone()
            },
        };
        self.hooks.iter().map(current).collect()
    }

    fn is_attached(&self, hook: &Hook, links: &HashMap<u32, LinkInfo>) -> bool {
        let link = links.get(&hook.ifindex);
        let link = link.filter(|link| link.name == hook.interface);
        link.is_some_and(|link| self.inspector.is_attached(hook, link.xdp))
    }
}

impl Inspector {
    /// Runs the check. Entries behind the `silent` VTEPs may stay in the maps until their hosts are
    /// forgotten.
    ///
    /// # Errors
    /// Returns an error if the maps can't be read.
    pub fn check(
        self,
        silent: &HashSet<Ip16>,
        links: &HashMap<u32, LinkInfo>,
        report: &mut Report,
    ) -> Result<Damage> {
        let have = self.maps.contents()?;
        let mut damage = Damage {
            updates: compare_maps(&(self.wanted)(), &have, silent, report),
            hooks: Vec::new(),
        };
        for hook in &self.hooks.hooks {
            if !self.hooks.is_attached(hook, links) {
                let problem = "its program or interface is gone";
                report.add("kernel", &hook.interface, problem);
                damage.hooks.push(hook.clone());
            }
        }
        for name in LINKS {
            if !links.values().any(|link| link.name == name && link.up) {
                report.add("kernel", name, "one of the agent's own interfaces is down");
            }
        }
        Ok(damage)
    }
}

/// Reports where the maps differ from the tables, and returns the updates that repair them.
fn compare_maps(
    wanted: &MapContents,
    have: &MapContents,
    silent: &HashSet<Ip16>,
    report: &mut Report,
) -> Vec<MapUpdate> {
    let mut updates = Vec::new();
    let mut found = (report, &mut updates);
    let kept = |vtep: &Ip16| silent.contains(vtep);
    compare(
        &mut found,
        "port",
        (&wanted.ports, &have.ports),
        MapUpdate::SetPort,
        |key, _| Some(MapUpdate::DelPort(*key)),
    );
    compare(
        &mut found,
        "network",
        (&wanted.networks, &have.networks),
        MapUpdate::SetNetwork,
        |key, _| Some(MapUpdate::DelNetwork(*key)),
    );
    compare(
        &mut found,
        "FDB entry",
        (&wanted.fdb, &have.fdb),
        MapUpdate::SetFdb,
        |key, entry| {
            let is_kept = entry.port().is_none() && kept(entry.vtep());
            (!is_kept).then_some(MapUpdate::DelFdb(*key))
        },
    );
    let behind_silent = |vni, mac| {
        let entry = have.fdb.get(&FdbKey::new(vni, mac));
        entry.is_some_and(|entry| entry.port().is_none() && kept(entry.vtep()))
    };
    compare(
        &mut found,
        "neighbour",
        (&wanted.neighbours, &have.neighbours),
        MapUpdate::SetNeighbour,
        |key, entry| {
            let is_kept = behind_silent(key.vni(), entry.mac);
            (!is_kept).then_some(MapUpdate::DelNeighbour(*key))
        },
    );
    compare(
        &mut found,
        "floating address",
        (&wanted.floating, &have.floating),
        |key, _| MapUpdate::SetFloating(key),
        |key, _| Some(MapUpdate::DelFloating(*key)),
    );
    compare(
        &mut found,
        "source prefix",
        (&wanted.prefixes, &have.prefixes),
        |key, _| MapUpdate::SetPrefix(key),
        |key, _| Some(MapUpdate::DelPrefix(*key)),
    );
    // The map keeps the last paths of a VTEP that has no route.
    let has_no_route = |ip| {
        wanted
            .vteps
            .get(&ip)
            .map_or(kept(&ip), |it| it.ifindex == 0)
    };
    compare(
        &mut found,
        "path",
        (&wanted.paths, &have.paths),
        |key, _| MapUpdate::SetPath(key),
        |key, _| (!has_no_route(key.ip())).then_some(MapUpdate::DelPath(*key)),
    );
    compare(
        &mut found,
        "service slot",
        (&wanted.slots, &have.slots),
        MapUpdate::SetSlot,
        |key, peer| (!behind_silent(key.vni(), peer.mac)).then_some(MapUpdate::DelSlot(*key)),
    );
    compare(
        &mut found,
        "rule of a policy",
        (&wanted.rules, &have.rules),
        MapUpdate::SetRule,
        |key, _| Some(MapUpdate::DelRule(*key)),
    );
    compare(
        &mut found,
        "policies of a port",
        (&wanted.filters, &have.filters),
        MapUpdate::SetFilter,
        |port, _| Some(MapUpdate::DelFilter(*port)),
    );
    // The map keeps the last next hop of a VTEP whose current one is unknown.
    let resolved = |contents: &MapContents| -> HashMap<_, _> {
        let vteps = contents.vteps.iter();
        let unknown = |ip| wanted.vteps.get(ip).is_some_and(|e| e.ifindex == 0);
        vteps
            .filter(|(ip, _)| !unknown(*ip))
            .map(|(ip, entry)| (*ip, *entry))
            .collect()
    };
    compare(
        &mut found,
        "VTEP",
        (&resolved(wanted), &resolved(have)),
        MapUpdate::SetVtep,
        |key, _| (!kept(key)).then_some(MapUpdate::DelVtep(*key)),
    );
    updates
}

/// Reports where a map differs from the tables. `delete` returns the update that removes a surplus
/// entry, or `None` if the entry should stay.
fn compare<K, V>(
    (report, updates): &mut (&mut Report, &mut Vec<MapUpdate>),
    what: &str,
    (wanted, have): (&HashMap<K, V>, &HashMap<K, V>),
    set: impl Fn(K, V) -> MapUpdate,
    delete: impl Fn(&K, &V) -> Option<MapUpdate>,
) where
    K: Copy + Debug + Eq + Hash,
    V: Copy + Debug + PartialEq,
{
    for (key, value) in wanted {
        let problem = match have.get(key) {
            None => format!("{what} missing"),
            Some(other) if other != value => {
                tracing::debug!("{what} {key:?} is {other:?}, expected {value:?}");
                format!("{what} differs")
            }
            Some(_) => continue,
        };
        report.add("maps", format!("{key:?}"), problem);
        updates.push(set(*key, *value));
    }
    for (key, value) in have.iter().filter(|(key, _)| !wanted.contains_key(key)) {
        if let Some(update) = delete(key, value) {
            tracing::debug!("{what} {key:?} is left over: {value:?}");
            let problem = format!("{what} is left over");
            report.add("maps", format!("{key:?}"), problem);
            updates.push(update);
        }
    }
}
