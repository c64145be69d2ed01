//! Stages in virtual time, with services that don't go along.

use super::*;

fn periodic(nodes: &[&str]) -> Workload {
    service(
        "cron",
        nodes,
        &[("Spec/TaskTemplate/RestartPolicy/Condition", json!("none"))],
    )
}

/// The names of the services that a stage updates at its start.
fn first_updates(all: &[Workload], hops: &[Hop], stage: Stage) -> Vec<String> {
    let round =
        Rollout::new(leg(hops), stage, Patience::Strict).next_round(all, &nodes(), Duration::ZERO);
    round
        .unwrap()
        .updates
        .iter()
        .map(|update| update.spec().name.clone())
        .collect()
}

/// Does what a scheduler of periodic tasks does.
fn trigger(cron: &mut Workload) {
    cron.service.spec.set_replicas(1);
    cron.history = periodic(&["a"]).history;
}

#[test]
fn the_pause_waits_for_a_periodic_task() {
    let (mut all, there) = ([periodic(&[]), service("web", &["a"], &[])], &hops()[..1]);
    for service in &mut all {
        pass(service, there, &[Stage::Prepare]);
    }
    assert_eq!(first_updates(&all, there, Stage::Stop), ["cron"]);
    trigger(&mut all[0]);
    assert!(first_updates(&all, there, Stage::Stop).is_empty());
}

#[test]
fn a_periodic_task_in_the_pause_delays_nothing_and_runs_once() {
    let (mut all, hops) = ([periodic(&[]), service("web", &["a"], &[])], hops());
    for service in &mut all {
        pass(service, &hops[..1], Stage::all(true)[0]);
    }
    trigger(&mut all[0]);
    assert_eq!(first_updates(&all, &hops[1..], Stage::Start), ["web"]);
    all[0].history[0].status.state = TaskState::Complete;
    pass(&mut all[0], &hops[1..], Stage::all(true)[1]);
    assert!(all[0].spec().is_on("new"));
    assert_eq!(all[0].spec().replicas(), Some(0));
}

#[test]
fn clients_wait_for_a_database_whose_start_swarm_has_yet_to_begin() {
    let (db, hops) = (service("db", &["b"], &[volume("data")]), hops());
    let mut all = [db, service("web", &["a"], &[])];
    for service in &mut all {
        pass(service, &hops[..1], Stage::all(true)[0]);
        service.history = from_value(json!([{
            "Slot": 1, "DesiredState": "running", "Spec": service.spec().task_template,
            "Status": {"State": "pending", "Err": "no suitable node"},
        }]))
        .unwrap();
    }
    assert_eq!(first_updates(&all, &hops[1..], Stage::Start), ["db"]);
    pass(&mut all[0], &hops[1..], &[Stage::Start]);
    assert!(first_updates(&all, &hops[1..], Stage::Start).is_empty());

    // In a paused update, Swarm replaces no more placeholders.
    all[0].service.update_status.state = "paused".to_owned();
    assert_eq!(first_updates(&all, &hops[1..], Stage::Start), ["web"]);
}

#[test]
fn clients_wait_for_a_global_database_while_its_node_can_get_a_task() {
    let global = ("Spec/Mode", json!({"Global": {}}));
    let (db, hops) = (service("db", &["b"], &[volume("data"), global]), hops());
    let mut all = [db, service("web", &["a"], &[])];
    for service in &mut all {
        pass(service, &hops[..1], Stage::all(true)[0]);
    }
    all[0].history.clear();
    pass(&mut all[0], &hops[1..], &[Stage::Start]);
    all[0].service.updated_at = "2027-01-01T00:01:00Z".to_owned();
    let mut starts_web = |created_at: &str, is_ready| {
        all[0].history = from_value(json!([{
            "NodeID": "b", "CreatedAt": created_at, "DesiredState": "shutdown",
            "Status": {"State": "shutdown"},
        }]))
        .unwrap();
        let nodes = nodes().map(|node| Node { is_ready, ..node });
        let mut rollout = Rollout::new(leg(&hops[1..]), Stage::Start, Patience::Strict);
        let round = rollout.next_round(&all, &nodes, Duration::ZERO).unwrap();
        assert!(!round.left.is_empty());
        !round.updates.is_empty()
    };
    assert!(!starts_web("2027-01-01T00:00:00Z", true));
    assert!(starts_web("2027-01-01T00:00:00Z", false));
    // Swarm has created a task, and doesn't restart it.
    assert!(starts_web("2027-01-01T00:01:00.5Z", true));
}

