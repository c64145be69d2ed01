//! Parses a table in the format of `iptables-save` or `iptables -S`. No I/O.

use std::collections::HashMap;

use super::{matches, options, targets};
use crate::firewall::rule::{Rule, RuleName, Statement, Verdict};

/// Begin the lines that describe a chain or a rule.
const COMMANDS: [&str; 4] = ["-A ", "-N ", "-P ", ":"];
/// Begin all other lines.
const FRAMING: [&str; 3] = ["# ", "*", "COMMIT"];

/// A listed table. Its rules are only translated when they are needed.
#[derive(Default)]
pub struct Listing {
    /// The options of each chain's rules.
    pub chains: HashMap<String, Vec<String>>,
    /// The built-in chains with the policy DROP.
    pub closed: Vec<String>,
}

impl Listing {
    pub fn parse(text: &str) -> Listing {
        let mut listing = Listing::default();
        for line in entries(text) {
            let mut prefixes = COMMANDS.into_iter();
            let Some(rest) = prefixes.find_map(|prefix| line.strip_prefix(prefix)) else {
                continue;
            };
            let (chain, rest) = rest.split_once(' ').unwrap_or((rest, ""));
            let rules = listing.chains.entry(chain.to_owned()).or_default();
            if line.starts_with("-A ") {
                rules.push(rest.trim_end().to_owned());
            } else if rest.starts_with("DROP") {
                listing.closed.push(chain.to_owned());
            }
        }
        listing
    }

    /// The rules of a chain. A missing chain has none.
    pub fn rules(&self, chain: &str) -> Vec<Rule> {
        let texts = (1..).zip(self.chains.get(chain).into_iter().flatten());
        let is_chain = |target: &str| self.chains.contains_key(target);
        texts
            .map(|(number, text)| translate(chain, number, text, is_chain))
            .collect()
    }
}

/// Translates the rule with these options. `is_chain` tells chains from other targets. A rule that can't
/// be read may do anything.
pub fn translate(chain: &str, number: usize, text: &str, is_chain: impl Fn(&str) -> bool) -> Rule {
    let name = RuleName {
        chain: chain.to_owned(),
        number,
        text: Some(text.to_owned()),
    };
    let mut rule = Rule {
        name,
        ..Rule::default()
    };
    if !options::is_readable(text) {
        rule.statements = targets::unknown();
        return rule;
    }
    // Each long option belongs to the `-m` or `-j` before it.
    for group in options::split(text).chunk_by(|_, next| next.name.starts_with("--")) {
        let [head, options @ ..] = group else {
            continue;
        };
        rule.statements.extend(match (head.name, head.value()) {
            ("-m", "comment") => {
                rule.comment = options
                    .iter()
                    .map(|option| option.value().trim_matches('"'))
                    .collect();
                continue;
            }
            ("-m", module) => matches::translate(module, options),
            ("-g", chain) => vec![Statement::Verdict(Verdict::Goto(chain.into()))],
            ("-j", chain) if is_chain(chain) => {
                vec![Statement::Verdict(Verdict::Jump(chain.into()))]
            }
            ("-j", target) => targets::translate(target, options),
            _ => matches::translate("", group),
        });
    }
    rule
}

/// Splits a listing into lines. A line of no known kind continues the previous one, so none is skipped.
fn entries(mut rest: &str) -> impl Iterator<Item = &str> {
    let begins_entry = |text: &str| {
        COMMANDS
            .iter()
            .chain(&FRAMING)
            .any(|prefix| text.starts_with(prefix))
    };
    std::iter::from_fn(move || {
        let all = Some(rest).filter(|all| !all.is_empty())?;
        loop {
            rest = rest.get(options::line_len(rest) + 1..).unwrap_or_default();
            if rest.is_empty() || begins_entry(rest) {
                return Some(all[..all.len() - rest.len()].trim_end());
            }
        }
    })
}
