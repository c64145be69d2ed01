//! A manager's task for open claims: confirms and logs them, and merges the copies of hosts that a
//! recovery has missed.

use std::sync::Arc;
use std::time::Duration;

use overlay_core::backoff::Backoff;
use overlay_core::cluster_state::{Refusal, Relation, StateMachine, Survey};
use overlay_raft::{ProposeError, Raft};
use tokio::time::sleep;

use super::takeover::Recovery;
use crate::history::claims::Claim;
use crate::history::conflicts::Conflict;

/// The interval at which open claims are checked. It grows while merges fail, because a host may
/// claim a state and never deliver it.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(60));
/// How often a merge is computed again because the state has changed in the meantime.
const ATTEMPTS: usize = 20;

impl Recovery {
    /// Runs for as long as the host does.
    pub async fn run(self: Arc<Self>) {
        let table = &self.history.claims;
        let (mut changed, mut logged) = (self.replica.changed.subscribe(), Vec::new());
        let mut failures: u32 = 0;
        loop {
            changed.borrow_and_update();
            let mut is_open = false;
            if let Some(raft) = self.raft.get() {
                let is_confirmed = table.confirm(&raft).await.is_ok();
                self.log_changes(&mut logged);
                let failed = is_confirmed && !self.merge_missed(&raft).await;
                failures = if failed {
                    failures.saturating_add(1)
                } else {
                    0
                };
                is_open = !table.prune(&raft).is_empty() || !logged.is_empty();
            }
            tokio::select! {
                () = table.recorded.notified() => {}
                () = sleep(BACKOFF.nth_delay(failures)), if is_open => {}
                // This host may have been promoted.
                _ = changed.changed(), if !is_open => {}
            }
        }
    }

    /// Logs each conflict once, and that the last one has ended.
    fn log_changes(&self, logged: &mut Vec<(String, bool)>) {
        let conflicts = self.history.conflicts();
        let key = |it: &Conflict| (it.host.clone(), it.blocks);
        for conflict in conflicts.iter().filter(|it| !logged.contains(&key(it))) {
            tracing::error!("{conflict}");
        }
        if conflicts.is_empty() && !logged.is_empty() {
            tracing::info!("the managers' history includes the state of all hosts again");
        }
        *logged = conflicts.iter().map(key).collect();
    }

    /// On the leader, takes in the copies that a recovery has missed. Returns false if that has failed.
    async fn merge_missed(&self, raft: &Raft) -> bool {
        let table = &self.history.claims;
        let mut missed = table.all();
        missed
            .retain(|claim| raft.read(|machine| table.is_mergeable(claim, machine)) == Some(true));
        if missed.is_empty() || raft.leader() != Some(self.me) {
            return true;
        }
        let (Ok(surveyor), Some(machine)) =
            (self.surveys.surveyor(), raft.read(StateMachine::clone))
        else {
            return false;
        };
        // All hosts are asked, because what they use decides conflicts.
        let findings = surveyor.run(&machine, |host| table.trust_in(host)).await;
        let survey = Arc::new(findings.survey);
        for claim in &missed {
            self.check_delivery(&survey, &machine, claim);
        }
        for _ in 0..ATTEMPTS {
            let (machine, survey) = (raft.read(StateMachine::clone), survey.clone());
            let merged = tokio::task::spawn_blocking(move || machine?.merge_command(&survey)).await;
            let Ok(Some((command, report))) = merged else {
                return false;
            };
            match raft.propose(command).await {
                Ok(_) => {
                    self.history.add_merge(report);
                    table.prune(raft);
                    while !self.roles.sync_view(raft) {}
                    return true;
                }
                Err(ProposeError::Refused(Refusal::StateChanged(_))) => {}
                Err(ProposeError::TooLarge(_)) => {
                    missed.iter().for_each(|claim| table.give_up(claim));
                    return true;
                }
                Err(error) => {
                    tracing::warn!(%error, "can't take in the state of a returning host yet");
                    return false;
                }
            }
        }
        false
    }

    /// Gives up on a claim whose copy hasn't come. A host that is gone claims it again when it returns.
    fn check_delivery(&self, survey: &Survey, machine: &StateMachine, claim: &Claim) {
        let (table, host) = (&self.history.claims, claim.from.host);
        let Some(witness) = survey.witnesses.get(&host) else {
            if !self.members.live().contains(&host) {
                table.update(claim, None);
            }
            return;
        };
        if machine.relation(witness.state) == Relation::Ancestor {
            table.update(claim, None);
        } else if survey.copies.iter().all(|copy| copy.id != witness.state) {
            table.give_up(claim);
        }
    }
}
