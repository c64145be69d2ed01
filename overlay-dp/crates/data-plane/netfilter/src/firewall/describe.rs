//! Lists the rules as the predictions understand them: for bug reports from hosts without `nft`, and by address.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use super::Firewall;
use super::read::Base;
use super::rule::{Field, Operand, Rule, Side, Statement, Test, Verdict};
use crate::nftables::Hook;

impl Firewall {
    /// Names the forward and output rules that are for one destination address, each with that address.
    ///
    /// # Errors
    /// Fails if a chain can't be read.
    pub fn single_destinations(&mut self) -> io::Result<Vec<(String, IpAddr)>> {
        let (mut all, mut listed) = (Vec::new(), BTreeSet::new());
        let mut bases = self.bases.clone();
        bases.retain(|base| matches!(base.hook, Hook::Forward | Hook::Output));
        for base in &bases {
            self.visit(base, &mut listed, |rule| {
                let name = || format!("{} in the table {}", rule.name, base.name.table);
                for statement in &rule.statements {
                    if let Statement::Require(test) = statement {
                        all.extend(single_destination(test).map(|ip| (name(), ip)));
                    }
                }
            })?;
        }
        Ok(all)
    }

    /// Lists each base chain with its rules, followed by the chains that these name.
    ///
    /// # Errors
    /// Fails if a chain can't be read.
    pub fn describe(&mut self) -> io::Result<String> {
        let (mut text, mut listed) = (String::new(), BTreeSet::new());
        for base in &self.bases.clone() {
            let policy = if base.drops_by_policy {
                "drop"
            } else {
                "accept"
            };
            text += &format!(
                "{}: hook {:?}, priority {}, policy {policy}\n",
                base.name, base.hook, base.priority
            );
            self.visit(base, &mut listed, |rule| {
                let chain = &rule.name.chain;
                text += &match &rule.name.text {
                    Some(arguments) => format!("    -A {chain} {arguments}\n"),
                    None => format!("    {chain} {:?}\n", rule.statements),
                };
            })?;
        }
        if let Some(error) = &self.legacy_error {
            text += &format!("iptables-legacy: {error}\n");
        }
        Ok(text)
    }

    /// Visits the rules of a base chain and of the chains that these name, unless those are `listed` already.
    fn visit(
        &mut self,
        base: &Base,
        listed: &mut BTreeSet<(usize, String)>,
        mut visit: impl FnMut(&Rule),
    ) -> io::Result<()> {
        let mut chains = vec![base.name.chain.clone()];
        while let Some(chain) = chains.pop() {
            if !listed.insert((base.table, chain.clone())) {
                continue;
            }
            for rule in self.tables[base.table].rules(&chain)?.iter() {
                visit(rule);
                for statement in &rule.statements {
                    if let Statement::Verdict(Verdict::Jump(next) | Verdict::Goto(next)) = statement
                    {
                        chains.push(next.clone());
                    }
                }
            }
        }
        Ok(())
    }
}

/// The address, if a test compares the packet's destination with exactly one.
fn single_destination(test: &Test) -> Option<IpAddr> {
    let (operand, bytes) = match test {
        Test::Not(test) => return single_destination(test),
        Test::Within(operand, first, last) if first == last => (operand, &first[..]),
        _ => return None,
    };
    let operand = match operand {
        Operand::And(operand, mask) if mask.iter().all(|byte| *byte == u8::MAX) => operand,
        other => other,
    };
    let is_at = |at| match operand {
        Operand::Header {
            is_transport,
            offset,
            ..
        } => !is_transport && *offset == at,
        Operand::Field(Field::Address(side)) => {
            matches!(side, Side::Destination | Side::ReplySource)
        }
        _ => false,
    };
    match bytes.len() {
        4 if is_at(16) => <[u8; 4]>::try_from(bytes).ok().map(IpAddr::from),
        16 if is_at(24) => <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from),
        _ => None,
    }
}
