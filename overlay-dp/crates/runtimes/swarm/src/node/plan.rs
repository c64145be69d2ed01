//! Derives the next action of a node's installation from its state. No I/O.

use crate::step::Agent;

/// What a step has found on its node.
#[derive(Clone, Copy, Debug)]
pub struct State {
    /// Whether the agent is from a package, or was started by hand.
    pub is_foreign: bool,
    /// Whether the agent's container exists, with the wanted image and options.
    pub has_wanted_container: bool,
    /// Whether an agent responds.
    pub responds: bool,
    /// The node's stored membership of a cluster.
    pub membership: Option<Membership>,
}

/// A stored membership. That of a damaged state has the defaults.
#[derive(Clone, Copy, Debug, Default)]
pub struct Membership {
    /// Whether it is one of the invitation's cluster. `None` without an invitation.
    pub is_invited: Option<bool>,
    /// Whether it is from before the machine became this node: it has left a swarm since, or is a clone.
    pub is_inherited: bool,
    /// Whether the host is a manager of its cluster.
    pub is_manager: bool,
    /// Whether that cluster has networks other than those of other swarms.
    pub has_networks: bool,
    /// Whether tasks are attached.
    pub has_tasks: bool,
    /// Whether other containers are attached.
    pub has_containers: bool,
}

/// One change of the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Deletes the agent and its state without telling its cluster, where an original may still use that identity.
    Forget,
    /// Starts an agent that joins, creates or restores the cluster.
    Enter,
    /// Restarts the container, which keeps its log.
    Restart,
    /// Starts a new container for the same host.
    Replace,
    /// Starts the container that the step has found again.
    Revert,
}

/// What a step may do, and what it has done.
#[derive(Debug, Default)]
pub struct Attempt {
    /// Whether it has a way into the cluster.
    pub can_enter: bool,
    /// Whether it has found a container that is worth returning to.
    pub can_revert: bool,
    /// The actions so far, successful or not.
    pub taken: Vec<Action>,
}

impl Membership {
    /// Whether the membership is of no use to this node, and nothing depends on it.
    pub fn is_obsolete(self) -> bool {
        let is_needed = if self.is_invited == Some(true) {
            self.is_manager || self.has_tasks
        } else {
            self.is_manager && self.has_networks
        };
        self.is_inherited && !is_needed && !self.has_containers
    }
}

impl State {
    /// The state as the commands see it.
    pub fn agent(self) -> Agent {
        match self.membership {
            _ if self.is_foreign => Agent::Foreign,
            None => Agent::Missing,
            Some(membership) if membership.is_obsolete() => Agent::Missing,
            Some(_) if !self.responds => Agent::Stopped,
            Some(membership)
                if self.has_wanted_container && membership.is_invited != Some(false) =>
            {
                Agent::Current
            }
            Some(_) => Agent::Outdated,
        }
    }

    /// Returns `None` if the agent is current, or nothing is left to try.
    pub fn next_action(self, attempt: &Attempt) -> Option<Action> {
        let is_invited = self.membership.and_then(|membership| membership.is_invited);
        let candidates: &[Action] = match self.agent() {
            Agent::Foreign | Agent::Current => &[],
            _ if attempt.taken.contains(&Action::Revert) => &[],
            Agent::Missing if !attempt.can_enter => &[],
            Agent::Missing if self.membership.is_some() => &[Action::Forget],
            // A failed start leaves nothing behind.
            Agent::Missing if attempt.taken.last() == Some(&Action::Enter) => {
                return Some(Action::Forget);
            }
            Agent::Missing => &[Action::Enter],
            // If the cluster was recovered with a new CA, the host moves there with all that it has.
            _ if is_invited == Some(false) => &[Action::Enter, Action::Revert],
            _ if self.has_wanted_container && attempt.taken.is_empty() => &[Action::Restart],
            _ => &[Action::Replace, Action::Revert],
        };
        let is_possible = |action: &Action| *action != Action::Revert || attempt.can_revert;
        candidates
            .iter()
            .copied()
            .filter(is_possible)
            .find(|action| !attempt.taken.contains(action))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all_states() -> impl Iterator<Item = State> {
        (0..1 << 10).map(|bits| {
            let bit = |index: u32| bits >> index & 1 == 1;
            let membership = Membership {
                is_invited: Some(bit(0)),
                is_inherited: bit(1),
                is_manager: bit(2),
                has_networks: bit(3),
                has_tasks: bit(4),
                has_containers: bit(5),
            };
            State {
                is_foreign: bit(6),
                has_wanted_container: bit(7),
                responds: bit(8),
                membership: bit(9).then_some(membership),
            }
        })
    }

    /// Runs a step that is interrupted after `limit` actions. The wanted agent only starts if `starts`.
    fn run(state: &mut State, starts: bool, limit: usize) -> Vec<Action> {
        let before = *state;
        let mut attempt = Attempt {
            can_enter: true,
            can_revert: before.responds,
            taken: Vec::new(),
        };
        while let Some(action) = state
            .next_action(&attempt)
            .filter(|_| attempt.taken.len() < limit)
        {
            (state.has_wanted_container, state.responds) = match action {
                Action::Forget => (false, false),
                Action::Revert => (before.has_wanted_container, true),
                _ => (true, starts),
            };
            if action == Action::Forget {
                let lost = state.membership.take();
                assert!(lost.is_none_or(|lost| lost.is_inherited
                    && !lost.has_containers
                    && !(lost.is_manager && lost.has_networks)));
            } else if action == Action::Enter && starts {
                state.membership = Some(Membership {
                    is_invited: Some(true),
                    ..Membership::default()
                });
            }
            attempt.taken.push(action);
        }
        attempt.taken
    }

    #[test]
    fn every_state_converges_after_a_failure_or_an_interruption() {
        for first in all_states() {
            for (starts, limit) in [true, false]
                .into_iter()
                .flat_map(|starts| (0..4).map(move |limit| (starts, limit)))
            {
                let mut state = first;
                let taken = [run(&mut state, starts, limit), run(&mut state, true, 9)].concat();
                assert!(
                    state.agent() == Agent::Current || first.is_foreign && taken.is_empty(),
                    "{first:?} {taken:?}"
                );
                assert_eq!(run(&mut state, true, 9), []);
            }
        }
    }

    #[test]
    fn a_broken_release_leaves_the_working_agent_or_nothing() {
        for mut state in all_states() {
            let (agent, taken) = (state.agent(), run(&mut state, false, 9));
            assert!(taken.len() <= 3, "{taken:?}");
            assert!(agent != Agent::Outdated || state.responds, "{taken:?}");
            assert!(
                agent != Agent::Missing || !state.has_wanted_container,
                "{taken:?}"
            );
        }
    }
}
