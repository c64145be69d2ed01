//! Finds the published ports whose verdict a switch would change, for any client.

use std::collections::HashMap;
use std::io;
use std::time::Instant;

use super::logic::{ALWAYS, Cond, Logic, NEVER};
use super::origin::Origin;
use super::predict::Prediction;
use super::read::Firewall;
use super::remedy::{self, Goal};
use super::rule::{ChainName, RuleName};
use super::switch::{Case, Ports, Switch, Verdicts, Walks};
use super::walk::chain::too_complex;
use crate::nftables::Family;

/// The number of ports that are reported for each kind of finding.
const MAX_FINDINGS: usize = 16;

/// What a switch would change.
#[derive(Debug, Default)]
pub struct Comparison {
    /// The ports that would or may open, and then those that would or may close.
    pub changes: Vec<Change>,
    /// The rules that can't be evaluated, but treat both paths alike as far as is known.
    pub doubts: Vec<Doubt>,
}

/// A port whose verdict changes for some clients.
#[derive(Debug)]
pub struct Change {
    /// The port.
    pub port: Ports,
    /// The clients' IP version.
    pub family: Family,
    /// Whether the port opens, and not closes.
    pub opens: bool,
    /// The first group of clients for which it does.
    pub origin: Origin,
    /// What drops these clients' packets on one of the paths.
    pub culprit: Prediction,
    /// The commands that give all clients their present verdict on both paths, if there are such. They
    /// expect that those of earlier changes have run, which may be enough. Each is a program with its
    /// arguments, which are not quoted.
    pub remedy: Option<Vec<Vec<String>>>,
}

/// A rule that can't be evaluated, and that decides about some ports.
#[derive(Debug, PartialEq, Eq)]
pub struct Doubt {
    /// The ports.
    pub ports: Ports,
    /// The base chain that leads to the rule.
    pub base: ChainName,
    /// The rule.
    pub rule: RuleName,
}

impl Firewall {
    /// Compares both paths of some ports, after [`Firewall::assume_published`]. The remedies stay in
    /// this copy of the rules.
    ///
    /// # Errors
    /// Fails if any rules can't be read, are too complex, or aren't evaluated by the deadline.
    pub fn compare(
        &mut self,
        switch: &Switch,
        ports: &[Ports],
        deadline: Instant,
    ) -> io::Result<Comparison> {
        if let Some(error) = &self.legacy_error {
            return Err(io::Error::new(error.kind(), error.to_string()));
        }
        (self.deadline, self.counts_records) = (Some(deadline), true);
        let mut comparison = self.find_changes(switch, ports)?;
        for change in &mut comparison.changes {
            let mut survey = Survey::new(self, switch, change.port)?;
            change.remedy = survey.remedy(self, change)?;
            survey.finish()?;
        }
        // Before conntrack, a rule that accepts can't tell ports with the same target apart.
        let has_accepting_remedy = |change: &Change| !change.opens && change.remedy.is_some();
        if comparison.changes.iter().any(has_accepting_remedy) {
            let is_expected = |left: &Change| {
                comparison.changes.iter().any(|change| {
                    change.remedy.is_none()
                        && (change.port, change.family, change.opens)
                            == (left.port, left.family, left.opens)
                })
            };
            let remaining = self.find_changes(switch, ports)?.changes;
            if remaining
                .iter()
                .any(|left| left.opens && !is_expected(left))
            {
                for change in comparison.changes.iter_mut().filter(|change| !change.opens) {
                    change.remedy = None;
                }
            }
        }
        Ok(comparison)
    }

    /// A comparison without remedies.
    fn find_changes(&mut self, switch: &Switch, ports: &[Ports]) -> io::Result<Comparison> {
        let (mut opened, mut closed, mut doubts) = (Vec::new(), Vec::new(), Vec::new());
        for ports in ports {
            let mut survey = Survey::new(self, switch, *ports)?;
            let changed = survey.changed_ports(*ports);
            survey.add_doubts(&mut doubts);
            survey.finish()?;
            doubts.truncate(MAX_FINDINGS);
            for (port, opens) in changed {
                let changes = if opens { &mut opened } else { &mut closed };
                if changes.len() < MAX_FINDINGS {
                    let mut survey = Survey::new(self, switch, port)?;
                    changes.extend(Family::ALL.into_iter().filter_map(|family| {
                        let (origin, culprit) = survey.culprit(family, opens)?;
                        Some(Change {
                            port,
                            family,
                            opens,
                            origin,
                            culprit,
                            remedy: None,
                        })
                    }));
                    survey.finish()?;
                }
            }
        }
        Ok(Comparison {
            changes: opened.into_iter().chain(closed).collect(),
            doubts,
        })
    }
}

/// The walks of some ports for all groups of clients.
struct Survey {
    logic: Logic,
    cases: Vec<Case>,
    walks: Vec<Walks>,
    /// The condition that the client is in no list.
    is_unlisted: Cond,
}

