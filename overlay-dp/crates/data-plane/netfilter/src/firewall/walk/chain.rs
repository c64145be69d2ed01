//! Follows one packet through a base chain, and through the chains that it jumps to.

use std::collections::HashMap;
use std::io;
use std::rc::Rc;
use std::time::Instant;

use super::evaluate::Evaluator;
use super::lists;
use super::state::{Barrier, Cause, Walk};
use crate::firewall::accepts::DOCKERS_NAT;
use crate::firewall::connection::Nat;
use crate::firewall::logic::{Cond, NEVER};
use crate::firewall::read::Base;
use crate::firewall::read::sets::Data;
use crate::firewall::rule::{Field, Operand, Rule, Statement, Verdict};
use crate::nftables::Hook;

/// The kernel refuses loops, but the rules may change while they are read.
const MAX_DEPTH: usize = 64;
/// The number of jumps after which a walk gives up. Nested chains can multiply them.
const MAX_VISITS: usize = 200_000;

/// The error for rules that take too much time or memory.
pub fn too_complex() -> io::Error {
    io::Error::other("the rules are too many or too complex to evaluate")
}

/// Follows the current packet through a base chain, under the condition `reached`. With
/// `must_translate`, the packet only passes if Docker's rules translate it there.
pub fn follow(
    walk: &mut Walk<'_>,
    base: &Rc<Base>,
    reached: Cond,
    must_translate: bool,
) -> io::Result<()> {
    let reached = walk.logic.and(reached, walk.outcome.domain);
    let mut run = Run {
        walk,
        base,
        must_translate,
        passes: NEVER,
        causes: Vec::new(),
        path: Rc::default(),
        visits: HashMap::new(),
    };
    let returns = run.chain(&base.name.chain, reached)?;
    run.leave(returns, None, !base.drops_by_policy && !must_translate);
    let Run { passes, causes, .. } = run;
    let (drops, stage) = (walk.logic.and_not(reached, passes), walk.packet.stage);
    if drops != NEVER {
        walk.outcome.barriers.push(Barrier {
            base: Rc::clone(base),
            stage,
            drops,
            causes,
        });
    }
    Ok(())
}

struct Run<'a, 'w> {
    walk: &'a mut Walk<'w>,
    base: &'a Rc<Base>,
    must_translate: bool,
    passes: Cond,
    causes: Vec<Cause>,
    /// The chains that have led to the current rule.
    path: Rc<[String]>,
    visits: HashMap<String, usize>,
}

impl Run<'_, '_> {
    /// Returns the condition under which the packet returns from a chain.
    fn chain(&mut self, name: &str, mut reached: Cond) -> io::Result<Cond> {
        self.walk.visits += 1;
        let is_late = self
            .walk
            .firewall
            .deadline
            .is_some_and(|deadline| Instant::now() > deadline);
        if is_late || self.path.len() > MAX_DEPTH || self.walk.visits > MAX_VISITS {
            return Err(too_complex());
        }
        let visit = *self
            .visits
            .entry(name.to_owned())
            .and_modify(|count| *count += 1)
            .or_default();
        let mut returns = NEVER;
        for (rule, applies) in lists::rules_of(self.walk, self.base.table, name)? {
            if reached == NEVER {
                break;
            }
            let applies = self.walk.logic.and(applies, reached);
            for (verdict, when) in self.verdicts(&rule, visit, applies)? {
                let comes_back = self.carry_out(&rule, &verdict, when)?;
                let logic = &mut *self.walk.logic;
                if matches!(verdict, Verdict::Return | Verdict::Goto(_)) {
                    returns = logic.or(comes_back, returns);
                    reached = logic.and_not(reached, when);
                } else if comes_back != when {
                    reached = logic.select(when, comes_back, reached);
                }
            }
        }
        Ok(self.walk.logic.or(returns, reached))
    }

