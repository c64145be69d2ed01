//! Checks the rules that hold for every combination of facts.

use super::*;

fn all_facts() -> impl Iterator<Item = Facts> {
    fn take<T: Copy>(index: &mut usize, values: &[T]) -> T {
        values[std::mem::replace(index, *index / values.len()) % values.len()]
    }
    (0..).map_while(|mut index| {
        let [is_docker, is_learning, is_isolated, is_busy, is_cached] =
            [(); 5].map(|()| take(&mut index, &[false, true]));
        let facts = Facts {
            own: take(
                &mut index,
                &[
                    Own::NoQuery,
                    Own::Unfit,
                    Own::Found,
                    Own::Absent,
                    Own::Private,
                    Own::Unknown,
                ],
            ),
            verdict: take(
                &mut index,
                &[
                    Verdict::Unrestricted,
                    Verdict::Audited,
                    Verdict::Allowed,
                    Verdict::Refused,
                ],
            ),
            service: take(
                &mut index,
                &[
                    Service::None,
                    Service::Confirmed,
                    Service::Expired,
                    Service::Unique,
                    Service::Unproven,
                ],
            ),
            docker: take(
                &mut index,
                &[
                    Docker::NotAsked,
                    Docker::Knows,
                    Docker::Lacks,
                    Docker::Slow,
                    Docker::Failed,
                ],
            ),
            is_docker,
            is_learning,
            is_isolated,
            is_busy,
            is_cached,
        };
        (index == 0).then_some(facts)
    })
}

/// Checks a rule for the facts that lead to these actions.
fn only_if(actions: &[Action], rule: impl Fn(&Facts) -> bool) {
    let selected = Vec::from_iter(all_facts().filter(|facts| actions.contains(&decide(facts))));
    assert!(!selected.is_empty());
    for facts in selected {
        assert!(rule(&facts), "{:?} for {facts:?}", decide(&facts));
    }
}

#[test]
fn the_agent_neither_guesses_nor_overrules_docker() {
    only_if(&[Action::SendService], |facts| match facts.service {
        Service::Confirmed => true,
        Service::Expired | Service::Unique => match facts.docker {
            Docker::Slow | Docker::Failed => true,
            Docker::NotAsked => facts.is_busy,
            Docker::Knows | Docker::Lacks => false,
        },
        Service::None | Service::Unproven => false,
    });
}

#[test]
fn refused_names_and_those_of_services_stay_on_the_host() {
    let through_docker = [
        Action::ForwardToDocker,
        Action::ForwardToServers,
        Action::ForwardToBoth,
    ];
    only_if(&through_docker, |facts| {
        let is_outside = facts.service == Service::None || facts.docker == Docker::Lacks;
        facts.verdict != Verdict::Refused && (facts.own == Own::Unfit || is_outside)
    });
    only_if(&[Action::ForwardToHost], |facts| {
        !facts.is_isolated && facts.own == Own::Unknown
    });
}

#[test]
fn only_outside_names_that_no_policy_has_are_repeated() {
    only_if(&[Action::SendCached], |facts| {
        facts.is_cached
            && facts.verdict == Verdict::Unrestricted
            && facts.service == Service::None
            && !facts.is_learning
    });
}

#[test]
fn every_query_comes_to_an_end() {
    only_if(&[Action::AskDocker], |facts| {
        facts.docker == Docker::NotAsked
    });
    only_if(&[Action::AwaitDocker], |facts| facts.docker == Docker::Slow);
    assert!(all_facts().all(|facts| !(facts.is_busy && decide(&facts).waits())));
}

#[test]
fn the_manual_has_every_action() {
    let manual = include_str!("../../../../../docs/design.md");
    let actions = std::collections::BTreeSet::from_iter(
        all_facts().map(|facts| format!("`{:?}`", decide(&facts))),
    );
    for action in actions {
        assert!(manual.contains(&action), "{action}");
    }
}
