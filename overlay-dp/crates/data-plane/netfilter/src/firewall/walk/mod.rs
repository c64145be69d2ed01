//! Follows a connection's packets through all hooks, and through their chains in the kernel's order.

mod bits;
pub mod chain;
mod evaluate;
mod lists;
mod packet;
pub mod state;

use std::collections::{HashMap, HashSet};
use std::io;
use std::net::IpAddr;
use std::rc::Rc;

use super::connection::{Connection, Nat, Publisher, Route, Stage, priority};
use super::logic::{ALWAYS, Bits, Cond, Logic, NEVER};
use super::read::{Base, CONNTRACK_PRIORITY, DNAT_PRIORITY, Firewall, SNAT_PRIORITY};
use super::rule::Field;
use crate::nftables::{Hook, Value};
use packet::{Packet, Rewrite};
use state::{Outcome, Walk};

/// The rewrites of each hook, with their priorities.
const REWRITES: [(Hook, i64, Rewrite); 8] = [
    (Hook::Prerouting, priority::ALIAS as i64, Rewrite::Alias),
    (Hook::Prerouting, CONNTRACK_PRIORITY, Rewrite::Conntrack),
    (Hook::Prerouting, DNAT_PRIORITY, Rewrite::Destination),
    (Hook::Input, SNAT_PRIORITY, Rewrite::Source),
    (
        Hook::Forward,
        priority::RESOLVE_ALIAS as i64,
        Rewrite::ResolveAlias,
    ),
    (Hook::Output, CONNTRACK_PRIORITY, Rewrite::Conntrack),
    (Hook::Output, DNAT_PRIORITY, Rewrite::Destination),
    (Hook::Postrouting, SNAT_PRIORITY, Rewrite::Source),
];

/// Something that is attached to a hook.
enum Step {
    Chain(Rc<Base>),
    Rewrite(Hook, i64, Rewrite),
}

impl Step {
    fn priority(&self) -> i64 {
        match self {
            Step::Chain(base) => base.priority,
            Step::Rewrite(_, priority, _) => *priority,
        }
    }

    fn name(&self) -> String {
        match self {
            Step::Chain(base) => base.name.to_string(),
            Step::Rewrite(hook, _, rewrite) => format!("{hook:?} {rewrite:?}"),
        }
    }
}

impl Firewall {
    /// Follows a connection of the clients for which the condition `clients` holds. `nat_source` is
    /// the address that masquerading would give them, if that is known.
    pub(super) fn walk(
        &mut self,
        logic: &mut Logic,
        connection: &Connection,
        clients: Cond,
        nat_source: Option<IpAddr>,
    ) -> io::Result<Outcome> {
        use Hook::{Forward, Input, Output, Postrouting, Prerouting};
        logic.trim_cache();
        let (packet, has_valid_ports) = Packet::new(logic, connection, nat_source);
        let outcome = Outcome {
            domain: logic.and(has_valid_ports, clients),
            barriers: Vec::new(),
            unknowns: Vec::new(),
            listed: Vec::new(),
            masqueraded: NEVER,
        };
        let mut walk = Walk {
            firewall: self,
            logic,
            connection,
            packet,
            outcome,
            lookups: HashMap::new(),
            updated: HashSet::new(),
            visits: 0,
        };
        for stage in Stage::ALL {
            walk.packet.begin(walk.logic, stage);
            let hooks: &[_] = match connection.route {
                Route::Forward(_) => &[Prerouting, Forward, Postrouting],
                Route::Local if !stage.is_reply() => &[Prerouting, Input],
                Route::Output(_) if stage.is_reply() => &[Prerouting, Input],
                Route::Local | Route::Output(_) => &[Output, Postrouting],
                Route::Loop => &[Output, Postrouting, Prerouting, Input],
            };
            hooks.iter().try_for_each(|hook| walk.hook(*hook))?;
        }
        if walk.logic.is_exhausted {
            return Err(chain::too_complex());
        }
        Ok(Outcome {
            masqueraded: walk.packet.is_masqueraded,
            ..walk.outcome
        })
    }
}

