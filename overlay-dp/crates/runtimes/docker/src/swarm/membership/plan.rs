//! Derives the next steps from what a manager has observed. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail, ensure};
use overlay_core::model::{Host, HostId};

use super::{Observed, roster};
use crate::installation::{NAME, Role, Roster};

/// One change of the cluster or of Swarm. Each may be repeated.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Stores the second roster. Fails unless the first one is still stored.
    Record(Box<[Roster; 2]>),
    /// Has this host promoted, with this proof.
    RequestPromotion(String),
    /// Makes a host a worker, and waits until it has lost its vote.
    Demote(HostId),
    /// Replaces a join token.
    Rotate(Role),
    /// Removes a host from the cluster.
    Remove(HostId),
    /// Records that the steps before this one are done.
    Settle(Departure),
    /// Runs `cluster recover --force`.
    Recover,
    /// Stores the current proof and invitation in Swarm.
    Publish,
    /// Keeps the backup in Swarm up to date.
    BackUp,
}

/// An event that calls for new tokens.
#[derive(Clone, Debug, PartialEq)]
pub enum Departure {
    /// Swarm has demoted the node with this id.
    Demoted(String),
    /// Swarm has removed the node with this id.
    Removed(String),
    /// This host has left the cluster.
    Left(HostId),
}

impl Departure {
    /// Drops the roster's reason for a rotation.
    pub fn settle(&self, roster: &mut Roster) {
        match self {
            Departure::Demoted(node) => {
                roster
                    .token_holders
                    .entry(node.clone())
                    .and_modify(|role| *role = Role::Worker);
            }
            Departure::Removed(node) => {
                roster.token_holders.remove(node);
                roster.nodes.retain(|_, other| other != node);
            }
            Departure::Left(host) => drop(roster.nodes.remove(host)),
        }
    }
}

/// The steps of one round.
#[derive(Debug, Default)]
pub struct Plan {
    /// If this fails, the round ends.
    pub first: Option<Step>,
    /// Each sequence ends at its first failure, and doesn't depend on the others.
    pub sequences: Vec<Vec<Step>>,
}

/// The nodes that seem demoted or removed. The list may be stale, so only Swarm's explicit answer counts.
pub fn nodes_to_confirm(observed: &Observed) -> Vec<String> {
    let listed = BTreeMap::from_iter(
        observed
            .nodes
            .iter()
            .map(|node| (&node.id, node.is_manager)),
    );
    let mut holders = roster::updated(observed).token_holders;
    holders.retain(|node, role| {
        listed
            .get(node)
            .is_none_or(|is_manager| *role == Role::Manager && !is_manager)
    });
    holders.into_keys().collect()
}

/// Returns the next steps, or what prevents them.
pub fn plan(observed: &Observed) -> Result<Plan> {
    let Observed {
        settings, hosts, ..
    } = observed;
    let stored = &settings.roster;
    ensure!(
        stored.nodes.is_empty()
            || hosts
                .all
                .iter()
                .any(|host| stored.nodes.contains_key(&host.id)),
        "another overlay-dp cluster follows this swarm: if that cluster no longer exists, run \
         'docker config rm {NAME}' and 'overlay-dp swarm follow on'"
    );
    let (roster, mut plan) = (roster::updated(observed), Plan::default());
    if !observed.has_quorum {
        plan.first = is_recoverer(observed, &roster)?.then_some(Step::Recover);
        return Ok(plan);
    }
    if !roster.managers.contains(&hosts.me) {
        plan.first = settings
            .proof
            .clone()
            .filter(|_| settings.follow)
            .map(Step::RequestPromotion);
        return Ok(plan);
    }
    if settings.follow {
        plan.sequences = departures(observed, &roster);
    }
    plan.sequences.push(vec![Step::Publish]);
    let on_managers = on_swarms_managers(observed, &roster);
    let first = on_managers
        .iter()
        .find(|host| host.manager && hosts.alive.contains(&host.id));
    if settings.installed.is_some() && first.is_some_and(|host| host.id == hosts.me) {
        plan.sequences.push(vec![Step::BackUp]);
    }
    plan.first = (roster != *stored).then(|| Step::Record([stored.clone(), roster].into()));
    Ok(plan)
}

