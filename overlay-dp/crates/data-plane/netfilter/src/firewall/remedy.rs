//! Finds rules that keep a port's verdicts through a switch. Each is tried on a copy of the firewall,
//! and only recommended if it changes nothing else.

use std::io;

use super::logic::{Cond, Logic, NEVER};
use super::origin::OriginKind;
use super::place::Place;
use super::port_rule::PortRule;
use super::read::table::Rules;
use super::read::{Firewall, listing};
use super::rule::{Field, Statement, Test, Verdict};
use super::scope::Scope;
use super::switch::{Case, Verdicts, Walks};
use crate::nftables::Hook;

/// The number of rules for one port and one group of clients.
const MAX_RULES: usize = 8;

/// What a remedy must achieve for a single port and one group of clients.
pub struct Goal<'a> {
    pub case: &'a Case,
    /// The verdicts without the remedy.
    pub before: Verdicts,
    /// The condition under which connections should pass after the switch.
    pub wanted: Cond,
}

/// Returns the commands that keep a port from opening, or else from closing, and applies them to
/// `firewall`. If there are none, `firewall` keeps its rules.
pub fn find(
    firewall: &mut Firewall,
    logic: &mut Logic,
    goals: &[Goal<'_>],
    opens: bool,
) -> io::Result<Option<Vec<Vec<String>>>> {
    let mut search = Search {
        firewall,
        logic,
        goals,
        opens,
        applied: Vec::new(),
    };
    if search.reach_goals()? {
        let commands = search.applied.into_iter().map(|applied| applied.command);
        return Ok(Some(commands.collect()));
    }
    while search.undo() {}
    Ok(None)
}

struct Search<'a> {
    firewall: &'a mut Firewall,
    logic: &'a mut Logic,
    goals: &'a [Goal<'a>],
    opens: bool,
    applied: Vec<Applied>,
}

/// A rule that has been inserted, with the rules that its chain had before.
struct Applied {
    command: Vec<String>,
    place: Place,
    previous: Rules,
}

