//! Where the agent and Docker put their rules into the tables of iptables.

use std::io;
use std::rc::Rc;

use super::mappings;
use super::read::listing::{self, Listing};
use super::read::table::Table;
use super::read::{Base, Firewall, OWNER_PREFIX, base_chains};
use super::rule::{Field, Operand, Rule, Statement, Test, Verdict, state};
use crate::nftables::{Family, Hook};
use crate::socket::Socket;

/// The table of iptables that has the agent's rules.
pub const FILTER: &str = "filter";
/// Their chain.
pub const FORWARD: &str = "FORWARD";
/// The chain that Docker leaves to its users.
pub const USERS: &str = "DOCKER-USER";
const INGRESS: &str = "DOCKER-INGRESS";
/// The chains in which Docker translates published ports, the one for Swarm first.
pub const DOCKERS_NAT: [&str; 3] = [INGRESS, mappings::IN_IPTABLES, mappings::IN_NFTABLES];
/// The chains in which Docker confines internal networks, before and since version 29.
const ISOLATION: [&str; 2] = ["DOCKER-ISOLATION-STAGE-1", "DOCKER-INTERNAL"];
/// The kernel nests chains no deeper than this.
const MAX_DEPTH: usize = 16;

/// The table [`FILTER`] of one of iptables' programs.
pub struct FilterTable {
    table: Table,
    drops_by_policy: bool,
}

/// One of the two rules with which an agent accepts the traffic of its interfaces.
pub struct OwnRule {
    /// Whether it matches the input interface, and not the output interface.
    pub matches_input: bool,
    /// Its handle, if the table was [read from nftables](FilterTable::read).
    pub handle: Option<u64>,
}

impl FilterTable {
    /// Parses the output of `iptables -S`.
    pub fn parse(text: &str) -> FilterTable {
        let listing = Listing::parse(text);
        FilterTable {
            drops_by_policy: listing.closed.iter().any(|chain| chain == FORWARD),
            table: Table::listed(listing),
        }
    }

    /// Reads the table of iptables-nft over netlink, which works even if iptables can't list it.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn read(family: Family) -> io::Result<FilterTable> {
        let family = (family as u8).into();
        let bases = base_chains(&mut Socket::open()?, family)?;
        Ok(FilterTable {
            table: Table::in_kernel(family, FILTER, None)?,
            drops_by_policy: bases
                .iter()
                .any(|base| base.is_iptables_forward() && base.drops_by_policy),
        })
    }

    /// The rules of [`FORWARD`] whose comment is `owner`.
    ///
    /// # Errors
    /// Fails if the rules can't be read.
    pub fn own_rules(&mut self, owner: &str) -> io::Result<Vec<OwnRule>> {
        let rules = self.table.rules(FORWARD)?;
        let own = rules.iter().filter(|rule| rule.comment == owner);
        Ok(own
            .map(|rule| OwnRule {
                matches_input: matches_input(rule),
                handle: rule.handle,
            })
            .collect())
    }

    /// Where these rules have to go, counted from 1 and without them. `None` if they are in place, or
    /// if the chain wouldn't drop all traffic without them.
    ///
    /// # Errors
    /// Fails if the rules can't be read.
    pub fn missing_at(&mut self, owner: &str) -> io::Result<Option<usize>> {
        let index = missing_at(&mut self.table, self.drops_by_policy, |rule| {
            rule.comment == owner
        })?;
        Ok(index.map(|index| index + 1))
    }
}

impl Base {
    pub fn is_iptables_forward(&self) -> bool {
        self.name.is_of_iptables() && self.name.table == FILTER && self.hook == Hook::Forward
    }
}

