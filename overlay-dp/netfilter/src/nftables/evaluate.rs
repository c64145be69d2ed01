//! Predicts whether the filter chains of a hook let a packet pass, without sending one.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::rc::Rc;
use std::{fmt, io};

use netlink_packet_netfilter::NetfilterProtoFamily;
use netlink_packet_netfilter::nftables::DataAttribute;

use super::client::ListedChain;
use super::machine::{Action, Sets, actions};
use super::rule::NF_DROP;
use super::{Family, Hook, Key, LegacyTable, Nftables, Packet, Rule, Table, Value};

/// A chain's full name. It displays as in `nft`'s commands: family, table and chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChainName {
    /// `inet`, `ip` or `ip6`; for a [legacy](ChainName::is_legacy) chain, its program.
    pub family: &'static str,
    /// The table.
    pub table: String,
    /// The chain.
    pub chain: String,
}

impl ChainName {
    /// Whether the chain is one of iptables-legacy or ip6tables-legacy, which `nft` doesn't see.
    pub fn is_legacy(&self) -> bool {
        Family::ALL.map(LegacyTable::program).contains(&self.family)
    }
}

impl fmt::Display for ChainName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.family, self.table, self.chain)
    }
}

/// A base chain that drops a packet, or may do so.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Prediction {
    /// The base chain.
    pub base: ChainName,
    /// The chain of the same table whose rule or policy drops the packet.
    pub dropped_in: String,
    /// Whether it is dropped whatever the unknown parts of the packet and of the rules are.
    pub is_certain: bool,
    /// The rule that drops it, unless a policy does.
    pub rule: Option<RuleName>,
    /// The chains that lead from the base chain to that rule, its own first.
    pub path: Vec<String>,
    /// The first rule that may or may not apply to the packet.
    pub doubt: Option<RuleName>,
}

impl Prediction {
    /// Whether this chain is on the [path](Prediction::path).
    pub fn passes_through(&self, chain: &str) -> bool {
        self.path.iter().any(|name| name == chain)
    }
}

/// Identifies a rule in a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RuleName {
    /// Its chain.
    pub chain: String,
    /// Its position there, counted from 1.
    pub number: usize,
    /// Its options, if it is a rule of iptables.
    pub text: Option<String>,
}

impl fmt::Display for RuleName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.text {
            Some(text) => write!(f, "the rule '-A {} {text}'", self.chain),
            None => write!(f, "rule {} of the chain '{}'", self.number, self.chain),
        }
    }
}

/// The ways in which a packet may leave a chain.
#[derive(Clone, Default)]
struct Exits {
    accepts: bool,
    returns: bool,
    /// The last rule that may drop it.
    drops: Option<RuleName>,
    path: Vec<String>,
    doubt: Option<RuleName>,
}

impl Nftables {
    /// For each packet, the base chains of a hook that drop it or may do so, in all tables.
    ///
    /// # Errors
    /// Fails if the rules can't be read.
    pub fn predict(&mut self, hook: Hook, packets: &[Packet]) -> io::Result<Vec<Vec<Prediction>>> {
        let mut all = vec![Vec::new(); packets.len()];
        for (family, family_name, only) in [
            (NetfilterProtoFamily::Inet, "inet", None),
            (NetfilterProtoFamily::IPv4, "ip", Some(Family::Ipv4)),
            (NetfilterProtoFamily::IPv6, "ip6", Some(Family::Ipv6)),
        ] {
            for chain in self.base_chains(family)? {
                let base = chain
                    .base
                    .filter(|base| base.hook == hook as u32 && !base.nat);
                let Some(base) = base else { continue };
                if !self.is_active(family, &chain.table)? {
                    continue;
                }
                let name = ChainName {
                    family: family_name,
                    table: chain.table.clone(),
                    chain: chain.name.clone(),
                };
                let mut table = KernelTable {
                    nftables: self,
                    base: &chain,
                    rules: HashMap::new(),
                };
                for (packet, found) in packets.iter().zip(&mut all) {
                    if only.is_none_or(|family| family == packet.family) {
                        found.extend(follow(&mut table, &name, base.policy == NF_DROP, packet)?);
                    }
                }
            }
        }
        Ok(all)
    }
}

impl Table {
    /// Follows a packet from a chain of this table, which need not be loaded. Returns `None` if no rule
    /// can drop it.
    ///
    /// # Errors
    /// Fails if the packet reaches a chain that the table lacks.
    pub fn predict(&self, chain: &str, packet: &Packet) -> io::Result<Option<Prediction>> {
        let name = ChainName {
            family: "inet",
            table: String::new(),
            chain: chain.to_owned(),
        };
        let mut table = self;
        follow(&mut table, &name, false, packet)
    }
}

/// The chains of one table.
pub(super) trait Chains {
    type Rule;
    /// The rules of a chain, in order.
    fn rules(&mut self, chain: &str) -> io::Result<Rc<[Self::Rule]>>;
    /// Everything that a rule may do with a packet.
    fn actions(&mut self, rule: &Self::Rule, packet: &Packet) -> Vec<Action>;
    /// A rule as its user has written it, if that is known.
    fn text(_: &Self::Rule) -> Option<String> {
        None
    }
}

