//! The contents of a table, and the messages that turn one state of it into another.

use std::collections::BTreeMap;

use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE};
use netlink_packet_netfilter::nftables::{
    self as nft, ChainAttribute, ChainMessage, NfTablesMessage, RuleAttribute, RuleMessage,
};

use super::rule::NF_ACCEPT;
use super::{Rule, Set};

/// A message with its netlink flags.
pub(super) type Command = (u16, NfTablesMessage);

/// The chains and sets of a table, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Table {
    /// The chains.
    pub chains: BTreeMap<String, Chain>,
    /// The sets and maps.
    pub sets: BTreeMap<String, Set>,
}

/// A chain.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Chain {
    /// Where packets enter it, unless they only get there by a jump.
    pub base: Option<BaseChain>,
    /// The rules in order.
    pub rules: Vec<Rule>,
}

/// The type of a base chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChainKind {
    Filter,
    Nat,
    Route,
}

impl ChainKind {
    /// Parses the kernel's name. An unknown type counts as a filter.
    pub fn named(name: &str) -> ChainKind {
        let mut others = [ChainKind::Nat, ChainKind::Route].into_iter();
        others
            .find(|kind| kind.name() == name)
            .unwrap_or(ChainKind::Filter)
    }

    const fn name(self) -> &'static str {
        match self {
            ChainKind::Filter => "filter",
            ChainKind::Nat => "nat",
            ChainKind::Route => "route",
        }
    }
}

/// How a chain is attached to a netfilter hook.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BaseChain {
    pub(super) kind: ChainKind,
    pub(super) hook: u32,
    pub(super) priority: i32,
    pub(super) policy: u32,
}

/// A netfilter hook.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hook {
    /// Packets that arrive, before routing.
    Prerouting,
    /// Packets for the host.
    Input,
    /// Packets that the host forwards.
    Forward,
    /// Packets from the host.
    Output,
    /// All packets that leave.
    Postrouting,
}

impl BaseChain {
    /// A chain of type `filter` with the policy `accept`.
    pub fn filter(hook: Hook, priority: i32) -> BaseChain {
        BaseChain {
            kind: ChainKind::Filter,
            hook: hook as u32,
            priority,
            policy: NF_ACCEPT,
        }
    }

    /// A chain of type `nat`, which sees only the first packet of a connection.
    pub fn nat(hook: Hook, priority: i32) -> BaseChain {
        BaseChain {
            kind: ChainKind::Nat,
            ..BaseChain::filter(hook, priority)
        }
    }

    /// An output chain of type `route`. A packet whose mark it changes is routed again.
    pub fn route(priority: i32) -> BaseChain {
        BaseChain {
            kind: ChainKind::Route,
            ..BaseChain::filter(Hook::Output, priority)
        }
    }
}

impl Table {
    /// Describes how `listed`, which was read from the kernel, differs from this table.
    pub fn differences(&self, listed: &Table) -> Vec<String> {
        let same_chain = |ours: &Chain, theirs: &Chain| {
            let mut pairs = ours.rules.iter().zip(&theirs.rules);
            ours.base == theirs.base
                && ours.rules.len() == theirs.rules.len()
                && pairs.all(|(ours, theirs)| ours.is_listed_as(theirs))
        };
        let mut all = compare("chain", &self.chains, &listed.chains, same_chain);
        all.extend(compare("set", &self.sets, &listed.sets, Set::eq));
        all
    }

