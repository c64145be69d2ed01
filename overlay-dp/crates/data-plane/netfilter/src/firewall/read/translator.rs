//! Keeps track of nftables' registers while a rule is translated. No I/O.

use std::collections::BTreeMap;

use crate::firewall::rule::{Operand, Rule, Statement, Test};

/// The size of a register in bytes, and that of all of them.
pub const REGISTER_LEN: usize = 16;
pub const MAX_LEN: usize = 4 * REGISTER_LEN;

#[derive(Default)]
pub struct Translator {
    pub rule: Rule,
    /// The registers' contents, by their offsets in bytes.
    pub registers: BTreeMap<usize, Operand>,
}

impl Translator {
    pub fn push(&mut self, statement: Statement) {
        self.rule.statements.push(statement);
    }

    pub fn require(&mut self, test: Test) {
        self.push(Statement::Require(test));
    }

    /// The contents of a register and of those after it.
    pub fn load(&self, register: u32) -> Operand {
        let parts = self.registers.range(offset(register)..).rev();
        let parts = parts.map(|(at, part)| (*at, part.clone()));
        let joined = parts.reduce(|(end, rest), (at, part)| {
            (at, Operand::Concat(part.into(), end - at, rest.into()))
        });
        match joined {
            Some((at, operand)) if at == offset(register) => operand,
            _ => Operand::Unknown(MAX_LEN, Operand::everything()),
        }
    }

    /// Forgets the later registers, which a long value overwrites.
    pub fn store(&mut self, register: u32, operand: Operand) {
        self.registers.retain(|at, _| *at < offset(register));
        self.registers.insert(offset(register), operand);
    }

    /// Stores a value that is not modelled. The packet may also lack it, which ends the rule.
    pub fn store_unknown(&mut self, register: u32, inputs: Vec<Operand>) {
        self.require(Test::Unknown(inputs.clone()));
        self.store(register, Operand::Unknown(REGISTER_LEN, inputs));
    }
}

fn offset(register: u32) -> usize {
    match register as usize {
        wide @ 0..=4 => wide * REGISTER_LEN,
        narrow => (narrow - 4) * 4,
    }
}