impl Search<'_> {
    fn reach_goals(&mut self) -> io::Result<bool> {
        for goal in self.goals {
            if goal.before.future == goal.wanted {
                continue;
            }
            for _ in 0..MAX_RULES {
                let walks = goal.case.walk(self.firewall, self.logic)?;
                if self.remaining(goal, &walks) == NEVER {
                    break;
                }
                if !self.add_rule(goal, &walks)? {
                    return Ok(false);
                }
            }
        }
        // A rule for one group of clients may affect another.
        for goal in self.goals {
            let walks = goal.case.walk(self.firewall, self.logic)?;
            if self.remaining(goal, &walks) != NEVER || self.does_harm(goal, &walks) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The condition under which the port still opens or closes.
    fn remaining(&mut self, goal: &Goal<'_>, walks: &Walks) -> Cond {
        let (present, future) = (goal.wanted, walks.verdicts.future);
        let verdicts = Verdicts { present, future };
        goal.case.change(self.logic, verdicts, self.opens)
    }

    /// Whether the new rules change a verdict that was right.
    fn does_harm(&mut self, goal: &Goal<'_>, walks: &Walks) -> bool {
        let [was_wrong, is_wrong] = [goal.before, walks.verdicts]
            .map(|verdicts| self.logic.xor(verdicts.future, goal.wanted));
        walks.verdicts.present != goal.before.present
            || self.logic.and_not(is_wrong, was_wrong) != NEVER
    }

    /// Returns false if no rule helps.
    fn add_rule(&mut self, goal: &Goal<'_>, walks: &Walks) -> io::Result<bool> {
        let remaining = self.remaining(goal, walks);
        let cause = if self.opens {
            &walks.present
        } else {
            &walks.future
        }
        .cause(self.logic, remaining);
        let places = match cause {
            // These clients reach another server, which a filter can't preserve.
            _ if self.is_diverted(walks) => Vec::new(),
            _ if self.opens => Place::to_drop(self.firewall, &goal.case.origin, cause)?,
            Some((barrier, cause)) if !barrier.base.is_nat && !cause.is_assumed() => {
                vec![Place::to_accept(self.firewall, barrier, cause)?]
            }
            _ => Vec::new(),
        };
        let is_reply = !self.opens && cause.is_some_and(|(barrier, _)| barrier.stage.is_reply());
        let scopes = Scope::candidates(self.logic, goal.case, goal.wanted, remaining, self.opens);
        let breadths: &[bool] = if self.prefers_common_rule(goal) {
            &[true, false]
        } else {
            &[false]
        };
        for place in &places {
            for scope in &scopes {
                for &is_common in breadths {
                    let rule = PortRule {
                        case: goal.case,
                        drops: self.opens,
                        is_reply,
                        is_common,
                        scope,
                    };
                    self.apply(&rule, place.clone())?;
                    let has_input = !is_common && place.base.hook == Hook::Forward;
                    if self.last_rule_helps(goal, remaining, has_input)? {
                        return Ok(true);
                    }
                    self.undo();
                }
            }
        }
        Ok(false)
    }

    /// Whether to try one rule for all groups of clients first. Containers' bridges come and go, so a
    /// port that is closed on all of them should also be closed on the next one.
    fn prefers_common_rule(&mut self, goal: &Goal<'_>) -> bool {
        let goals = self.goals.iter();
        let mut bridges = goals
            .filter(|other| other.case.origin.kind == OriginKind::Containers)
            .peekable();
        goal.case.origin.kind == OriginKind::Host
            || self.opens
                && bridges.peek().is_some()
                && bridges.all(|other| other.case.change(self.logic, other.before, true) != NEVER)
    }

    /// Whether the last rule is a step towards a goal, and harms no other. `before` is the result of
    /// [`Search::remaining`] without that rule. `has_input` says that the rule only matches the goal's interface.
    fn last_rule_helps(
        &mut self,
        goal: &Goal<'_>,
        before: Cond,
        has_input: bool,
    ) -> io::Result<bool> {
        let walks = goal.case.walk(self.firewall, self.logic)?;
        let remaining = self.remaining(goal, &walks);
        // One rule is enough to drop at one address, but each chain and direction may need one that accepts.
        let is_progress = !self.opens
            || remaining == NEVER
            || goal.case.origin.address.is_none() && remaining != before;
        if !is_progress || self.does_harm(goal, &walks) {
            return Ok(false);
        }
        for other in self.goals {
            let (own, theirs) = (&goal.case.origin, &other.case.origin);
            if own == theirs || has_input && own.input != theirs.input {
                continue;
            }
            let walks = other.case.walk(self.firewall, self.logic)?;
            if self.does_harm(other, &walks) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn is_diverted(&self, walks: &Walks) -> bool {
        let causes = walks
            .present
            .barriers
            .iter()
            .flat_map(|barrier| &barrier.causes);
        let mut ends = causes.filter_map(|cause| cause.rule.as_ref()?.statements.last());
        ends.any(|end| matches!(end, Statement::Verdict(Verdict::Translate)))
    }

    fn apply(&mut self, rule: &PortRule<'_>, place: Place) -> io::Result<()> {
        let Place {
            base,
            chain,
            before,
        } = &place;
        let table = &mut self.firewall.tables[base.table];
        let previous = table.rules(chain)?;
        // Assumed rules at the top will be inserted later, and then come before this one.
        let index =
            before.unwrap_or_else(|| previous.iter().take_while(|rule| rule.is_assumed).count());
        let [options, expressions] = rule.render(base);
        let mut inserted = listing::translate(chain, 0, &options, |_| false);
        // A table of the family `inet` sees both IP versions.
        let has_family = Test::equals(Field::Family, [rule.case.family() as u8]);
        inserted
            .statements
            .insert(0, Statement::Require(has_family));
        table.insert(chain, index, inserted)?;
        let command = if base.name.is_of_iptables() {
            let program = match base.name.family {
                "ip" => "iptables",
                "ip6" => "ip6tables",
                legacy => legacy,
            };
            let existing = previous[..index].iter().filter(|rule| !rule.is_assumed);
            let number = before.map(|_| (existing.count() + 1).to_string());
            let words = [program, "-t", &base.name.table, "-I", chain].into_iter();
            // The only names in the options are those of interfaces, which have no spaces.
            words
                .chain(number.as_deref())
                .chain(options.split(' '))
                .map(String::from)
                .collect()
        } else {
            vec![
                "nft".to_owned(),
                format!("insert rule {} {expressions}", base.name),
            ]
        };
        self.applied.push(Applied {
            command,
            place,
            previous,
        });
        Ok(())
    }

    /// Removes the last rule. Returns false if there is none.
    fn undo(&mut self) -> bool {
        let Some(last) = self.applied.pop() else {
            return false;
        };
        let table = &mut self.firewall.tables[last.place.base.table];
        table.chains.insert(last.place.chain, last.previous);
        true
    }
}