/// When the stage that starts a service ends, in seconds, and whether it succeeds. Swarm replaces the service's
/// task after each `lifetime`, or has given up without one. `update` is the state of its last update.
fn end_of_start(patience: Patience, lifetime: Option<u64>, update: &str) -> (u64, bool) {
    let (mut all, hops) = ([service("web", &["a"], &[])], hops());
    migrate(&mut all[0], true);
    all[0].service.update_status.state = update.to_owned();
    let mut rollout = Rollout::new(leg(&hops[1..]), Stage::Start, patience);
    for second in 0..1000 {
        let task = &mut all[0].history[0];
        (task.id, task.status.state) = match lifetime {
            Some(lifetime) => ((second / lifetime).to_string(), TaskState::Starting),
            None => (String::new(), TaskState::Failed),
        };
        match rollout.next_round(&all, &nodes(), Duration::from_secs(second)) {
            Ok(round) if !round.left.is_empty() => {}
            result => return (second, result.is_ok()),
        }
    }
    panic!("the stage doesn't end");
}

#[test]
fn a_failing_service_ends_a_stage_sooner_than_a_slow_one() {
    assert_eq!(end_of_start(Patience::Strict, Some(5), ""), (99, false));
    for (update, end) in [
        ("", 30),
        ("completed", 30),
        ("paused", 30),
        ("updating", 90),
    ] {
        assert_eq!(
            end_of_start(Patience::Strict, None, update),
            (end, false),
            "{update}"
        );
    }
    assert_eq!(end_of_start(Patience::Strict, Some(1000), ""), (615, false));
    assert_eq!(
        end_of_start(Patience::Strict, Some(1000), "updating"),
        (615, false)
    );
    assert_eq!(end_of_start(Patience::Continue, Some(5), ""), (100, true));
    assert_eq!(end_of_start(Patience::SkipFailing, Some(5), ""), (30, true));
}

#[test]
fn a_task_that_crashes_soon_after_each_start_is_a_failure() {
    for (lifetime, end, has_failed) in [(4, 98, true), (1000, 6, false)] {
        let (mut all, hops) = ([service("web", &["a"], &[])], hops());
        migrate(&mut all[0], true);
        all[0].history[0].networks_attachments =
            from_value(json!([{"Network": {"ID": "new"}}])).unwrap();
        let mut rollout = Rollout::new(leg(&hops[1..]), Stage::Start, Patience::Continue);
        let ended = (0..1000).find(|second| {
            let task = &mut all[0].history[0];
            task.id = (second / lifetime).to_string();
            task.status.state = match second % lifetime {
                0 => TaskState::Starting,
                _ => TaskState::Running,
            };
            let round = rollout.next_round(&all, &nodes(), Duration::from_secs(*second));
            round.unwrap().left.is_empty()
        });
        assert_eq!(
            (ended, !rollout.skipped.is_empty()),
            (Some(end), has_failed)
        );
    }
}

#[test]
fn a_pause_waits_for_the_whole_grace_period() {
    let (mut all, there) = ([service("db", &["b"], &[])], &hops()[..1]);
    pass(&mut all[0], there, Stage::all(true)[0]);
    let task = &mut all[0].history[0];
    task.desired_state = TaskState::Shutdown;
    task.spec.container_spec.stop_grace_period = Some(3600 * 1_000_000_000);
    let mut rollout = Rollout::new(leg(there), Stage::Stop, Patience::SkipFailing);
    for seconds in (0..=3600).step_by(100) {
        let round = rollout.next_round(&all, &nodes(), Duration::from_secs(seconds));
        assert_eq!(round.unwrap().left, "db");
    }
}
