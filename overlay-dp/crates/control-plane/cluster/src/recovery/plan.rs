//! Computes the state after a takeover, and the report about it.

use std::collections::BTreeMap;

use overlay_core::cluster_state::{Relation, StateId, StateMachine, Takeover};
use overlay_core::model::HostId;

use super::survey::Findings;
use crate::error::Error;
use crate::history::report::{Outcome, RecoveryReport};

/// Everything that a takeover is computed from, except for the manager's state.
pub struct Plan {
    pub takeover: Takeover,
    pub findings: Findings,
    /// The open claims. Some are of hosts that haven't answered the survey.
    pub claims: BTreeMap<HostId, StateId>,
    /// Whether unsigned states are overwritten. That takes the operator's consent.
    pub discards: bool,
    /// Whether the other hosts must join a new CA.
    pub new_ca: bool,
}

impl Plan {
    /// Whether `machine` includes the state of every host that was heard.
    pub fn is_included_in(&self, machine: &StateMachine) -> bool {
        self.unmerged(machine).is_empty() && !self.has_news_for(machine)
    }

    fn has_news_for(&self, machine: &StateMachine) -> bool {
        let mut copies = self.findings.survey.copies.iter();
        copies.any(|copy| machine.relation(copy.id) != Relation::Ancestor)
    }

    /// The hosts whose state is neither included in `machine` nor among the copies.
    fn unmerged(&self, machine: &StateMachine) -> BTreeMap<HostId, StateId> {
        let survey = &self.findings.survey;
        let mut states = self.claims.clone();
        states.extend(survey.witnesses.iter().map(|(host, it)| (*host, it.state)));
        states.retain(|host, id| {
            !self.findings.is_included(machine, *host, *id)
                && survey.copies.iter().all(|copy| copy.id != *id)
        });
        states
    }

    /// Computes the new state. For a large cluster that takes too long for the runtime's threads.
    pub async fn merge(self, machine: StateMachine) -> Result<(StateMachine, Outcome), Error> {
        let merged = tokio::task::spawn_blocking(move || self.merge_now(&machine)).await;
        merged.map_err(|error| Error::Recovery(format!("can't merge the states: {error}")))
    }

    fn merge_now(&self, machine: &StateMachine) -> (StateMachine, Outcome) {
        let (mut takeover, unmerged) = (self.takeover.clone(), self.unmerged(machine));
        for id in unmerged.values() {
            if machine.has_signed(*id) {
                takeover.awaited.insert(id.version.epoch);
            } else if self.discards {
                takeover.discard.insert(id.version);
            }
        }
        let (next, merge) = machine.recovered(takeover, &self.findings.survey);
        let (state, me) = (next.state(), self.takeover.host.id);
        let others = || state.hosts().filter(|host| host.id != me);
        let was_manager = |id| machine.state().host(id).is_some_and(|it| it.manager);
        let demoted = others().filter(|host| was_manager(host.id) && !host.manager);
        let unheard = others().filter_map(|host| {
            let unsigned = unmerged
                .get(&host.id)
                .filter(|id| !machine.has_signed(**id));
            let reason = self.why_unheard(host.id, was_manager(host.id), unsigned)?;
            Some((host.id, format!("host {} {reason}", host.name)))
        });
        let mut unheard: BTreeMap<HostId, String> = unheard.collect();
        let lines = sorted(unheard.values().cloned());
        unheard.retain(|host, _| !self.findings.is_running(*host) && !unmerged.contains_key(host));
        let report = RecoveryReport {
            managers: sorted(state.managers().map(|host| host.name.clone())),
            demoted: sorted(demoted.map(|host| host.name.clone())),
            unheard: lines,
            absent: unheard,
            new_ca: self.new_ca,
            ..RecoveryReport::from(merge)
        };
        let is_silent =
            others().any(|host| !was_manager(host.id)) && self.findings.survey.witnesses.is_empty();
        let leases_unknown = is_silent || !unmerged.is_empty();
        let outcome = Outcome {
            report,
            leases_unknown,
        };
        (next, outcome)
    }

    /// Why a host's state is not taken in. `unsigned` is its state, if that is unknown and unsigned.
    fn why_unheard(
        &self,
        host: HostId,
        was_manager: bool,
        unsigned: Option<&StateId>,
    ) -> Option<String> {
        let Some(StateId { version, .. }) = unsigned else {
            let is_silent = !self.findings.is_running(host);
            let outlook = match (self.new_ca, was_manager) {
                (false, _) => "its state is taken in when it returns",
                (true, false) => "its state is taken in when it joins the new CA",
                (true, true) => {
                    "it can't join the new CA, so remove it with 'overlay-dp host rm --force'"
                }
            };
            return is_silent.then(|| format!("doesn't answer: {outlook}"));
        };
        let fate = match self.discards {
            true => "it is discarded",
            false => "the host gets no updates",
        };
        Some(format!(
            "has a state ({version}) that no manager has signed: {fate}, unless 'overlay-dp cluster \
             recover' gets '--trust {host}'"
        ))
    }
}

fn sorted(lines: impl Iterator<Item = String>) -> Vec<String> {
    let mut lines: Vec<String> = lines.collect();
    lines.sort();
    lines
}
