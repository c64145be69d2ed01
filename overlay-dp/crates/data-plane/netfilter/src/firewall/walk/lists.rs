//! Recognizes lists of addresses that are written as rules of iptables. Like a named set, such a list
//! may have any unknown sender. So a jail matters while it is empty, and a long list costs one rule.

use std::io;
use std::rc::Rc;

use super::state::Walk;
use crate::firewall::logic::{ALWAYS, Cond};
use crate::firewall::read::listing;
use crate::firewall::rule::{Field, Rule, Side, Statement, Verdict};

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
        let options = treatment(first).unwrap_or_default();
        let statements = listing::translate(chain, 0, options, |_| false).statements;
        let mut rule = first.clone();
        rule.statements = statements;
        (Rc::new(rule), is_listed)
    };
    let (mut all, mut rest) = (Vec::new(), &rules[..]);
    if is_anybody && chain.starts_with(JAIL_PREFIX) {
        let ban = listing::translate(chain, 0, "-s BANNED -j DROP", |_| false);
        all.push(list_of(&ban));
        rest = &rest[rest.iter().take_while(|rule| is_ban(rule)).count()..];
    }
    let is_alike = |one: &Rc<Rule>, other: &Rc<Rule>| {
        uncommented(one).is_some_and(|options| uncommented(other) == Some(options))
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

/// The other options of a rule that begins with a source address, and ends the packet's walk in its chain.
fn treatment(rule: &Rule) -> Option<&str> {
    let Some(Statement::Verdict(verdict)) = rule.statements.last() else {
        return None;
    };
    let text = rule.name.text.as_ref()?;
    let (_source, options) = text.strip_prefix("-s ")?.split_once(' ')?;
    matches!(verdict, Verdict::Accept | Verdict::Drop | Verdict::Return).then_some(options)
}

/// The parts of a rule's [`treatment`] before and after its comment, which often differs for each address.
fn uncommented(rule: &Rule) -> Option<(&str, &str)> {
    let options = treatment(rule)?;
    let (before, rest) = options.split_once("--comment ").unwrap_or((options, ""));
    let (_, after) = rest.split_once(&rule.comment).unwrap_or(("", rest));
    Some((before, after.trim_start_matches('"')))
}

fn is_ban(rule: &Rule) -> bool {
    matches!(rule.statements[..], [_, Statement::Verdict(Verdict::Drop)])
        && treatment(rule).is_some()
}
