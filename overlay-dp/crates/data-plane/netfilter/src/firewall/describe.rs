//! The rules as the predictions understand them, for bug reports from hosts without `nft`.

use std::collections::BTreeSet;
use std::io;

use super::Firewall;
use super::rule::{Statement, Verdict};

impl Firewall {
    /// Lists each base chain with its rules, followed by the chains that these name.
    ///
    /// # Errors
    /// Fails if a chain can't be read.
    pub fn describe(&mut self) -> io::Result<String> {
        let (mut text, mut listed) = (String::new(), BTreeSet::new());
        for base in &self.bases {
            let policy = if base.drops_by_policy {
                "drop"
            } else {
                "accept"
            };
            text += &format!(
                "{}: hook {:?}, priority {}, policy {policy}\n",
                base.name, base.hook, base.priority
            );
            let mut chains = vec![base.name.chain.clone()];
            while let Some(chain) = chains.pop() {
                if !listed.insert((base.table, chain.clone())) {
                    continue;
                }
                for rule in self.tables[base.table].rules(&chain)?.iter() {
                    text += &match &rule.name.text {
                        Some(arguments) => format!("    -A {chain} {arguments}\n"),
                        None => format!("    {chain} {:?}\n", rule.statements),
                    };
                    for statement in &rule.statements {
                        if let Statement::Verdict(Verdict::Jump(next) | Verdict::Goto(next)) =
                            statement
                        {
                            chains.push(next.clone());
                        }
                    }
                }
            }
        }
        text.extend(
            self.legacy_error
                .iter()
                .map(|error| format!("iptables-legacy: {error}\n")),
        );
        Ok(text)
    }
}