impl Walk<'_> {
    fn hook(&mut self, hook: Hook) -> io::Result<()> {
        let chains = self.chains(hook, false)?.into_iter().map(Step::Chain);
        let rewrites = REWRITES.into_iter().filter(|(at, ..)| *at == hook);
        let rewrites =
            rewrites.map(|(hook, priority, rewrite)| Step::Rewrite(hook, priority, rewrite));
        self.packet.enter(self.logic, self.connection, hook);
        self.run_by_priority(chains.chain(rewrites), ALWAYS)
    }

    /// A hook's NAT chains or its other chains, without those that do nothing.
    fn chains(&mut self, hook: Hook, is_nat: bool) -> io::Result<Vec<Rc<Base>>> {
        let (Firewall { bases, tables, .. }, mut chains) = (&mut *self.firewall, Vec::new());
        let family = self.connection.family();
        for base in bases.iter() {
            if base.hook == hook
                && base.is_nat == is_nat
                && base.family.is_none_or(|only| only == family)
                && (base.drops_by_policy || !tables[base.table].is_empty(&base.name.chain)?)
            {
                chains.push(Rc::clone(base));
            }
        }
        Ok(chains)
    }

    fn run_by_priority(&mut self, steps: impl Iterator<Item = Step>, when: Cond) -> io::Result<()> {
        let mut steps = Vec::from_iter(steps);
        steps.sort_by_key(Step::priority);
        let mut groups = steps.chunk_by(|one, other| one.priority() == other.priority());
        groups.try_for_each(|group| match group {
            [step] => self.run(step, when),
            _ => self.run_in_any_order(group, when),
        })
    }

    /// Runs steps of the same priority. Their order depends on when they were registered, so it is not
    /// known. It only matters if one of them changes the packet.
    fn run_in_any_order(&mut self, steps: &[Step], when: Cond) -> io::Result<()> {
        let (packet, barriers) = (self.packet.clone(), self.outcome.barriers.len());
        let mut is_unchanged = true;
        for step in steps {
            self.run(step, when)?;
            is_unchanged &= self.packet == packet;
        }
        if is_unchanged {
            return Ok(());
        }
        self.packet = packet;
        self.outcome.barriers.truncate(barriers);
        // Each step runs in one unknown round, which covers all orders.
        let mut pending = vec![when; steps.len()];
        for rounds_left in (0..steps.len()).rev() {
            for (step, pending) in steps.iter().zip(&mut pending) {
                let is_due = match rounds_left {
                    0 => ALWAYS,
                    _ => self
                        .logic
                        .flag(format!("round {rounds_left} of {}", step.name())),
                };
                let now = self.logic.and(*pending, is_due);
                *pending = self.logic.and_not(*pending, is_due);
                self.run(step, now)?;
            }
        }
        for later in self.outcome.barriers.split_off(barriers) {
            let merged = &mut self.outcome.barriers[barriers..];
            if let Some(first) = merged
                .iter_mut()
                .find(|first| Rc::ptr_eq(&first.base, &later.base))
            {
                first.drops = self.logic.or(first.drops, later.drops);
                first.causes.extend(later.causes);
            } else {
                self.outcome.barriers.push(later);
            }
        }
        Ok(())
    }

    fn run(&mut self, step: &Step, mut when: Cond) -> io::Result<()> {
        match step {
            Step::Chain(base) => {
                if base.is_nat {
                    when = self.logic.and_not(when, self.packet.is_masqueraded);
                }
                if let Some(devices) = &base.devices {
                    let input = self.packet.get(self.logic, Field::InputName);
                    let names = devices.iter().map(|name| Value::name(name).0);
                    when = names.fold(NEVER, |any, name| {
                        let is_input = self.logic.within(&input, &name, &name);
                        self.logic.select(is_input, when, any)
                    });
                }
                chain::follow(self, base, when, false)?;
            }
            Step::Rewrite(hook, _, rewrite) => {
                if self.packet.stage == Stage::First
                    && matches!(rewrite, Rewrite::Destination | Rewrite::Source)
                {
                    self.set_up_nat(*hook, when)?;
                }
                self.packet.rewrite(self.logic, when, *rewrite);
            }
        }
        Ok(())
    }

    /// Runs a hook's NAT chains. Their priorities only order them among themselves.
    fn set_up_nat(&mut self, hook: Hook, when: Cond) -> io::Result<()> {
        let chains = self.chains(hook, true)?;
        match self.connection.publisher() {
            Some(publisher) if matches!(hook, Hook::Prerouting | Hook::Output) => {
                return self.publish(publisher, chains, when);
            }
            Some(_) => self.run_by_priority(chains.into_iter().map(Step::Chain), when)?,
            None if self.connection.nat == Nat::ByRules && hook == Hook::Postrouting => {
                return self.run_by_priority(chains.into_iter().map(Step::Chain), when);
            }
            // The output hook has already settled a looped connection's destination.
            None if self.connection.route == Route::Loop && hook == Hook::Prerouting => {}
            None if self.connection.nat == Nat::Proxied => {
                let when = self.logic.and_not(when, self.packet.is_untracked);
                return self.run_by_priority(chains.into_iter().map(Step::Chain), when);
            }
            None if chains.is_empty() => {}
            // The chains are not evaluated, and may set any mark.
            None => {
                for field in [Field::Mark, Field::ConnectionMark] {
                    let name = format!("{field:?} after NAT in {hook:?}");
                    let mark = self.logic.unknown(name, Bits::new(), 32);
                    self.packet.set(self.logic, when, field, mark);
                }
            }
        }
        // Both kinds of ingress masquerade a loopback address.
        let is_from_loopback = matches!(self.connection.route, Route::Output(_))
            && self.connection.client.addresses.ip().is_loopback();
        if (self.connection.nat == Nat::Masquerade || is_from_loopback) && hook == Hook::Postrouting
        {
            self.packet.masquerade(self.logic, when);
        }
        Ok(())
    }

    /// Runs the NAT chains up to the one that translates a published port.
    fn publish(
        &mut self,
        publisher: Publisher,
        chains: Vec<Rc<Base>>,
        when: Cond,
    ) -> io::Result<()> {
        let last = match publisher {
            Publisher::Docker => DNAT_PRIORITY,
            Publisher::Agent => priority::PUBLISH.into(),
        };
        let earlier = chains.iter().filter(|base| base.priority < last);
        self.run_by_priority(earlier.cloned().map(Step::Chain), when)?;
        let mut dockers = None;
        for base in chains.iter().filter(|base| base.priority == last) {
            if publisher == Publisher::Docker
                && dockers.is_none()
                && self.firewall.dockers_nat(base)?.is_some()
            {
                dockers = Some(base);
            } else {
                let is_earlier = self.logic.flag(format!("{} comes first", base.name));
                let reached = self.logic.and(when, is_earlier);
                chain::follow(self, base, reached, false)?;
            }
        }
        if let Some(base) = dockers {
            chain::follow(self, base, when, true)?;
        }
        self.packet.publish(self.logic, when);
        Ok(())
    }
}
