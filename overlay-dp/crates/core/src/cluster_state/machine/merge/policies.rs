//! Merges the policies. One that protects running containers is never dropped for its name.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::{Merger, Rank};
use crate::cluster_state::lineage::Object;
use crate::cluster_state::{Change, ClusterState, MAX_POLICIES, Refusal};
use crate::format::fingerprint;
use crate::model::check_name;
use crate::policy::Policy;

/// How much of a policy's name is kept when it gets another, so that a number fits behind it.
const NAME_STEM: usize = 56;

impl<'a> Merger<'a> {
    pub(super) fn merge_policies(&mut self) {
        let mut names = BTreeSet::new();
        let candidates = self.policy_candidates().into_iter();
        let (winners, losers): (Vec<_>, Vec<_>) =
            candidates.partition(|(_, policy)| names.insert(policy.name.clone()));
        for (_, policy) in &losers {
            if self.state.policy(&policy.name) == Some(*policy) {
                self.apply(Change::PolicyGone(policy.name.clone()));
            }
        }
        // These make room for the others, if necessary.
        let is_idle = |rank: &Rank| self.leader.is_some() && !rank.has_containers;
        let idle = winners.iter().filter(|(rank, _)| is_idle(rank));
        let mut idle: Vec<&Policy> = idle.map(|(_, policy)| *policy).collect();
        for (rank, policy) in &winners {
            if !self.has_policy(&self.machine.state, policy) {
                let what = self.describe_policy(policy);
                self.add_policy(what, (*policy).clone(), *rank, &mut idle);
            }
        }
        for (rank, policy) in losers {
            self.rename_policy(policy, rank, &mut names, &mut idle);
        }
        for policy in self.machine.state.policies() {
            let has = |state: &ClusterState| self.has_policy(state, policy);
            if has(&self.machine.state) && has(&self.state) && self.is_brought_back(has) {
                self.report.brought_back.push(self.describe_policy(policy));
            }
        }
    }

    /// The policies of all sources whose network is in the merged state, the highest rank first.
    fn policy_candidates(&self) -> Vec<(Rank, &'a Policy)> {
        let (mut seen, mut all) = (BTreeSet::new(), Vec::new());
        for source in &self.sources {
            for policy in source.state.policies() {
                let Some(pool) = self.same_pool(source.state, policy.vni) else {
                    continue;
                };
                let object = Object::Policy(pool.id, policy);
                if !self.was_deleted(source, policy.vni, &object)
                    && seen.insert(fingerprint(&object))
                {
                    let rank = self.rank(policy.vni, |state| self.has_policy(state, policy));
                    all.push((rank, policy));
                }
            }
        }
        all.sort_by_key(|(rank, _)| Reverse(*rank));
        all
    }

    /// Handles a policy whose name another one has.
    fn rename_policy(
        &mut self,
        policy: &Policy,
        rank: Rank,
        names: &mut BTreeSet<String>,
        idle: &mut Vec<&Policy>,
    ) {
        let what = self.describe_policy(policy);
        // Without a takeover, the current policies are in force on hosts that haven't answered.
        let is_current = self.leader.is_none() && self.has_policy(&self.machine.state, policy);
        if !rank.has_containers && !is_current {
            let line = format!("{what}: another policy has its name");
            return self.report.dropped.push(line);
        }
        let stem: String = policy.name.chars().take(NAME_STEM).collect();
        let mut numbered = (2..=u16::MAX).map(|number| format!("{stem}-{number}"));
        let name = numbered.find(|name| names.insert(name.clone()));
        let name = name.unwrap_or_default();
        let what = format!(
            "{what}, as {}: another policy has its name",
            name.escape_debug()
        );
        let renamed = Policy {
            name,
            ..policy.clone()
        };
        self.add_policy(what, renamed, rank, idle);
    }

    fn add_policy(&mut self, what: String, policy: Policy, rank: Rank, idle: &mut Vec<&Policy>) {
        let mut checked = self.check_policy(&policy);
        while checked == Err(Refusal::TooManyPolicies) && rank.trusted && rank.has_containers {
            let Some(other) = idle.pop() else {
                break;
            };
            if self.state.policy(&other.name) == Some(other) {
                let line = format!(
                    "{}: the policy limit is reached, and {what} takes precedence",
                    self.describe_policy(other)
                );
                self.report.dropped.push(line);
                self.apply(Change::PolicyGone(other.name.clone()));
                checked = self.check_policy(&policy);
            }
        }
        match checked {
            Ok(()) => {
                self.apply(Change::PolicySet(policy));
                self.report.taken_in.push(what);
            }
            Err(refusal) => self.report.dropped.push(format!("{what}: {refusal}")),
        }
    }

    fn check_policy(&self, policy: &Policy) -> Result<(), Refusal> {
        check_name(&policy.name)?;
        policy.rule.check()?;
        match self.state.policies.len() < MAX_POLICIES {
            true => Ok(()),
            false => Err(Refusal::TooManyPolicies),
        }
    }

    fn has_policy(&self, state: &ClusterState, policy: &Policy) -> bool {
        self.same_pool(state, policy.vni).is_some() && state.policy(&policy.name) == Some(policy)
    }

    pub(super) fn describe_policy(&self, policy: &Policy) -> String {
        let network = self.state.network(policy.vni);
        let network = network.map_or("", |network| &network.name);
        format!("policy {} on {network}", policy.name.escape_debug())
    }
}