impl Firewall {
    /// Adds the rules that would exist if both Docker and the agent published all ports. `bridge` and
    /// `routers` match their interfaces, in the syntax of iptables. The kernel's rules don't change.
    ///
    /// # Errors
    /// Fails if the rules can't be read.
    pub fn assume_published(&mut self, bridge: &str, routers: &str) -> io::Result<()> {
        for base in self.bases.clone() {
            if let Some(chain) = self.dockers_nat(&base)?.filter(|_| self.mappings.is_none()) {
                assume_translation(&mut self.tables[base.table], &base.name.chain, chain)?;
            }
            self.assume_accepted(&base, bridge)?;
            if !base.is_iptables_forward() {
                continue;
            }
            let table = &mut self.tables[base.table];
            let is_ours = |rule: &Rule| {
                rule.comment
                    .strip_prefix(OWNER_PREFIX)
                    .is_some_and(|rest| rest.starts_with(':'))
            };
            if let Some(index) = missing_at(table, base.drops_by_policy, is_ours)? {
                retain(table, FORWARD, |rule| !is_ours(rule))?;
                for side in ["-i", "-o"] {
                    let options = format!("{side} {routers} -j ACCEPT");
                    assume(table, FORWARD, index, &options)?;
                }
            }
            if let Some((chain, index)) = dockers_place(table)?.filter(|_| self.mappings.is_none())
            {
                for (side, direction) in [("-i", "REPLY"), ("-o", "ORIGINAL")] {
                    let options =
                        format!("{side} {bridge} -m conntrack --ctdir {direction} -j ACCEPT");
                    assume(table, chain, index, &options)?;
                }
            }
            omit_internal_networks(table)?;
        }
        Ok(())
    }

    /// The chain of [`DOCKERS_NAT`] that a base chain leads to, if there is one.
    pub(super) fn dockers_nat(&mut self, base: &Base) -> io::Result<Option<&'static str>> {
        if !base.is_nat || !matches!(base.hook, Hook::Prerouting | Hook::Output) {
            return Ok(None);
        }
        let rules = self.tables[base.table].rules(&base.name.chain)?;
        Ok(DOCKERS_NAT
            .into_iter()
            .find(|chain| has_jump(&rules, chain)))
    }
}

/// Whether one of these rules jumps to a chain, under any condition.
pub fn has_jump(rules: &[Rc<Rule>], chain: &str) -> bool {
    rules.iter().any(|rule| jumps_to(rule, chain))
}

/// Whether a rule jumps to a chain, under any condition.
pub(super) fn jumps_to(rule: &Rule, chain: &str) -> bool {
    matches!(rule.statements.last(), Some(Statement::Verdict(Verdict::Jump(to))) if to == chain)
}

/// Inserts an [assumed] rule.
pub(super) fn assume(
    table: &mut Table,
    chain: &str,
    index: usize,
    options: &str,
) -> io::Result<()> {
    table.insert(chain, index, assumed(chain, options))
}

/// A rule that Docker or the agent has yet to add to a chain.
fn assumed(chain: &str, options: &str) -> Rule {
    let mut rule = listing::translate(chain, 0, options, |_| false);
    rule.is_assumed = true;
    rule
}

/// Adds the translation of Docker's ingress. The chain `base` jumps to `dockers`, one of [`DOCKERS_NAT`].
fn assume_translation(table: &mut Table, base: &str, dockers: &str) -> io::Result<()> {
    if dockers == INGRESS {
        let end = end_of(table, INGRESS)?;
        return assume(table, INGRESS, end, "-j DNAT");
    }
    // The ingress will come before the chain for plain containers, which exempts clients on the host.
    let rules = table.rules(base)?;
    let jump = rules.iter().position(|rule| jumps_to(rule, dockers));
    table.insert(base, jump.unwrap_or_default(), assumed(INGRESS, "-j DNAT"))
}

/// Removes the rules that confine Docker's internal networks to their subnets. Docker's ingress may bypass
/// them, and ours may not, but such containers aren't meant to reach a published port.
fn omit_internal_networks(table: &mut Table) -> io::Result<()> {
    let confines = |text: &str| text.starts_with("! -s ") || text.starts_with("! -d ");
    let is_kept = |rule: &Rule| !rule.name.text.as_deref().is_some_and(confines);
    for chain in ISOLATION {
        retain(table, chain, is_kept)?;
    }
    Ok(())
}

/// Removes all other rules from this copy of a chain.
fn retain(table: &mut Table, chain: &str, is_kept: impl Fn(&Rule) -> bool) -> io::Result<()> {
    let mut rules = table.rules(chain)?.to_vec();
    rules.retain(|rule| is_kept(rule));
    table.chains.insert(chain.to_owned(), rules.into());
    Ok(())
}