    /// Runs a rule's statements, and returns its verdicts with their conditions.
    fn verdicts(
        &mut self,
        rule: &Rc<Rule>,
        visit: usize,
        reached: Cond,
    ) -> io::Result<Vec<(Verdict, Cond)>> {
        let may_redirect = self.walk.connection.nat == Nat::Proxied
            && matches!(self.base.hook, Hook::Prerouting | Hook::Output);
        let mut evaluator = Evaluator {
            walk: self.walk,
            base: self.base,
            rule,
            visit,
            unknowns: 0,
        };
        let (mut matches, mut verdicts) = (reached, Vec::new());
        for statement in &rule.statements {
            // Each of these verdicts applies unless an earlier one does.
            let mut possible = Vec::new();
            match statement {
                _ if matches == NEVER => break,
                Statement::Require(test) => {
                    let holds = evaluator.test(test)?;
                    matches = evaluator.walk.logic.and(holds, matches);
                }
                Statement::Set(field, operand) => {
                    let value = evaluator.value(operand)?;
                    let Walk { logic, packet, .. } = evaluator.walk;
                    let when = if *field == Field::ConnectionMark {
                        logic.and(matches, packet.is_tracked)
                    } else {
                        matches
                    };
                    packet.set(logic, when, *field, value);
                }
                Statement::Record if evaluator.walk.firewall.counts_records => {
                    possible.push((Verdict::Drop, evaluator.unknown_test(&[])?))
                }
                Statement::Record => {}
                Statement::Update(lookup) => evaluator.update(lookup)?,
                // `docker-proxy` listens on all of the host's addresses, and the rule may lead to one.
                Statement::Verdict(Verdict::Translate) if may_redirect => {
                    possible.push((Verdict::Drop, evaluator.unknown_test(&[])?));
                    possible.push((Verdict::Accept, matches));
                }
                Statement::Verdict(verdict) => {
                    verdicts.push((verdict.clone(), std::mem::replace(&mut matches, NEVER)))
                }
                Statement::Maybe(verdict, inputs) => {
                    possible.push((verdict.clone(), evaluator.unknown_test(inputs)?))
                }
                Statement::Dispatch(lookup) => {
                    for (data, when) in evaluator.look_up(lookup)? {
                        if let Data::Verdict(verdict) = data {
                            possible.push((verdict, when));
                        } else {
                            let accepts = evaluator.unknown_test(&Operand::everything())?;
                            possible.extend([(Verdict::Drop, when), (Verdict::Accept, accepts)]);
                        }
                    }
                    possible.push((Verdict::Continue, matches));
                }
                Statement::Untrack => {
                    let Walk {
                        logic,
                        packet,
                        connection,
                        ..
                    } = evaluator.walk;
                    let when = logic.and_not(matches, packet.is_tracked);
                    if !matches!(connection.nat, Nat::None | Nat::Proxied) {
                        // Without conntrack, the packet is not translated.
                        possible.push((Verdict::Drop, when));
                    } else {
                        packet.is_untracked = logic.or(packet.is_untracked, when);
                    }
                }
            }
            for (verdict, when) in possible {
                verdicts.push((verdict, evaluator.walk.logic.and(when, matches)));
                matches = evaluator.walk.logic.and_not(matches, when);
            }
        }
        verdicts.retain(|(_, when)| *when != NEVER);
        Ok(verdicts)
    }

    /// Returns the condition under which the packet is still in the table after a verdict.
    fn carry_out(&mut self, rule: &Rc<Rule>, verdict: &Verdict, when: Cond) -> io::Result<Cond> {
        let passes = match verdict {
            Verdict::Continue => return Ok(when),
            Verdict::Return => {
                if self.must_translate {
                    // This rule is the cause if no later one translates the packet.
                    self.leave(when, Some(rule), false);
                }
                return Ok(when);
            }
            Verdict::Jump(chain) | Verdict::Goto(chain) => {
                let outer = Rc::clone(&self.path);
                self.path = outer.iter().chain([chain]).cloned().collect();
                let returns = self.chain(chain, when);
                self.path = outer;
                return returns;
            }
            Verdict::Accept => !self.must_translate,
            Verdict::Drop => false,
            // Any other program's rule leads the connection to another server.
            Verdict::Translate if matches!(self.base.hook, Hook::Prerouting | Hook::Output) => {
                DOCKERS_NAT.contains(&&*rule.name.chain)
            }
            Verdict::Translate => {
                self.walk.packet.masquerade(self.walk.logic, when);
                true
            }
        };
        self.leave(when, Some(rule), passes);
        Ok(NEVER)
    }

    fn leave(&mut self, when: Cond, rule: Option<&Rc<Rule>>, passes: bool) {
        if passes {
            self.passes = self.walk.logic.or(when, self.passes);
        } else if when != NEVER {
            self.causes.push(Cause {
                when,
                rule: rule.cloned(),
                path: Rc::clone(&self.path),
            });
        }
    }
}
