//! Compares the BPF maps with the tables, and the kernel's hooks with those that were attached.

use std::collections::HashMap;
use std::fmt::Debug;

use anyhow::Result;
use overlay_core::datapath::Hook;
use overlay_host::offload::{self, Offload};
use overlay_host::{LinkInfo, is_gone, name_of};

use super::{Datapath, LINKS, setup};
use crate::bpf::{HookInspector, MapInspector, Site};
use crate::tables::{MapContents, MapUpdate};

/// The value of [`Hook::attached`] for a program that is no longer attached.
pub const MISSING: &str = "MISSING";

/// A difference between the data path and what it should be.
#[derive(Clone, Debug)]
pub struct Fault {
    /// What is wrong.
    pub kind: FaultKind,
    /// The interface or the map's entry.
    pub subject: String,
    /// The difference, in words.
    pub problem: String,
    /// Whether the ordinary end of a container causes it too, for a moment.
    pub is_transient: bool,
}

/// The kinds of [`Fault`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultKind {
    /// A map differs from the tables.
    MapEntry,
    /// The slow path's thread has ended.
    SlowPathDown,
    /// A hook has lost its program.
    ProgramMissing,
    /// The punt link or the crypt link doesn't work.
    OwnInterface,
}

impl Fault {
    fn new(kind: FaultKind, subject: impl Into<String>, problem: impl Into<String>) -> Fault {
        Fault {
            kind,
            subject: subject.into(),
            problem: problem.into(),
            is_transient: false,
        }
    }
}

/// Checks a snapshot of the data path on another thread.
pub struct Inspector {
    wanted: Box<dyn FnOnce() -> MapContents + Send>,
    maps: MapInspector,
    hooks: HookCheck,
    /// What has been found already.
    faults: Vec<Fault>,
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
    pub fn inspector(&self) -> Result<Inspector> {
        let mut faults = Vec::new();
        if self.bpf.config()? != self.config {
            faults.push(Fault::new(
                FaultKind::MapEntry,
                "configuration",
                "not that of this host",
            ));
        }
        if !self.bpf.finds_socket(self.punt.far_ifindex)? {
            let problem = "its socket is not in the map of sockets";
            faults.push(Fault::new(FaultKind::MapEntry, "slow path", problem));
        }
        if !self.slow.is_running() {
            faults.push(Fault::new(
                FaultKind::SlowPathDown,
                "slow path",
                "its thread ended unexpectedly",
            ));
        }
        Ok(Inspector {
            wanted: Box::new(self.tables.read().deferred_snapshot()),
            maps: self.bpf.map_inspector()?,
            hooks: self.hook_check(|_| true),
            faults,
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
        log_repair("the punt link", setup::set_punt_offloads());
        log_repair("the crypt link", setup::set_crypt_offloads());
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

    /// Describes the other programs that get frames before ours do, on the interfaces that all
    /// containers share and on the port with this ifindex.
    pub fn earlier_programs(&self, port: u32, links: &HashMap<u32, LinkInfo>) -> Vec<String> {
        let is_on_path = |hook: &&Hook| hook.site != Site::Port.name() || hook.ifindex == port;
        let earlier = |hook: &Hook| {
            let xdp = links.get(&hook.ifindex).and_then(|link| link.xdp);
            crate::bpf::earlier_programs(hook, xdp)
        };
        self.hooks
            .iter()
            .filter(is_on_path)
            .flat_map(earlier)
            .collect()
    }

    fn is_attached(&self, hook: &Hook, links: &HashMap<u32, LinkInfo>) -> bool {
        let link = links.get(&hook.ifindex);
        let link = link.filter(|link| link.name == hook.interface);
        link.is_some_and(|link| self.inspector.is_attached(hook, link.xdp))
    }
}

impl Inspector {
    /// Runs the check.
    ///
    /// # Errors
    /// Returns an error if the maps can't be read.
    pub fn check(self, links: &HashMap<u32, LinkInfo>) -> Result<(Vec<Fault>, Damage)> {
        let mut faults = self.faults;
        let have = self.maps.contents()?;
        let mut damage = Damage {
            updates: compare_maps(&(self.wanted)(), &have, &mut faults),
            hooks: Vec::new(),
        };
        for hook in &self.hooks.hooks {
            if !self.hooks.is_attached(hook, links) {
                let problem = "its program or interface is gone";
                // The kernel deletes a port with its container's namespace.
                let is_transient =
                    hook.site == Site::Port.name() && is_gone(hook.ifindex, &hook.interface);
                faults.push(Fault {
                    is_transient,
                    ..Fault::new(FaultKind::ProgramMissing, &hook.interface, problem)
                });
                damage.hooks.push(hook.clone());
            }
        }
        for name in LINKS {
            if !links.values().any(|link| link.name == name && link.up) {
                faults.push(Fault::new(
                    FaultKind::OwnInterface,
                    name,
                    "one of the agent's own interfaces is down",
                ));
            }
        }
        for name in [setup::PUNT_NEAR, setup::CRYPT_FAR] {
            if offload::get(name, Offload::Gro).is_ok_and(|on| !on) {
                faults.push(Fault::new(
                    FaultKind::OwnInterface,
                    name,
                    "GRO is off, so it drops the frames of XDP programs",
                ));
            }
        }
        Ok((faults, damage))
    }
}

/// Reports where the maps differ from the tables, and returns the updates that repair them.
fn compare_maps(
    wanted: &MapContents,
    have: &MapContents,
    faults: &mut Vec<Fault>,
) -> Vec<MapUpdate> {
    let updates = have.updates_to(wanted);
    for update in &updates {
        let present = have.update_for(update);
        tracing::debug!("the maps have {present:?}, expected {update:?}");
        let problem = match (present.is_deletion(), update.is_deletion()) {
            (true, _) => "missing",
            (false, false) => "differs",
            (false, true) => "is left over",
        };
        let (what, key) = entry_of(update);
        faults.push(Fault::new(
            FaultKind::MapEntry,
            format!("{key:?}"),
            format!("{what} {problem}"),
        ));
    }
    updates
}

/// What users call the entry that an update changes, and its key.
fn entry_of(update: &MapUpdate) -> (&'static str, &dyn Debug) {
    use MapUpdate as U;
    match update {
        U::SetPort(key, _) | U::DelPort(key) => ("port", key),
        U::SetNetwork(key, _) | U::DelNetwork(key) => ("network", key),
        U::SetFdb(key, _) | U::DelFdb(key) => ("FDB entry", key),
        U::SetNeighbour(key, _) | U::DelNeighbour(key) => ("neighbour", key),
        U::SetFloating(key) | U::DelFloating(key) => ("floating address", key),
        U::SetPrefix(key) | U::DelPrefix(key) => ("source prefix", key),
        U::SetPath(key) | U::DelPath(key) => ("path", key),
        U::SetSlot(key, _) | U::DelSlot(key) => ("service slot", key),
        U::SetRule(key, _) | U::DelRule(key) => ("rule of a policy", key),
        U::SetFilter(key, _) | U::DelFilter(key) => ("policies of a port", key),
        U::SetVtep(key, _) | U::DelVtep(key) => ("VTEP", key),
    }
}

/// Logs a repair that has failed. The next check finds what is left.
pub fn log_repair(what: &str, result: Result<impl Sized, impl Into<anyhow::Error>>) {
    if let Err(error) = result {
        tracing::warn!("can't repair {what}: {:#}", error.into());
    }
}