impl Survey {
    fn new(firewall: &mut Firewall, switch: &Switch, ports: Ports) -> io::Result<Survey> {
        let mut logic = Logic::default();
        let cases = switch.cases(&mut logic, ports);
        let walks = cases
            .iter()
            .map(|case| case.walk(firewall, &mut logic))
            .collect::<io::Result<Vec<_>>>()?;
        let lists = walks
            .iter()
            .flat_map(|walks| walks.present.listed.iter().chain(&walks.future.listed));
        let is_unlisted = lists.fold(ALWAYS, |rest, is_listed| logic.and_not(rest, *is_listed));
        Ok(Survey {
            logic,
            cases,
            walks,
            is_unlisted,
        })
    }

    /// Fails unless the survey's results are valid.
    fn finish(self) -> io::Result<()> {
        if self.logic.is_exhausted {
            Err(too_complex())
        } else {
            Ok(())
        }
    }

    /// The single ports whose verdict changes, each with whether it opens. A port may do both.
    fn changed_ports(&mut self, ports: Ports) -> Vec<(Ports, bool)> {
        let (mut changed, mut known) = (Vec::new(), HashMap::new());
        for position in 0..ports.count {
            let directions = known
                .entry(self.verdicts_at(position))
                .or_insert_with_key(|all| {
                    let differs = |opens: &bool| {
                        (0..all.len()).any(|index| {
                            self.cases[index].change(&mut self.logic, all[index], *opens) != NEVER
                                || *opens && self.bypassed_case(all, index).is_some()
                        })
                    };
                    Vec::from_iter([true, false].into_iter().filter(differs))
                });
            changed.extend(directions.iter().map(|opens| (ports.at(position), *opens)));
        }
        changed
    }

    fn verdicts_at(&self, position: u16) -> Vec<Verdicts> {
        let at = |walks: &Walks| Verdicts {
            present: self.logic.at_port(walks.verdicts.present, position),
            future: self.logic.at_port(walks.verdicts.future, position),
        };
        self.walks.iter().map(at).collect()
    }

    /// If a case is the first to make a port public over IPv6, a case of IPv4 in which it isn't. Nobody has needed rules
    /// for IPv6 so far, so their absence doesn't mean that the port should be open.
    fn bypassed_case(&mut self, all: &[Verdicts], index: usize) -> Option<usize> {
        let origin = self.cases[index].origin.clone();
        if origin.family() == Family::Ipv4
            || self.cases[index].proxy.is_some()
            || origin.is_local()
            || !self.is_public(index, all[index].future)
        {
            return None;
        }
        let mut others = Vec::from_iter((0..all.len()).filter(|other| {
            let other = &self.cases[*other].origin;
            other.family() == Family::Ipv4 && other.kind == origin.kind
        }));
        let shares_input = |other: &usize| self.cases[*other].origin.input == origin.input;
        if others.iter().any(shares_input) {
            others.retain(shares_input);
        }
        others
            .into_iter()
            .find(|other| !self.is_public(*other, all[*other].present))
    }

    /// Whether most of a case's addresses can pass without being in a list.
    fn is_public(&mut self, index: usize, passes: Cond) -> bool {
        let passes = self.logic.and(passes, self.is_unlisted);
        let admitted = self.logic.clients(passes);
        2.0 * self.logic.share(admitted) > self.logic.share(self.cases[index].clients)
    }

    /// What makes the survey's only port open, or else close, for the clients of a family.
    fn culprit(&mut self, family: Family, opens: bool) -> Option<(Origin, Prediction)> {
        let all = self.verdicts_at(0);
        (0..all.len()).find_map(|index| {
            let case = Some(&self.cases[index]).filter(|case| case.family() == family)?;
            let changed = case.change(&mut self.logic, all[index], opens);
            let (outcome, condition) = match self.bypassed_case(&all, index) {
                _ if !opens => (&self.walks[index].future, changed),
                Some(other) => (&self.walks[other].present, self.is_unlisted),
                None => (&self.walks[index].present, changed),
            };
            let culprit = outcome.culprit(&mut self.logic, condition)?;
            Some((self.cases[index].origin.clone(), culprit))
        })
    }

    fn remedy(
        &mut self,
        firewall: &mut Firewall,
        change: &Change,
    ) -> io::Result<Option<Vec<Vec<String>>>> {
        let all = self.verdicts_at(0);
        let wanted = Vec::from_iter((0..all.len()).map(|index| {
            self.bypassed_case(&all, index)
                .map_or(all[index].present, |_| NEVER)
        }));
        let goals = self.cases.iter().enumerate().map(|(index, case)| Goal {
            case,
            before: all[index],
            wanted: wanted[index],
        });
        let goals = Vec::from_iter(goals.filter(|goal| goal.case.family() == change.family));
        remedy::find(firewall, &mut self.logic, &goals, change.opens)
    }

    fn add_doubts(&self, doubts: &mut Vec<Doubt>) {
        for (case, walks) in self.cases.iter().zip(&self.walks) {
            let deciding = self.logic.support(walks.verdicts.future);
            for (bits, base, rule) in &walks.future.unknowns {
                let mut variables = bits.iter().filter_map(|bit| self.logic.as_variable(*bit));
                let doubt = Doubt {
                    ports: case.ports,
                    base: base.name.clone(),
                    rule: rule.name.clone(),
                };
                if variables.any(|variable| deciding.contains(&variable))
                    && !doubts.contains(&doubt)
                {
                    doubts.push(doubt);
                }
            }
        }
    }
}
