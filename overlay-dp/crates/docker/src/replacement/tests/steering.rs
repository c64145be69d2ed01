//! Tasks return to their nodes, whichever slot and node Swarm would choose.

use super::super::steering::{MAX_RETRIES, Need, Steering};
use super::swarm::Swarm;
use super::*;

/// A service with a volume, whose slots 2, 3 and so on run on these nodes.
fn store(name: &str, homes: &[&str]) -> Workload {
    let mut store = database();
    store.service.spec.name = name.to_owned();
    store.service.spec.set_replicas(homes.len());
    let running = homes.iter().zip(2..).map(|(node, slot)| ServiceTask {
        id: format!("first of {slot}"),
        slot,
        spec: store.spec().task_template.clone(),
        ..task(node, "running", "started")
    });
    store.history = running.collect();
    store
}

fn stores() -> Vec<Workload> {
    let mut bare = store("bare", &["c"]);
    (
        bare.service.spec.task_template.placement,
        bare.history[0].spec.placement,
    ) = (None, None);
    vec![
        store("keys", &["a", "b", "a", "c"]),
        store("db", &["b"]),
        store("twins", &["b", "b"]),
        bare,
    ]
}

fn set_stopped(swarm: &mut Swarm, is_stopped: bool) {
    swarm.run(|service, nodes| {
        let replacement = Replacement {
            network: "net",
            nodes,
            may_repeat: false,
        };
        replacement.replace_tasks(service, |spec, saved| {
            spec.task_template.force_update = if is_stopped { 2 } else { 1 };
            saved.stopped = is_stopped.then_some(1);
        })
    });
}

fn after_pause(services: &[Workload], seed: u64) -> Swarm {
    let mut swarm = Swarm::new(services.to_vec(), seed);
    set_stopped(&mut swarm, true);
    assert!(
        swarm
            .services
            .iter()
            .all(|service| service.running_tasks().next().is_none())
    );
    set_stopped(&mut swarm, false);
    swarm
}

/// Checks that no task has ever run away from its node, and that nothing of ours is left.
fn assert_restored(swarm: &Swarm, before: &[Workload]) {
    for (now, before) in swarm.services.iter().zip(before) {
        let mut expected = before.spec().clone();
        expected.task_template.force_update = 1;
        assert_eq!([now.spec(), &now.service.previous_spec], [&expected; 2]);
        assert!(
            now.is_settled(|task| task.spec == expected.task_template),
            "{now:#?}"
        );
        for task in now.history.iter().filter(|task| !task.node_id.is_empty()) {
            assert!(
                before
                    .history
                    .iter()
                    .any(|first| (first.slot, &first.node_id) == (task.slot, &task.node_id)),
                "{now:#?}"
            );
        }
    }
}

#[test]
fn a_pause_returns_each_slot_to_its_node() {
    let mut all = stores();
    all[0]
        .service
        .spec
        .task_template
        .container_spec
        .mounts
        .clear();
    all[0]
        .history
        .iter_mut()
        .for_each(|task| task.spec.container_spec.mounts.clear());
    for seed in 0..6 {
        let mut swarm = after_pause(&all, seed);
        swarm.run(finish);
        assert_restored(&swarm, &all);
        assert!(
            swarm
                .services
                .iter()
                .flat_map(Workload::slots)
                .all(|slot| slot.len() == 3)
        );
    }
}

#[test]
fn a_restart_replaces_each_task_once_on_its_node() {
    for seed in 0..6 {
        let mut swarm = Swarm::new(stores(), seed);
        swarm.run(first_step);
        for (now, before) in swarm.services.iter().zip(stores()) {
            assert_eq!(now.spec().task_template, before.spec().task_template);
        }
        swarm.run(next_step);
        assert_restored(&swarm, &stores());
        assert!(
            swarm
                .services
                .iter()
                .flat_map(Workload::slots)
                .all(|slot| slot.len() == 2)
        );
    }
}

#[test]
fn a_task_that_fails_stays_with_its_data() {
    for (homes, crashes) in [
        (&["a", "b"][..], 3 * MAX_RETRIES),
        (&["b"], MAX_RETRIES + 1),
    ] {
        let all = [store("db", homes)];
        for seed in 0..10 {
            let mut swarm = after_pause(&all, seed);
            for _ in 0..crashes {
                swarm.crash(2);
                swarm.run(|_, _| Ok(Step::Done));
            }
            swarm.run(finish);
            assert_restored(&swarm, &all);
        }
    }
}

#[test]
fn a_crash_loop_stops_pausing_nodes() {
    let mut swarm = after_pause(&[store("db", &["b"])], 0);
    for _ in 0..50 {
        swarm.crash(2);
        swarm.run(|_, _| Ok(Step::Done));
        assert_eq!(swarm.services[0].nodes(), ["b"].into());
    }
    assert_eq!(swarm.windows, 1 + 2 * MAX_RETRIES as usize);
}

