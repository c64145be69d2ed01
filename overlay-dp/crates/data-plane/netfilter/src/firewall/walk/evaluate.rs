//! Evaluates the tests and operands of one rule.

use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;

use super::bits::{bounds, constant};
use super::state::{SetKey, Walk};
use crate::firewall::logic::{ALWAYS, Bits, Cond, Logic, NEVER};
use crate::firewall::read::Base;
use crate::firewall::read::sets::{Data, Element, Set};
use crate::firewall::rule::{Field, Lookup, Operand, Rule, Side, Test};
use crate::nftables::Family;

/// If more elements of a list may match a key, they are not told apart.
const MAX_CANDIDATES: usize = 4096;
/// The number of bits that may be unknown in both operands of an XOR. Each doubles a comparison's size.
const MAX_MIXED_BITS: usize = 4;

/// One packet's visit to a rule.
pub struct Evaluator<'a, 'w> {
    pub walk: &'a mut Walk<'w>,
    pub base: &'a Rc<Base>,
    pub rule: &'a Rc<Rule>,
    /// How often the packet has entered the rule's chain. A rate limit may decide anew each time.
    pub visit: usize,
    /// How many unknown values the rule has needed so far.
    pub unknowns: usize,
}

impl Evaluator<'_, '_> {
    pub fn test(&mut self, test: &Test) -> io::Result<Cond> {
        Ok(match test {
            Test::Within(operand, first, last) => {
                let value = self.value(operand)?;
                if value.len().next_multiple_of(32) < first.len() * 8 {
                    return self.unknown_test(&Operand::everything());
                }
                self.walk.logic.within(&value, first, last)
            }
            Test::Contains(lookup) => {
                let found = self.look_up(lookup)?;
                found
                    .iter()
                    .fold(NEVER, |any, (_, when)| self.walk.logic.or(any, *when))
            }
            Test::Not(inner) => {
                let holds = self.test(inner)?;
                self.walk.logic.not(holds)
            }
            Test::Any(tests) => tests.iter().try_fold(NEVER, |any, test| {
                self.test(test).map(|holds| self.walk.logic.or(any, holds))
            })?,
            Test::Unknown(inputs) => self.unknown_test(inputs)?,
        })
    }

    pub fn unknown_test(&mut self, inputs: &[Operand]) -> io::Result<Cond> {
        let inputs = self.values(inputs)?;
        Ok(self.unknown(inputs, 1)[0])
    }

    pub fn value(&mut self, operand: &Operand) -> io::Result<Bits> {
        Ok(match operand {
            Operand::Constant(bytes) => constant(bytes),
            Operand::Field(field) => self.field(*field),
            Operand::Header {
                is_transport,
                offset,
                len,
            } => self.header(*is_transport, *offset, *len),
            Operand::And(inner, mask) => {
                let pairs = constant(mask).into_iter().zip(self.value(inner)?);
                pairs
                    .map(|(mask, bit)| self.walk.logic.and(mask, bit))
                    .collect()
            }
            Operand::Xor(one, other) => {
                let (one, other) = (self.value(one)?, self.value(other)?);
                let pairs = one.iter().copied().zip(other.iter().copied());
                let mixed = pairs
                    .clone()
                    .filter(|(one, other)| !one.is_known() && !other.is_known());
                if mixed.count() > MAX_MIXED_BITS {
                    return Ok(self.unknown([&one[..], &other].concat(), one.len()));
                }
                pairs
                    .map(|(one, other)| self.walk.logic.xor(one, other))
                    .collect()
            }
            Operand::Concat(first, len, rest) => {
                let mut value = self.value(first)?;
                value.resize(len * 8, NEVER);
                [value, self.value(rest)?].concat()
            }
            Operand::Swap(inner, _) if cfg!(target_endian = "big") => self.value(inner)?,
            Operand::Swap(inner, size) => {
                let mut value = self.value(inner)?;
                value.resize(value.len().next_multiple_of(size * 8), NEVER);
                value
                    .chunks(size * 8)
                    .flat_map(|number| number.rchunks(8))
                    .flatten()
                    .copied()
                    .collect()
            }
            Operand::Mapped(lookup) => {
                let mut value = Bits::new();
                for (data, when) in self.look_up(lookup)? {
                    let Data::Value(bytes) = data else {
                        return self.value(&Operand::Unknown(16, Operand::everything()));
                    };
                    value.resize(bytes.len() * 8, NEVER);
                    value = self.walk.logic.select_bits(when, &constant(&bytes), &value);
                }
                value
            }
            Operand::Unknown(len, inputs) => {
                let inputs = self.values(inputs)?;
                self.unknown(inputs, len * 8)
            }
        })
    }

    /// What a set has for a key, under conditions that exclude each other. A map whose data is not
    /// known returns [`Data::Member`].
    pub fn look_up(&mut self, lookup: &Lookup) -> io::Result<Vec<(Data, Cond)>> {
        let Some((set, entry)) = self.resolve(lookup)? else {
            let is_member = self.unknown_test(&Operand::everything())?;
            return Ok(vec![(Data::Member, is_member)]);
        };
        if set.is_opaque || self.walk.updated.contains(&entry) {
            return Ok(vec![(Data::Member, self.unknown(entry.1, 1)[0])]);
        }
        if let Some(found) = self.walk.lookups.get(&entry) {
            return Ok(found.clone());
        }
        let (name, key) = &entry;
        // A list of bans matters even while it is empty.
        let is_open = set.is_list && self.walk.logic.is_any_address(key);
        let elements = (!is_open).then(|| candidates(&set, key));
        let found =
            match elements.filter(|elements| !set.is_list || elements.len() <= MAX_CANDIDATES) {
                Some(elements) => match_elements(self.walk.logic, &set, &elements, key),
                None => vec![(Data::Member, self.walk.is_listed(name, key))],
            };
        self.walk.lookups.insert(entry, found.clone());
        Ok(found)
    }