    /// The commands that turn `before` into this table. They touch only chains and elements that
    /// differ. Neither sets nor base chains change their type.
    pub(crate) fn commands(&self, before: &Table, table: &str) -> Vec<Command> {
        let flush = |chain: &String| (0, NfTablesMessage::DeleteRule(rules_of(table, chain)));
        let mut all = Vec::new();
        for (name, chain) in &self.chains {
            if !before.chains.contains_key(name) {
                let message = chain_message(table, name, chain.base);
                all.push((NLM_F_CREATE, NfTablesMessage::NewChain(message)));
            }
        }
        for (id, (name, set)) in (1..).zip(&self.sets) {
            all.extend(set.commands(before.sets.get(name), (table, name), id));
        }
        for (name, chain) in &self.chains {
            match before.chains.get(name) {
                Some(old) if old.rules == chain.rules => continue,
                Some(_) => all.push(flush(name)),
                None => {}
            }
            all.extend(chain.rules.iter().map(|rule| appending(table, name, rule)));
        }
        // Rules refer to sets and chains, and maps to chains. Nothing can be deleted while it is referred to.
        let is_gone = |chain: &&String| !self.chains.contains_key(*chain);
        let chains = before.chains.keys().filter(is_gone);
        all.extend(chains.clone().map(flush));
        let sets = before.sets.keys().filter(|it| !self.sets.contains_key(*it));
        all.extend(sets.map(|name| Set::deletion(table, name)));
        let chains = chains.map(|name| chain_message(table, name, None));
        all.extend(chains.map(|message| (0, NfTablesMessage::DeleteChain(message))));
        all
    }
}

fn compare<T>(
    what: &str,
    ours: &BTreeMap<String, T>,
    theirs: &BTreeMap<String, T>,
    same: impl Fn(&T, &T) -> bool,
) -> Vec<String> {
    let changed = ours
        .iter()
        .filter_map(|(name, ours)| match theirs.get(name) {
            None => Some(format!("{what} {name} is missing")),
            Some(theirs) => (!same(ours, theirs)).then(|| format!("{what} {name} differs")),
        });
    let added = theirs.keys().filter(|name| !ours.contains_key(*name));
    changed
        .chain(added.map(|name| format!("{what} {name} is unexpected")))
        .collect()
}

/// The command that appends a rule to a chain.
fn appending(table: &str, chain: &str, rule: &Rule) -> Command {
    let RuleMessage { mut attributes } = rules_of(table, chain);
    let expressions = rule.0.iter().cloned().map(Into::into).collect();
    attributes.push(RuleAttribute::Expressions(expressions));
    let message = NfTablesMessage::NewRule(RuleMessage { attributes });
    (NLM_F_CREATE | NLM_F_APPEND, message)
}

fn chain_message(table: &str, name: &str, base: Option<BaseChain>) -> ChainMessage {
    let mut attributes = vec![
        ChainAttribute::Table(table.to_owned()),
        ChainAttribute::Name(name.to_owned()),
    ];
    if let Some(base) = base {
        attributes.extend([
            ChainAttribute::Type(base.kind.name().to_owned()),
            ChainAttribute::Hook(vec![
                nft::Hook::Number(nft::HookNumber::Other(base.hook)),
                nft::Hook::Priority(base.priority.cast_unsigned()),
            ]),
            ChainAttribute::Policy(base.policy),
        ]);
    }
    ChainMessage { attributes }
}

/// A message about all rules of a chain.
pub(crate) fn rules_of(table: &str, chain: &str) -> RuleMessage {
    let attributes = vec![
        RuleAttribute::Table(table.to_owned()),
        RuleAttribute::Chain(chain.to_owned()),
    ];
    RuleMessage { attributes }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nftables::{Field, Value};

    fn with_ports(ports: std::ops::Range<u16>) -> Table {
        let name = |port| format!("port-{port}");
        let chain = Chain {
            base: None,
            rules: vec![Rule::new().accept()],
        };
        let jumps = ports
            .clone()
            .map(|port| (Value::port(port).into(), name(port)));
        Table {
            chains: ports.map(|port| (name(port), chain.clone())).collect(),
            sets: [("ports".into(), Set::jumps(&[Field::DestinationPort], jumps))].into(),
        }
    }

    #[test]
    fn a_change_costs_the_same_in_a_large_table() {
        for size in [1, 1000] {
            let (small, large) = (with_ports(0..size), with_ports(0..size + 1));
            assert_eq!(small.commands(&small, "t").len(), 0);
            // A chain, its rule and an element.
            assert_eq!(large.commands(&small, "t").len(), 3);
            assert_eq!(small.commands(&large, "t").len(), 3);
        }
    }
}