fn departures(observed: &Observed, roster: &Roster) -> Vec<Vec<Step>> {
    let Observed {
        hosts, confirmed, ..
    } = observed;
    let existing = BTreeSet::from_iter(hosts.all.iter().map(|host| host.id));
    let hosts_of = |node: &String| {
        let others = existing.iter().copied().filter(|host| *host != hosts.me);
        Vec::from_iter(others.filter(|host| roster.nodes.get(host) == Some(node)))
    };
    let rotate_both = [Role::Manager, Role::Worker].map(Step::Rotate);
    let mut sequences = Vec::new();
    for (node, role) in confirmed {
        let was_manager = roster.token_holders.get(node) == Some(&Role::Manager);
        // A manager would learn the new tokens, so the demotion comes first.
        let mut steps = Vec::from_iter(
            hosts_of(node)
                .into_iter()
                .filter(|_| was_manager)
                .map(Step::Demote),
        );
        match role {
            Some(Role::Worker) if was_manager => {
                steps.extend([
                    Step::Rotate(Role::Manager),
                    Step::Settle(Departure::Demoted(node.clone())),
                ]);
            }
            Some(_) => continue,
            // A removed host would join again at once, so the rotation comes before the removal.
            None => {
                steps.extend(rotate_both.clone());
                steps.extend(hosts_of(node).into_iter().map(Step::Remove));
                steps.push(Step::Settle(Departure::Removed(node.clone())));
            }
        }
        sequences.push(steps);
    }
    for host in roster.nodes.keys().filter(|host| !existing.contains(host)) {
        sequences.push(vec![
            Step::Rotate(Role::Worker),
            Step::Settle(Departure::Left(*host)),
        ]);
    }
    // After a restore at another address, the lost machine's host has this node too.
    let predecessors = roster.nodes.get(&hosts.me).into_iter().flat_map(hosts_of);
    sequences.extend(
        predecessors
            .filter(|host| !hosts.alive.contains(host))
            .map(|host| vec![Step::Remove(host)]),
    );
    sequences
}

/// Whether this host is the one to recover a cluster without a quorum. Fails if no recovery is due.
fn is_recoverer(observed: &Observed, roster: &Roster) -> Result<bool> {
    let Observed {
        settings,
        hosts,
        confirmed,
        ..
    } = observed;
    ensure!(settings.follow, "the cluster's managers have no quorum");
    let is_removed = |host: &&Host| {
        roster
            .nodes
            .get(&host.id)
            .and_then(|node| confirmed.get(node))
            == Some(&None)
    };
    let (removed, remaining): (Vec<_>, Vec<_>) = hosts
        .all
        .iter()
        .filter(|host| host.manager)
        .partition(is_removed);
    // Without any manager, a recovery replaces the CA, and only our service moves the hosts over.
    ensure!(
        removed.len() >= remaining.len() && (!remaining.is_empty() || settings.installed.is_some()),
        "the cluster's managers have no quorum: start their agents, or remove the nodes that are \
         lost with 'docker node rm'"
    );
    // A silent host may have a newer state, in which other managers have a quorum.
    let candidates = on_swarms_managers(observed, roster);
    let is_known = |id: &HostId| hosts.all.iter().any(|host| host.id == *id);
    ensure!(
        settings.roster.managers.iter().all(is_known),
        "this host does not reach the cluster's current managers"
    );
    if let Some(silent) = candidates
        .iter()
        .chain(&remaining)
        .find(|host| !hosts.alive.contains(&host.id))
    {
        bail!(
            "the recovery waits for host '{}': start its agent, or remove its node with 'docker \
             node rm'",
            silent.name
        );
    }
    Ok(candidates.first().is_some_and(|host| host.id == hosts.me))
}

/// The hosts of Swarm's managers, in an order that all agree on, with the cluster's managers first.
fn on_swarms_managers<'a>(observed: &'a Observed, roster: &Roster) -> Vec<&'a Host> {
    let listed = observed
        .nodes
        .iter()
        .filter(|node| node.is_manager)
        .map(|node| &node.id);
    let confirmed = observed
        .confirmed
        .iter()
        .filter(|(_, role)| **role == Some(Role::Manager));
    let managers = BTreeSet::from_iter(listed.chain(confirmed.map(|(node, _)| node)));
    let is_on_manager = |host: &&Host| {
        roster
            .nodes
            .get(&host.id)
            .is_some_and(|node| managers.contains(node))
    };
    let mut hosts = Vec::from_iter(observed.hosts.all.iter().filter(is_on_manager));
    hosts.sort_by_key(|host| (!host.manager, host.id));
    hosts
}