    /// Makes later lookups of a key unknown.
    pub fn update(&mut self, lookup: &Lookup) -> io::Result<()> {
        let entry = self.resolve(lookup)?.map(|(_, entry)| entry);
        self.walk.updated.extend(entry);
        Ok(())
    }

    /// A lookup's set, with its unique name and the key. `None` if the key is not known.
    fn resolve(&mut self, lookup: &Lookup) -> io::Result<Option<(Rc<Set>, SetKey)>> {
        Ok(match lookup {
            Lookup::Nftables(name, key) => {
                let set = self.walk.firewall.tables[self.base.table].set(name)?;
                let (mut key, len) = (self.value(key)?, set.fields.iter().sum::<usize>() * 8);
                let is_complete = key.len().next_multiple_of(32) >= len;
                key.resize(len, NEVER);
                is_complete.then(|| (set, (format!("set {} {name}", self.base.table), key)))
            }
            Lookup::Ipset(name, sides) => {
                let ipset = self.walk.firewall.ipset(name)?.clone();
                ipset.key(sides).map(|fields| {
                    let key = fields
                        .into_iter()
                        .flat_map(|field| self.field(field))
                        .collect();
                    (ipset.set, (format!("ipset {name}"), key))
                })
            }
        })
    }

    fn header(&mut self, is_transport: bool, offset: usize, len: usize) -> Bits {
        use Side::{Destination, Source};
        let is_tcp = i32::from(self.walk.connection.protocol) == libc::IPPROTO_TCP;
        let ports = [
            (0..2, Field::Port(Source)),
            (2..4, Field::Port(Destination)),
            (13..14, Field::TcpFlags),
        ];
        let layout: &[_] = match self.walk.connection.family() {
            _ if is_transport && is_tcp => &ports,
            _ if is_transport => &ports[..2],
            Family::Ipv4 => &[
                (9..10, Field::Protocol),
                (12..16, Field::Address(Source)),
                (16..20, Field::Address(Destination)),
            ],
            Family::Ipv6 => &[
                (6..7, Field::Protocol),
                (8..24, Field::Address(Source)),
                (24..40, Field::Address(Destination)),
            ],
        };
        let mut value = Bits::new();
        for at in offset..offset + len {
            let field = layout.iter().find(|(bytes, _)| bytes.contains(&at));
            let byte = field.and_then(|(bytes, field)| {
                Some(self.field(*field).chunks(8).nth(at - bytes.start)?.to_vec())
            });
            value.extend(byte.unwrap_or_else(|| self.unknown(Bits::new(), 8)));
        }
        value
    }

    fn field(&mut self, field: Field) -> Bits {
        self.walk.packet.get(self.walk.logic, field)
    }

    fn values(&mut self, operands: &[Operand]) -> io::Result<Bits> {
        let values: io::Result<Vec<_>> =
            operands.iter().map(|operand| self.value(operand)).collect();
        Ok(values?.concat())
    }

    /// A value that is the same on another path, if the packet gets to this rule with the same inputs.
    fn unknown(&mut self, inputs: Bits, len: usize) -> Bits {
        self.unknowns += 1;
        let rule = (&self.rule.name.chain, self.rule.name.number);
        let occasion = (self.walk.packet.stage, self.visit, self.unknowns);
        let name = format!("{} {rule:?} {occasion:?}", self.base.name);
        let bits = self.walk.logic.unknown(name, inputs, len);
        let record = (bits.clone(), Rc::clone(self.base), Rc::clone(self.rule));
        self.walk.outcome.unknowns.push(record);
        bits
    }
}

impl Walk<'_> {
    /// Whether a key is in a list, whatever members that has.
    pub fn is_listed(&mut self, list: &str, key: &[Cond]) -> Cond {
        let is_listed = self.logic.unknown(list.to_owned(), key.to_vec(), 1)[0];
        self.outcome.listed.push(is_listed);
        is_listed
    }
}

/// The elements that the known beginning of a key doesn't rule out.
fn candidates<'a>(set: &'a Set, key: &[Cond]) -> Vec<&'a Element> {
    let [least, greatest] = bounds(key);
    let fits = |element: &&Element| {
        element.first.len() == least.len() && element.first <= greatest && element.last >= least
    };
    set.elements.iter().filter(fits).collect()
}

fn match_elements(
    logic: &mut Logic,
    set: &Set,
    elements: &[&Element],
    key: &[Cond],
) -> Vec<(Data, Cond)> {
    let (mut found, mut unmatched) = (BTreeMap::new(), ALWAYS);
    for element in elements {
        let (mut matches, mut start) = (ALWAYS, 0);
        for len in &set.fields {
            let [first, last] = [&element.first, &element.last]
                .map(|bound| bound.get(start..start + len).unwrap_or_default());
            let is_within = logic.within(key.get(start * 8..).unwrap_or_default(), first, last);
            (matches, start) = (logic.and(matches, is_within), start + len);
        }
        matches = logic.and(matches, unmatched);
        unmatched = logic.and_not(unmatched, matches);
        if let Some(data) = element.data.as_ref().filter(|_| matches != NEVER) {
            let when = found.entry(data.clone()).or_insert(NEVER);
            *when = logic.or(matches, *when);
        }
    }
    found.into_iter().collect()
}
