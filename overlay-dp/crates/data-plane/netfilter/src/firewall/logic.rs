//! Conditions on unknown bits, as reduced ordered binary decision diagrams. Equivalent conditions
//! have the same [`Cond`]. No I/O.

use std::collections::{HashMap, HashSet};
use std::ops::RangeInclusive;

/// The number of nodes and cached results at which a [`Logic`] gives up. They take about 100 MB.
const MAX_ENTRIES: usize = 3_000_000;
/// The depth of recursion at which it gives up, which protects the stack.
const MAX_DEPTH: usize = 2000;

/// A condition. It is only valid with the [`Logic`] that has made it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Cond(u32);

pub const NEVER: Cond = Cond(0);
pub const ALWAYS: Cond = Cond(1);

/// A value: for each bit the condition under which it is set, the most significant bit first.
pub type Bits = Vec<Cond>;

/// The variables that come first in each diagram. The value is a block's first variable.
#[derive(Clone, Copy)]
pub enum Block {
    /// The position of the server's port in its range.
    ServerPort = 0,
    Client = 16,
    ClientPort = 144,
    Server = 160,
    Host = 288,
    /// The variables of [`Logic::unknown`].
    Rest = 416,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Node {
    variable: u32,
    unset: Cond,
    set: Cond,
}

/// Makes and combines conditions.
#[derive(Default)]
pub struct Logic {
    /// The nodes of all conditions other than [`NEVER`] and [`ALWAYS`].
    nodes: Vec<Node>,
    ids: HashMap<Node, Cond>,
    results: HashMap<[u32; 3], Cond>,
    unknowns: HashMap<(String, Bits, usize), u32>,
    unknown_bits: u32,
    /// Whether a limit was reached. All results since then are meaningless.
    pub is_exhausted: bool,
}

impl Cond {
    /// Whether it depends on no variable.
    pub fn is_known(self) -> bool {
        matches!(self, NEVER | ALWAYS)
    }
}

impl From<bool> for Cond {
    fn from(holds: bool) -> Cond {
        if holds { ALWAYS } else { NEVER }
    }
}

impl Logic {
    /// The first `len` variables of a block.
    pub fn block(&mut self, block: Block, len: usize) -> Bits {
        self.variables(block as u32, len)
    }

    /// The `len` bits that an unknown function returns. The same name and inputs give the same bits.
    pub fn unknown(&mut self, name: String, inputs: Bits, len: usize) -> Bits {
        let first = *self.unknowns.entry((name, inputs, len)).or_insert_with(|| {
            self.unknown_bits += len as u32;
            self.unknown_bits - len as u32
        });
        self.variables(Block::Rest as u32 + first, len)
    }

    /// An unknown condition. The same name gives the same one.
    pub fn flag(&mut self, name: String) -> Cond {
        self.unknown(name, Bits::new(), 1)[0]
    }

    /// Empties the cache of results if it takes much of the room. All conditions stay valid.
    pub fn trim_cache(&mut self) {
        if self.results.len() > MAX_ENTRIES / 16 {
            self.results.clear();
        }
    }

    /// `if condition { then } else { otherwise }`
    pub fn select(&mut self, condition: Cond, then: Cond, otherwise: Cond) -> Cond {
        self.select_at(0, [condition, then, otherwise])
    }

    pub fn and(&mut self, one: Cond, other: Cond) -> Cond {
        self.select(one, other, NEVER)
    }

    pub fn or(&mut self, one: Cond, other: Cond) -> Cond {
        self.select(one, ALWAYS, other)
    }

    pub fn not(&mut self, condition: Cond) -> Cond {
        self.and_not(ALWAYS, condition)
    }

    pub fn and_not(&mut self, one: Cond, other: Cond) -> Cond {
        self.select(other, NEVER, one)
    }

    pub fn xor(&mut self, one: Cond, other: Cond) -> Cond {
        let inverse = self.not(other);
        self.select(one, inverse, other)
    }

    /// The variable that a condition consists of, if it is no more than that.
    pub fn as_variable(&self, condition: Cond) -> Option<u32> {
        let node = self.node(condition)?;
        (node.unset == NEVER && node.set == ALWAYS).then_some(node.variable)
    }

    /// The variables that a condition depends on.
    pub fn support(&self, condition: Cond) -> HashSet<u32> {
        let (mut seen, mut variables) = (HashSet::new(), HashSet::new());
        let mut pending = vec![condition];
        while let Some(next) = pending.pop() {
            if let Some(node) = self.node(next).filter(|_| seen.insert(next)) {
                variables.insert(node.variable);
                pending.extend([node.unset, node.set]);
            }
        }
        variables
    }

    /// A condition for one value of [`Block::ServerPort`].
    pub fn at_port(&self, condition: Cond, position: u16) -> Cond {
        (0..u16::BITS).fold(condition, |rest, bit| {
            self.branches(rest, bit)[usize::from(position >> (15 - bit) & 1)]
        })
    }

    /// The clients for which a condition about a single port can hold.
    pub fn clients(&mut self, condition: Cond) -> Cond {
        self.project(Block::Client, condition)
    }

    /// The values of an address's block for which a condition can hold.
    pub fn project(&mut self, block: Block, condition: Cond) -> Cond {
        self.project_from(block as u32, condition, &mut HashMap::new())
    }

