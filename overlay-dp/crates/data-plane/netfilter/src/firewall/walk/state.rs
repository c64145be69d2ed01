//! The state of a walk, and its result.

use std::collections::{HashMap, HashSet};
use std::rc::Rc;

use super::packet::Packet;
use crate::firewall::connection::{Connection, Stage};
use crate::firewall::logic::{Bits, Cond, Logic, NEVER};
use crate::firewall::read::sets::Data;
use crate::firewall::read::{Base, CONNTRACK_PRIORITY, Firewall};
use crate::firewall::rule::Rule;
use crate::nftables::Hook;

/// The unique name of a set, and a key.
pub type SetKey = (String, Bits);

/// One connection's path through the firewall.
pub struct Walk<'a> {
    pub firewall: &'a mut Firewall,
    pub logic: &'a mut Logic,
    pub connection: &'a Connection,
    pub packet: Packet,
    pub outcome: Outcome,
    /// The results of lookups, by set and key.
    pub lookups: HashMap<SetKey, Vec<(Data, Cond)>>,
    /// The sets and keys that the connection's own packets may have added or removed.
    pub updated: HashSet<SetKey>,
    /// The number of chains that have been entered.
    pub visits: usize,
}

/// What the firewall does with a connection.
pub struct Outcome {
    /// The values of the variables that stand for a real connection.
    pub domain: Cond,
    /// The base chains that may drop a packet, in the order of packets and hooks.
    pub barriers: Vec<Barrier>,
    /// The results of the rules that can't be evaluated.
    pub unknowns: Vec<(Bits, Rc<Base>, Rc<Rule>)>,
    /// The conditions under which an unknown address is in a list.
    pub listed: Vec<Cond>,
    /// The condition under which the client's address is replaced.
    pub masqueraded: Cond,
}

/// What a base chain drops of one stage's packets, if no earlier chain has dropped them.
#[derive(Clone)]
pub struct Barrier {
    pub base: Rc<Base>,
    pub stage: Stage,
    pub drops: Cond,
    pub causes: Vec<Cause>,
}

/// A rule or policy that keeps packets from their receiver.
#[derive(Clone)]
pub struct Cause {
    pub when: Cond,
    /// `None` for the base chain's policy.
    pub rule: Option<Rc<Rule>>,
    /// The chains that lead from the base chain to the rule.
    pub path: Rc<[String]>,
}

impl Cause {
    /// Whether the kernel lacks the rule, as it does the one that stands for a jail's bans.
    pub fn is_assumed(&self) -> bool {
        self.rule.as_ref().is_some_and(|rule| rule.name.number == 0)
    }
}

impl Outcome {
    /// The condition under which all packets up to a stage pass.
    pub fn passes(&self, logic: &mut Logic, last: Stage) -> Cond {
        let barriers = self.barriers.iter().filter(|barrier| barrier.stage <= last);
        barriers.fold(self.domain, |rest, barrier| {
            logic.and_not(rest, barrier.drops)
        })
    }

    /// Returns the condition under which a connection is not translated, and forgets what drops it then.
    pub fn take_untranslated(&mut self, logic: &mut Logic, connection: &Connection) -> Cond {
        let mut taken = connection.publisher().map_or(self.domain, |_| NEVER);
        self.barriers.retain_mut(|barrier| {
            let base = &barrier.base;
            // A chain before conntrack may hide the packet from NAT.
            let decides = (base.is_nat || base.priority <= CONNTRACK_PRIORITY)
                && matches!(base.hook, Hook::Prerouting | Hook::Output);
            if decides && barrier.stage == Stage::First {
                taken = logic.or(taken, barrier.drops);
            }
            barrier.drops = logic.and_not(barrier.drops, taken);
            barrier.drops != NEVER
        });
        taken
    }
}
