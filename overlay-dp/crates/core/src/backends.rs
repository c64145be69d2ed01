//! Which tasks of a service get new connections, and which keep the ones they have. VIPs, published
//! ports and DNS all decide this with a [`BackendSet`].

use crate::model::{Endpoint, Protocol};

/// What is known about a task, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// It passes its health check, or has none.
    Passing,
    /// It was passing, but its host's agent is silent, so it may have ended since.
    Unconfirmed,
    /// It fails its health check, or hasn't passed it yet.
    Failing,
    /// It was failing or draining, and its host's agent is silent. A host that shuts down leaves such tasks.
    FailingUnconfirmed,
    /// Docker Swarm has taken it out of its service.
    Withdrawn,
    /// Its host doesn't answer.
    Unreachable,
}

impl Health {
    /// The health that the task's host has announced.
    pub fn of(endpoint: &Endpoint) -> Health {
        match &endpoint.task_spec {
            Some(spec) if spec.is_withdrawn => Health::Withdrawn,
            _ if endpoint.unready => Health::Failing,
            _ => Health::Passing,
        }
    }

    /// The health of the same task while its host's agent is silent, or while it is not.
    pub fn with_silence(self, is_silent: bool) -> Health {
        match self {
            Health::Passing if is_silent => Health::Unconfirmed,
            Health::Unconfirmed if !is_silent => Health::Passing,
            Health::Failing if is_silent => Health::FailingUnconfirmed,
            Health::FailingUnconfirmed if !is_silent => Health::Failing,
            other => other,
        }
    }
}

/// Which traffic a backend gets, from most to least.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum State {
    /// It gets new connections.
    Ready,
    /// It only keeps the connections that it has.
    Draining,
    /// Its connections end, or go to another backend.
    Gone,
}

/// The tasks of one service, collected from each task and its [`Health`].
#[derive(Clone, Debug)]
pub struct BackendSet<T> {
    tasks: Vec<(T, Health)>,
    /// The best health of any task.
    best: Option<Health>,
}

impl<T> FromIterator<(T, Health)> for BackendSet<T> {
    fn from_iter<I: IntoIterator<Item = (T, Health)>>(tasks: I) -> Self {
        let tasks: Vec<(T, Health)> = tasks.into_iter().collect();
        let best = tasks.iter().map(|(_, health)| *health).min();
        BackendSet { tasks, best }
    }
}

impl<T> BackendSet<T> {
    /// Converts the tasks, and leaves out those without a result. The others are ranked among themselves.
    pub fn filter_map<U>(&self, convert: impl Fn(&T) -> Option<U>) -> BackendSet<U> {
        let tasks = self.tasks.iter();
        tasks
            .filter_map(|(task, health)| Some((convert(task)?, *health)))
            .collect()
    }

    /// Drains the tasks that don't match, whatever their health is.
    pub fn draining_unless(mut self, matches: impl Fn(&T) -> bool) -> BackendSet<T> {
        for (_, health) in self.tasks.iter_mut().filter(|(task, _)| !matches(task)) {
            *health = Health::Withdrawn.max(*health);
        }
        self
    }

    /// Drains the tasks that fail their health check, even if none passes.
    pub fn drain_failing(&mut self) {
        for (_, health) in &mut self.tasks {
            if *health >= Health::Failing {
                *health = Health::Withdrawn.max(*health);
            }
        }
    }

    /// Drains all other tasks, if one of those that match passes its health check.
    pub fn prefer(&mut self, is_preferred: impl Fn(&T) -> bool) {
        let passes =
            |(task, health): &(T, Health)| *health == Health::Passing && is_preferred(task);
        if self.tasks.iter().any(passes) {
            for (_, health) in self
                .tasks
                .iter_mut()
                .filter(|(task, _)| !is_preferred(task))
            {
                *health = Health::Failing.max(*health);
            }
        }
    }

    /// All tasks, each with its state for flows of this protocol.
    pub fn states(&self, protocol: Protocol) -> impl Iterator<Item = (&T, State)> {
        self.tasks.iter().map(move |(task, health)| {
            let state = match (health, protocol) {
                (Health::Withdrawn, _) | (Health::Unreachable, Protocol::Tcp) => State::Draining,
                // A UDP client never reconnects, so it would send to a dead task for ever.
                (Health::Unreachable, Protocol::Udp) => State::Gone,
                // Even failing tasks are ready if none is better: their check may itself be wrong.
                _ if self.best == Some(*health) => State::Ready,
                _ => State::Draining,
            };
            (task, state)
        })
    }

    /// The tasks that get new connections, which are the same for all protocols.
    pub fn ready(&self) -> impl Iterator<Item = &T> {
        let states = self.states(Protocol::Tcp);
        states.filter_map(|(task, state)| (state == State::Ready).then_some(task))
    }
}

#[cfg(test)]
mod tests {
    use super::Health::{Failing, Passing, Unconfirmed, Unreachable};
    use super::State::{Draining, Gone, Ready};
    use super::*;

    fn states(all: &[Health], protocol: Protocol) -> Vec<State> {
        let set: BackendSet<()> = all.iter().map(|health| ((), *health)).collect();
        set.states(protocol).map(|((), state)| state).collect()
    }

    #[test]
    fn failing_tasks_drain_unless_none_passes() {
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            assert_eq!(states(&[Passing, Failing], protocol), [Ready, Draining]);
            assert_eq!(states(&[Failing, Failing], protocol), [Ready, Ready]);
        }
    }

    #[test]
    fn a_withdrawn_task_drains_even_if_it_is_the_last() {
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            assert_eq!(states(&[Health::Withdrawn], protocol), [Draining]);
            assert_eq!(
                states(&[Health::Withdrawn, Failing], protocol),
                [Draining, Ready]
            );
        }
    }

    #[test]
    fn unconfirmed_tasks_only_give_way_to_passing_ones() {
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            assert_eq!(states(&[Unconfirmed], protocol), [Ready]);
            assert_eq!(states(&[Unconfirmed, Passing], protocol), [Draining, Ready]);
            assert_eq!(states(&[Unconfirmed, Failing], protocol), [Ready, Draining]);
        }
    }

    #[test]
    fn others_drain_while_a_preferred_task_passes() {
        for (first, expected) in [
            (Passing, [Ready, Draining, Gone]),
            (Failing, [Draining, Ready, Gone]),
        ] {
            let mut set = BackendSet::from_iter([(1, first), (2, Passing), (3, Unreachable)]);
            set.prefer(|task| *task == 1);
            assert!(
                set.states(Protocol::Udp)
                    .map(|(_, state)| state)
                    .eq(expected)
            );
        }
    }

    #[test]
    fn unreachable_tasks_only_keep_tcp_connections() {
        assert_eq!(states(&[Unreachable], Protocol::Tcp), [Draining]);
        let both = [Failing, Unreachable];
        assert_eq!(states(&both, Protocol::Tcp), [Ready, Draining]);
        assert_eq!(states(&both, Protocol::Udp), [Ready, Gone]);
    }
}