    /// The fraction of all addresses that these [clients](Logic::clients) have.
    pub fn share(&self, clients: Cond) -> f64 {
        self.count(clients, &mut HashMap::new())
    }

    /// The addresses of these [clients](Logic::clients), which have `width` bits. Returns `None` if
    /// that takes more than `limit` ranges.
    pub fn ranges(
        &self,
        clients: Cond,
        width: u32,
        limit: usize,
    ) -> Option<Vec<RangeInclusive<u128>>> {
        let mut ranges = Vec::<RangeInclusive<u128>>::new();
        for (first, len) in self.prefixes(Block::Client, clients, width) {
            let adjacent = ranges.pop_if(|range| range.end() + 1 == first);
            let last = first | u128::MAX.unbounded_shr(128 - width + len);
            ranges.push(adjacent.map_or(first, |range| *range.start())..=last);
            if ranges.len() > limit {
                return None;
            }
        }
        Some(ranges)
    }

    /// The first address and the length of each prefix in a [projection](Logic::project), in order.
    pub fn prefixes(
        &self,
        block: Block,
        addresses: Cond,
        width: u32,
    ) -> impl Iterator<Item = (u128, u32)> {
        let mut pending = vec![(addresses, 0, 0)];
        std::iter::from_fn(move || {
            loop {
                match pending.pop()? {
                    (NEVER, ..) => {}
                    (rest, first, len) if rest == ALWAYS || len == width => {
                        return Some((first, len));
                    }
                    (rest, first, len) => {
                        let [unset, set] = self.branches(rest, block as u32 + len);
                        let bit = 1 << (width - len - 1);
                        pending.extend([(set, first | bit, len + 1), (unset, first, len + 1)]);
                    }
                }
            }
        })
    }

    fn select_at(&mut self, depth: usize, operands: [Cond; 3]) -> Cond {
        let [condition, then, otherwise] = operands;
        match operands {
            [ALWAYS, ..] => return then,
            [NEVER, ..] => return otherwise,
            [_, ALWAYS, NEVER] => return condition,
            _ if then == otherwise => return then,
            _ => {}
        }
        self.is_exhausted |=
            depth > MAX_DEPTH || self.nodes.len() + self.results.len() > MAX_ENTRIES;
        if self.is_exhausted {
            return NEVER;
        }
        let below = self.top(then).min(self.top(otherwise));
        if let Some(variable) = self
            .as_variable(condition)
            .filter(|variable| *variable < below)
        {
            return self.intern(variable, otherwise, then);
        }
        let key = [condition.0, then.0, otherwise.0];
        if let Some(result) = self.results.get(&key) {
            return *result;
        }
        let variable = self.top(condition).min(below);
        let [condition, then, otherwise] = operands.map(|operand| self.branches(operand, variable));
        let unset = self.select_at(depth + 1, [condition[0], then[0], otherwise[0]]);
        let set = self.select_at(depth + 1, [condition[1], then[1], otherwise[1]]);
        let result = self.intern(variable, unset, set);
        self.results.insert(key, result);
        result
    }

    fn project_from(
        &mut self,
        first: u32,
        condition: Cond,
        known: &mut HashMap<Cond, Cond>,
    ) -> Cond {
        let Some(node) = self
            .node(condition)
            .filter(|node| node.variable < first + u128::BITS)
        else {
            return (condition != NEVER).into();
        };
        if let Some(result) = known.get(&condition) {
            return *result;
        }
        let [unset, set] = [node.unset, node.set].map(|rest| self.project_from(first, rest, known));
        let result = if node.variable < first {
            self.or(unset, set)
        } else {
            self.intern(node.variable, unset, set)
        };
        *known.entry(condition).or_insert(result)
    }

    fn count(&self, condition: Cond, known: &mut HashMap<Cond, f64>) -> f64 {
        let Some(node) = self.node(condition) else {
            return f64::from(condition == ALWAYS);
        };
        if let Some(share) = known.get(&condition) {
            return *share;
        }
        let share = self
            .count(node.unset, known)
            .midpoint(self.count(node.set, known));
        *known.entry(condition).or_insert(share)
    }

    fn variables(&mut self, first: u32, len: usize) -> Bits {
        (first..)
            .take(len)
            .map(|variable| self.intern(variable, NEVER, ALWAYS))
            .collect()
    }

    fn node(&self, condition: Cond) -> Option<Node> {
        Some(self.nodes[condition.0.checked_sub(2)? as usize])
    }

    fn top(&self, condition: Cond) -> u32 {
        self.node(condition).map_or(u32::MAX, |node| node.variable)
    }

    /// A condition with a variable unset and set. It must not depend on an earlier variable.
    fn branches(&self, condition: Cond, variable: u32) -> [Cond; 2] {
        match self.node(condition) {
            Some(node) if node.variable == variable => [node.unset, node.set],
            _ => [condition; 2],
        }
    }

    fn intern(&mut self, variable: u32, unset: Cond, set: Cond) -> Cond {
        if unset == set {
            return set;
        }
        let node = Node {
            variable,
            unset,
            set,
        };
        *self.ids.entry(node).or_insert_with(|| {
            self.nodes.push(node);
            Cond(self.nodes.len() as u32 + 1)
        })
    }
}
