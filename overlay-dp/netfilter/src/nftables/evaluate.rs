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
use super::{Family, Hook, Nftables, Packet, Rule};

/// A chain's full name. It displays as in `nft`'s commands: family, table and chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChainName {
    /// `inet`, `ip` or `ip6`.
    pub family: &'static str,
    /// The table.
    pub table: String,
    /// The chain.
    pub chain: String,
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
}

/// The ways in which a packet may leave a chain.
#[derive(Clone, Default)]
struct Exits {
    accepts: bool,
    returns: bool,
    /// The last chain that may drop it.
    drops: Option<String>,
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
                let mut walk = Walk {
                    nftables: self,
                    base: &chain,
                    rules: HashMap::new(),
                    visited: HashMap::new(),
                };
                for (packet, found) in packets.iter().zip(&mut all) {
                    if only.is_some_and(|family| family != packet.family) {
                        continue;
                    }
                    walk.visited.clear();
                    let mut exits = walk.chain(&chain.name, packet)?;
                    match (exits.returns, base.policy) {
                        (true, NF_DROP) => exits.drops = Some(chain.name.clone()),
                        (true, _) => exits.accepts = true,
                        (false, _) => {}
                    }
                    found.extend(exits.drops.map(|dropped_in| Prediction {
                        base: ChainName {
                            family: family_name,
                            table: chain.table.clone(),
                            chain: chain.name.clone(),
                        },
                        dropped_in,
                        is_certain: !exits.accepts,
                    }));
                }
            }
        }
        Ok(all)
    }
}

/// Follows packets from one base chain, and reads only the chains and sets that they can reach.
struct Walk<'a> {
    nftables: &'a mut Nftables,
    base: &'a ListedChain,
    rules: HashMap<String, Rc<[Rule]>>,
    /// The results for the current packet.
    visited: HashMap<String, Exits>,
}

impl Walk<'_> {
    fn chain(&mut self, name: &str, packet: &Packet) -> io::Result<Exits> {
        if let Some(exits) = self.visited.get(name) {
            return Ok(exits.clone());
        }
        // The kernel refuses loops, but the rules may change while they are read.
        self.visited.insert(name.to_owned(), Exits::default());
        let ListedChain { family, table, .. } = self.base;
        let rules = match self.rules.entry(name.to_owned()) {
            Entry::Occupied(known) => Rc::clone(known.get()),
            Entry::Vacant(new) => {
                Rc::clone(new.insert(self.nftables.rules(*family, table, name)?.into()))
            }
        };
        let mut exits = Exits::default();
        let mut goes_on = true;
        for rule in rules.iter() {
            goes_on = false;
            for action in actions(rule, packet, self) {
                match &action {
                    Action::Continue => goes_on = true,
                    Action::Accept => exits.accepts = true,
                    Action::Drop => exits.drops = Some(name.to_owned()),
                    Action::Return => exits.returns = true,
                    Action::Jump(other) | Action::Goto(other) => {
                        let inner = self.chain(other, packet)?;
                        exits.accepts |= inner.accepts;
                        exits.drops = inner.drops.or(exits.drops);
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

impl Sets for Walk<'_> {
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
