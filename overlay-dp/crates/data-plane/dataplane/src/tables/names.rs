//! The addresses behind the names of containers and stacks, for policies that name a peer.
//!
//! A name is added before its endpoint's entries, and removed after them. So the maps never forward
//! to or from an endpoint that the rules don't know of.

use std::collections::{BTreeMap, BTreeSet};

use overlay_common::wire::Ip16;
use overlay_core::model::placeholder::{self, is_placeholder};
use overlay_core::model::{Stack, Vni, is_same_name};
use overlay_core::policy::Selector;

use super::Tables;
use super::record::Record;
use super::stacks::Stacks;

#[derive(Debug, Default)]
pub(super) struct Names {
    /// By network and lower-case name. An address is listed once for each endpoint that has both.
    containers: BTreeMap<(Vni, Box<str>), Vec<Ip16>>,
    pub stacks: Stacks,
}

impl Names {
    /// The addresses of the containers with this name.
    pub fn addresses(&self, vni: Vni, name: &str) -> BTreeSet<Ip16> {
        let found = self.containers.get(&key(vni, name));
        found.into_iter().flatten().copied().collect()
    }

    /// The addresses of the containers whose names are unknown.
    pub fn unnamed(&self, vni: Vni) -> impl Iterator<Item = Ip16> {
        let from = self.containers.range(key(vni, placeholder::PREFIX)..);
        let unnamed = from.take_while(move |((of, name), _)| *of == vni && is_placeholder(name));
        unnamed.flat_map(|(_, ips)| ips).copied()
    }
}

impl Tables {
    /// Whether a network has policies that name a peer, and containers whose names are unknown.
    pub fn has_unnamed_peers(&self, vni: Vni) -> bool {
        let is_container = |peer: &Selector| matches!(peer, Selector::Container(_));
        let policies = self.policies_of(vni);
        policies.is_some_and(|policies| policies.peers().any(is_container))
            && self.names.unnamed(vni).next().is_some()
    }

    /// Adds an endpoint's addresses to its name and its stack. Call this before its claims are made.
    pub(super) fn add_name(&mut self, vni: Vni, name: &str, record: &Record) {
        if record.router {
            return;
        }
        let ips = self.names.containers.entry(key(vni, name)).or_default();
        let is_new = record.ips.iter().any(|(ip, _)| !ips.contains(ip));
        ips.reserve_exact(record.ips.len());
        ips.extend(record.ips.iter().map(|(ip, _)| *ip));
        let stacks = self.names.stacks.set(vni, record, true);
        self.refilter_for(vni, is_new.then_some(name), &stacks);
    }

    /// Undoes [`Tables::add_name`]. Call this after the endpoint's claims are withdrawn.
    pub(super) fn remove_name(&mut self, vni: Vni, name: &str, record: &Record) {
        let (key, containers) = (key(vni, name), &mut self.names.containers);
        let Some(ips) = containers.get_mut(&key).filter(|_| !record.router) else {
            return;
        };
        for (ip, _) in &record.ips {
            if let Some(at) = ips.iter().position(|it| it == ip) {
                ips.swap_remove(at);
            }
        }
        let has_lost = record.ips.iter().any(|(ip, _)| !ips.contains(ip));
        if ips.is_empty() {
            containers.remove(&key);
        }
        let stacks = self.names.stacks.set(vni, record, false);
        self.refilter_for(vni, has_lost.then_some(name), &stacks);
    }

    /// Updates the rules that may have this container, or one of these stacks, as their peer.
    fn refilter_for(&mut self, vni: Vni, container: Option<&str>, stacks: &[Stack]) {
        let is_changed = |peer: &Selector| match peer {
            Selector::Container(peer) => {
                container.is_some_and(|name| is_same_name(peer, name) || is_placeholder(name))
            }
            Selector::Stack(peer) => stacks.iter().any(|stack| stack.may_be(peer)),
            _ => false,
        };
        for ifindex in self.ports_depending_on(vni, is_changed) {
            self.refilter(ifindex);
        }
    }

    /// The ports of a network whose rules may have such a container or stack as their peer.
    pub(super) fn ports_depending_on(
        &self,
        vni: Vni,
        is_peer: impl Fn(&Selector) -> bool,
    ) -> Vec<u32> {
        let Some(net) = self.nets.get(&vni.get()) else {
            return Vec::new();
        };
        if net.policies.peers().any(&is_peer) {
            return net.ports.iter().copied().collect();
        }
        let ports = self.filters.ports_naming(is_peer);
        ports.filter(|port| net.ports.contains(port)).collect()
    }
}

fn key(vni: Vni, name: &str) -> (Vni, Box<str>) {
    (vni, name.to_ascii_lowercase().into())
}