#[test]
fn a_task_whose_node_is_full_or_down_waits_for_it() {
    for (seed, is_down) in (0..10).zip([false, true].into_iter().cycle()) {
        let mut swarm = Swarm::new(vec![store("db", &["b"]), store("keys", &["a", "c"])], seed);
        set_stopped(&mut swarm, true);
        (swarm.full, swarm.nodes[1].is_ready) = (vec!["b"], !is_down);
        set_stopped(&mut swarm, false);
        swarm.run(finish);
        let db = &swarm.services[0];
        assert!(
            db.nodes().is_empty()
                && db.spec().labels.is_empty()
                && !swarm.services[1].lacks_tasks()
        );
        assert_eq!(db.spec().task_template.constraints(), ["node.id==b"]);
        assert_eq!(
            db.history[0].status.message, "queued",
            "Swarm would never schedule it"
        );
    }
}

#[test]
fn a_service_that_is_constrained_to_its_node_pauses_none() {
    let mut db = store("db", &["b"]);
    db.service.spec.task_template.placement =
        from_value(json!({"Constraints": ["node.id==b"]})).unwrap();
    let all = [db];
    let mut swarm = after_pause(&all, 0);
    swarm.run(finish);
    assert_restored(&swarm, &all);
    assert_eq!(swarm.windows, 0);
}

#[test]
fn an_unparked_service_restarts_on_its_node_without_us() {
    for seed in 0..10 {
        let mut swarm = after_pause(&[store("db", &["b"])], seed);
        swarm.run(unpark);
        assert_eq!(swarm.services[0].history.len(), 3, "it was restarted");
        swarm.crash(2);
        assert_eq!(swarm.services[0].nodes(), ["b"].into());
    }
}

#[test]
fn a_task_keeps_running_while_an_operator_has_paused_its_node() {
    let all = [store("db", &["b"])];
    let mut swarm = Swarm::new(all.to_vec(), 0);
    swarm.run(first_step);
    swarm.nodes[1].is_active = false;
    swarm.run(next_step);
    assert_eq!(swarm.services[0].history, all[0].history);
    swarm.nodes[1].is_active = true;
    swarm.run(next_step);
    assert_restored(&swarm, &all);
}

#[test]
fn a_slot_that_is_added_meanwhile_gets_a_home_too() {
    let all = [store("db", &["b", "c"])];
    for seed in 0..10 {
        let mut swarm = Swarm::new(vec![store("db", &["b"])], seed);
        swarm.run(first_step);
        swarm.services[0].service.spec.set_replicas(2);
        swarm.services[0].history.clone_from(&all[0].history);
        swarm.run(next_step);
        assert_restored(&swarm, &all);
    }
}

#[test]
fn a_replica_whose_node_is_down_never_takes_another_ones_volume() {
    let all = [store("keys", &["a", "b"])];
    for seed in 0..10 {
        let mut swarm = Swarm::new(all.to_vec(), seed);
        set_stopped(&mut swarm, true);
        swarm.nodes[1].is_ready = false;
        set_stopped(&mut swarm, false);
        swarm.run(unpark);
        swarm.run(finish);
        assert_eq!(swarm.services[0].running_tasks().count(), 1);
        swarm.nodes[1].is_ready = true;
        swarm.run(next_step);
        assert_restored(&swarm, &all);
    }
}

#[test]
fn a_task_that_strays_between_two_turns_is_withdrawn() {
    let mut keys = store("keys", &["a", "b"]);
    assert!(advance(&mut keys, first_step).unwrap() && advance(&mut keys, next_step).unwrap());
    let nodes = nodes();
    keys.service.spec = Steering::of(&keys, &nodes)
        .unwrap()
        .turn()
        .unwrap()
        .spec()
        .clone();
    keys.history[0] = ServiceTask {
        slot: 2,
        spec: keys.spec().task_template.clone(),
        ..task("c", "ready", "")
    };
    let Need::Update(update) = Steering::of(&keys, &nodes).unwrap().need().unwrap() else {
        panic!("the task would start without its data");
    };
    assert_eq!(update.spec().task_template.constraints(), ["node.id!=c"]);
}

#[test]
fn a_steered_task_with_data_stops_before_its_successor_starts() {
    let mut db = store("db", &["b"]);
    db.service.spec.update_config = from_value(json!({"Order": "start-first"})).unwrap();
    assert!(advance(&mut db, first_step).unwrap() && advance(&mut db, next_step).unwrap());
    let turn = Steering::of(&db, &nodes()).unwrap().turn().unwrap();
    assert_eq!(
        turn.spec().update_config.as_ref().unwrap().order,
        "stop-first"
    );
}

#[test]
fn a_pending_task_without_data_is_left_to_swarms_scheduler() {
    let mut web = store("web", &["b"]);
    web.service.spec.task_template.container_spec.mounts.clear();
    web.history[0].spec.container_spec.mounts.clear();
    let mut swarm = Swarm::new(vec![web], 0);
    set_stopped(&mut swarm, true);
    swarm.full = vec!["a", "b", "c"];
    set_stopped(&mut swarm, false);
    swarm.run(finish);
    let web = &swarm.services[0];
    assert!(web.spec().labels.is_empty() && web.spec().task_template.constraints().is_empty());
    assert_eq!(web.history[0].spec, web.spec().task_template);
    assert_eq!(
        web.history[0].status.message, "queued",
        "Swarm would never schedule it"
    );
}
