//! Describes the claims that need the operator, and decides whether they block changes.

use std::fmt;

use overlay_core::cluster_state::{Relation, StateMachine};

use super::History;
use super::claims::Claim;

/// A host whose cluster state the managers' state doesn't include.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    /// The host's name, or its address if it is unknown here.
    pub host: String,
    /// What is wrong, and the remedy.
    pub problem: String,
    /// Whether the managers refuse all changes because of it.
    pub blocks: bool,
}

impl fmt::Display for Conflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "host {} {}", self.host, self.problem)
    }
}

impl History {
    /// The claims that need the operator.
    pub fn conflicts(&self) -> Vec<Conflict> {
        let table = &self.claims;
        let (Some(raft), mut claims) = (self.raft.get(), table.all()) else {
            return Vec::new();
        };
        if claims.is_empty() {
            return Vec::new();
        }
        let (live, me) = (self.members.live(), self.replica.own_record().name);
        let described = raft.read(|machine| {
            let epoch = machine.state().version().epoch;
            claims.retain(|claim| {
                let is_missed = machine.relation(claim.state) == Relation::Missed;
                let is_stuck = is_missed && !table.is_mergeable(claim, machine);
                claim.is_open(machine) && (claim.diverged_in == Some(epoch) || is_stuck)
            });
            let count = claims.iter().filter(|it| live.contains(&it.from.host));
            let count = count.count();
            let are_most = count >= 2 && 2 * count > live.len();
            claims
                .iter()
                .map(|it| describe(it, machine, are_most, &me))
                .collect()
        });
        described.unwrap_or_default()
    }
}

fn describe(claim: &Claim, machine: &StateMachine, are_most: bool, me: &str) -> Conflict {
    let record = machine.state().host(claim.from.host);
    let host = record.map_or_else(|| claim.from.addr.ip().to_string(), |it| it.name.clone());
    let is_signed = machine.has_signed(claim.state);
    let has_diverged = claim.diverged_in.is_some();
    let blocks = is_signed && has_diverged || are_most || record.is_some_and(|host| host.manager);
    let effect = match blocks {
        true => "no addresses are granted and nothing is changed",
        false => "that host gets no updates",
    };
    let remedy = match is_signed {
        // If this manager's snapshot is from when it was the only one, it doesn't follow the others,
        // and they find nothing to recover.
        true if has_diverged => format!(
            "run 'overlay-dp cluster recover --force' on a manager that lacks it, such as {me}"
        ),
        true => "it could not be merged, so run 'overlay-dp cluster recover --force' on a \
                      manager, and remove that host if this remains"
            .to_owned(),
        false => format!(
            "it is unsigned, so 'overlay-dp cluster recover --force' on a manager discards it, \
             unless you add '--trust {}'",
            claim.from.host
        ),
    };
    let (theirs, ours) = (claim.state.version, machine.state().version());
    let problem = format!(
        "has a cluster state ({theirs}) that the managers' history ({ours}) doesn't include, so \
         {effect}: {remedy}"
    );
    Conflict {
        host,
        problem,
        blocks,
    }
}
