//! Recognizes lists of addresses that are written as one rule for each. Like a named set, such a list
//! may have any unknown sender. So a jail matters while it is empty, and a long list costs one rule.

use std::io;
use std::rc::Rc;

use super::state::Walk;
use crate::firewall::logic::{ALWAYS, Cond};
use crate::firewall::read::listing;
use crate::firewall::rule::{Field, Operand, Rule, Side, Statement, Test, Verdict};

/// Begins the chains of fail2ban.
const JAIL_PREFIX: &str = "f2b-";
/// The number of similar rules that make a list.
const MIN_RULES: usize = 256;

/// The rules of a chain for the current packet, each with the condition under which it applies.
pub fn rules_of(
    walk: &mut Walk<'_>,
    table: usize,
    chain: &str,
) -> io::Result<Vec<(Rc<Rule>, Cond)>> {
    let rules = walk.firewall.tables[table].rules(chain)?;
    let source = walk.packet.get(walk.logic, Field::Address(Side::Source));
    let is_anybody = walk.logic.is_any_address(&source);
    let mut list_of = |first: &Rule| {
        let is_listed = walk.is_listed(&format!("list {table} {:?}", first.name), &source);
        let mut rule = first.clone();
        rule.statements = treatment(first).unwrap_or_default().concat();
        (Rc::new(rule), is_listed)
    };
    let (mut all, mut rest) = (Vec::new(), &rules[..]);
    if is_anybody && chain.starts_with(JAIL_PREFIX) {
        let mut ban = listing::translate(chain, 0, "-s 0.0.0.0/32 -j DROP", |_| false);
        ban.name.text = Some("-s BANNED -j DROP".to_owned());
        all.push(list_of(&ban));
        rest = &rest[rest.iter().take_while(|rule| is_ban(rule)).count()..];
    }
    let is_alike = |one: &Rc<Rule>, other: &Rc<Rule>| {
        treatment(one).is_some_and(|statements| treatment(other) == Some(statements))
    };
    for run in rest.chunk_by(is_alike) {
        if is_anybody && run.len() >= MIN_RULES {
            all.push(list_of(&run[0]));
        } else {
            all.extend(run.iter().map(|rule| (Rc::clone(rule), ALWAYS)));
        }
    }
    Ok(all)
}

/// The statements before and after a rule's test of the source address, if it ends the packet's walk in its chain.
fn treatment(rule: &Rule) -> Option<[&[Statement]; 2]> {
    let all = &rule.statements[..];
    let Statement::Verdict(Verdict::Accept | Verdict::Drop | Verdict::Return) = all.last()? else {
        return None;
    };
    let mut tests = all.iter().map_while(|statement| match statement {
        Statement::Require(test) => Some(test),
        _ => None,
    });
    let at = tests.position(|test| matches!(test, Test::Within(of, ..) if is_source(of)))?;
    Some([&all[..at], &all[at + 1..]])
}

fn is_source(operand: &Operand) -> bool {
    match operand {
        Operand::And(masked, _) => is_source(masked),
        // The offsets are those in the headers of IPv6 and IPv4.
        Operand::Header {
            is_transport: false,
            offset: 8 | 12,
            ..
        } => true,
        other => *other == Operand::Field(Field::Address(Side::Source)),
    }
}

fn is_ban(rule: &Rule) -> bool {
    matches!(rule.statements[..], [_, Statement::Verdict(Verdict::Drop)])
        && treatment(rule).is_some()
}