/// The chain and the index at which Docker's ingress accepts its traffic in a filter table.
fn dockers_place(table: &mut Table) -> io::Result<Option<(&'static str, usize)>> {
    let rules = table.rules(FORWARD)?;
    if has_jump(&rules, INGRESS) || has_jump(&table.rules("DOCKER-FORWARD")?, INGRESS) {
        return Ok(Some((INGRESS, end_of(table, INGRESS)?)));
    }
    let is_dockers = |index: &usize| {
        chain_of_all(&rules[*index])
            .is_some_and(|chain| chain.starts_with("DOCKER-") && chain != USERS)
    };
    Ok((after_users(&rules)..rules.len())
        .find(is_dockers)
        .map(|index| (FORWARD, index)))
}

/// The index of a chain's final RETURN, or else its length.
fn end_of(table: &mut Table, chain: &str) -> io::Result<usize> {
    let rules = table.rules(chain)?;
    let returns = rules
        .last()
        .is_some_and(|rule| verdict_of_all(rule) == Some(&Verdict::Return));
    Ok(rules.len() - usize::from(returns))
}

fn after_users(rules: &[Rc<Rule>]) -> usize {
    rules
        .iter()
        .position(|rule| chain_of_all(rule) == Some(USERS))
        .map_or(0, |index| index + 1)
}

/// Same as [`FilterTable::missing_at`], counted from 0.
fn missing_at(
    table: &mut Table,
    drops_by_policy: bool,
    is_ours: impl Fn(&Rule) -> bool,
) -> io::Result<Option<usize>> {
    // Each of our rules has its direction, and the number of others' rules before it.
    let (mut ours, mut others) = (Vec::new(), Vec::new());
    for rule in table.rules(FORWARD)?.iter() {
        if is_ours(rule) {
            ours.push((matches_input(rule), others.len()));
        } else {
            others.push(Rc::clone(rule));
        }
    }
    let (first, mut last) = (after_users(&others), None);
    for (index, rule) in others.iter().enumerate().skip(first) {
        if drops_all(table, rule, 0)? {
            last = Some(index);
            break;
        }
    }
    ours.retain(|(_, index)| (first..=last.unwrap_or(usize::MAX)).contains(index));
    let has_direction = |wanted: bool| ours.iter().any(|(direction, _)| *direction == wanted);
    if has_direction(true) && has_direction(false) {
        return Ok(None);
    }
    // Under the policy ACCEPT, the rules before the final one are the operator's exceptions.
    Ok(drops_by_policy.then_some(first).or(last))
}

/// Whether a rule drops everything that no conditional rule has accepted.
fn drops_all(table: &mut Table, rule: &Rule, depth: usize) -> io::Result<bool> {
    let Some(chain) = chain_of_all(rule).filter(|_| depth < MAX_DEPTH) else {
        return Ok(verdict_of_all(rule) == Some(&Verdict::Drop));
    };
    for inner in table.rules(chain)?.iter() {
        if matches!(
            verdict_of_all(inner),
            Some(Verdict::Accept | Verdict::Return)
        ) {
            break;
        }
        if drops_all(table, inner, depth + 1)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// A rule's verdict, if the rule matches all new connections.
fn verdict_of_all(rule: &Rule) -> Option<&Verdict> {
    for statement in &rule.statements {
        match statement {
            Statement::Require(test) if admits_new(test) => {}
            Statement::Set(..) => {}
            Statement::Verdict(verdict) => return Some(verdict),
            _ => break,
        }
    }
    None
}

fn chain_of_all(rule: &Rule) -> Option<&str> {
    match verdict_of_all(rule)? {
        Verdict::Jump(chain) | Verdict::Goto(chain) => Some(chain),
        _ => None,
    }
}

/// Whether a test is a list of conntrack states that has NEW.
fn admits_new(test: &Test) -> bool {
    if let Test::Not(inner) = test
        && let Test::Within(Operand::And(field, mask), _, last) = &**inner
        && let (Operand::Field(Field::State), Some(mask)) = (&**field, mask.first_chunk())
    {
        return *last == [0; 4] && u32::from_ne_bytes(*mask) & state::NEW != 0;
    }
    matches!(test, Test::Any(tests) if tests.iter().any(admits_new))
}

fn matches_input(rule: &Rule) -> bool {
    matches!(
        rule.statements.first(),
        Some(Statement::Require(Test::Within(
            Operand::Field(Field::InputName),
            ..
        )))
    )
}