/// Follows a packet from a base chain. Returns `None` if nothing can drop it.
pub(super) fn follow(
    table: &mut impl Chains,
    base: &ChainName,
    drops_by_policy: bool,
    packet: &Packet,
) -> io::Result<Option<Prediction>> {
    let visited = HashMap::new();
    let mut exits = Walk { table, visited }.chain(&base.chain, packet)?;
    match (exits.returns, drops_by_policy) {
        (true, true) => (exits.drops, exits.path) = (None, Vec::new()),
        _ if exits.drops.is_none() => return Ok(None),
        (returns, _) => exits.accepts |= returns,
    }
    Ok(Some(Prediction {
        base: base.clone(),
        dropped_in: exits
            .drops
            .as_ref()
            .map_or(&base.chain, |rule| &rule.chain)
            .clone(),
        is_certain: !exits.accepts,
        rule: exits.drops,
        path: exits.path,
        doubt: exits.doubt,
    }))
}

/// One packet's way through a table.
struct Walk<'a, T> {
    table: &'a mut T,
    visited: HashMap<String, Exits>,
}

impl<T: Chains> Walk<'_, T> {
    fn chain(&mut self, name: &str, packet: &Packet) -> io::Result<Exits> {
        if let Some(exits) = self.visited.get(name) {
            return Ok(exits.clone());
        }
        // The kernel refuses loops, but the rules may change while they are read.
        self.visited.insert(name.to_owned(), Exits::default());
        let rules = self.table.rules(name)?;
        let mut exits = Exits::default();
        let mut goes_on = true;
        for (number, rule) in (1..).zip(rules.iter()) {
            goes_on = false;
            let (actions, named) = (self.table.actions(rule, packet), || RuleName {
                chain: name.to_owned(),
                number,
                text: T::text(rule),
            });
            if actions.iter().any(|action| *action != actions[0]) {
                exits.doubt.get_or_insert_with(named);
            }
            for action in actions {
                match &action {
                    Action::Continue => goes_on = true,
                    Action::Accept => exits.accepts = true,
                    Action::Drop => (exits.drops, exits.path) = (Some(named()), Vec::new()),
                    Action::Return => exits.returns = true,
                    Action::Jump(other) | Action::Goto(other) => {
                        let inner = self.chain(other, packet)?;
                        exits.doubt = exits.doubt.or(inner.doubt);
                        exits.accepts |= inner.accepts;
                        if inner.drops.is_some() {
                            (exits.drops, exits.path) =
                                (inner.drops, [inner.path, vec![other.clone()]].concat());
                        }
                        match action {
                            Action::Jump(_) => goes_on |= inner.returns,
                            _ => exits.returns |= inner.returns,
                        }
                    }
                }
            }
            if !goes_on {
                break;
            }
        }
        exits.returns |= goes_on;
        self.visited.insert(name.to_owned(), exits.clone());
        Ok(exits)
    }
}

/// The nftables table of a base chain. Only the chains and sets that packets can reach are read.
struct KernelTable<'a> {
    nftables: &'a mut Nftables,
    base: &'a ListedChain,
    rules: HashMap<String, Rc<[Rule]>>,
}

impl Chains for KernelTable<'_> {
    type Rule = Rule;

    fn rules(&mut self, chain: &str) -> io::Result<Rc<[Rule]>> {
        let ListedChain { family, table, .. } = self.base;
        Ok(match self.rules.entry(chain.to_owned()) {
            Entry::Occupied(known) => Rc::clone(known.get()),
            Entry::Vacant(new) => {
                Rc::clone(new.insert(self.nftables.rules(*family, table, chain)?.into()))
            }
        })
    }

    fn actions(&mut self, rule: &Rule, packet: &Packet) -> Vec<Action> {
        actions(rule, packet, self)
    }
}

impl Sets for KernelTable<'_> {
    fn key_len(&mut self, set: &str) -> Option<usize> {
        let ListedChain { family, table, .. } = self.base;
        self.nftables.key_len(*family, table, set).ok()
    }

    fn get(&mut self, set: &str, key: Vec<u8>) -> Option<Option<Option<DataAttribute>>> {
        let ListedChain { family, table, .. } = self.base;
        let found = self.nftables.element(*family, (table, set), key).ok()?;
        Some(found.map(|(_, data)| data))
    }

    fn values(&mut self, set: &str) -> Option<Vec<DataAttribute>> {
        let ListedChain { family, table, .. } = self.base;
        let all = self.nftables.elements(*family, table, set).ok()?;
        Some(all.into_iter().filter_map(|(_, data)| data).collect())
    }
}

impl Chains for &Table {
    type Rule = Rule;

    fn rules(&mut self, chain: &str) -> io::Result<Rc<[Rule]>> {
        let chain = self.chains.get(chain).ok_or(io::ErrorKind::NotFound)?;
        Ok(chain.rules.as_slice().into())
    }

    fn actions(&mut self, rule: &Rule, packet: &Packet) -> Vec<Action> {
        actions(rule, packet, self)
    }
}

impl Sets for &Table {
    fn key_len(&mut self, set: &str) -> Option<usize> {
        Some(self.sets.get(set)?.key_len as usize)
    }

    fn get(&mut self, set: &str, key: Vec<u8>) -> Option<Option<Option<DataAttribute>>> {
        let set = self
            .sets
            .get(set)
            .filter(|set| set.interval_fields.is_empty())?;
        Some(set.elements.get(&Key::from(Value(key))).cloned())
    }

    fn values(&mut self, set: &str) -> Option<Vec<DataAttribute>> {
        Some(
            self.sets
                .get(set)?
                .elements
                .values()
                .flatten()
                .cloned()
                .collect(),
        )
    }
}
