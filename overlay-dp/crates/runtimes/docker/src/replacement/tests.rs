//! Replacements without Docker.

use std::time::{Duration, SystemTime};

use overlay_docker_api::{Mount, Node, ServiceTask, TaskState};
use serde_json::{from_value, json};

use super::*;

fn nodes() -> [Node; 3] {
    ["a", "b", "c"].map(|id| Node {
        id: id.to_owned(),
        name: format!("node-{id}"),
        is_active: true,
        is_ready: true,
        ..Node::default()
    })
}

fn task(node: &str, state: &str, message: &str) -> ServiceTask {
    let status = json!({"State": state, "Message": message});
    from_value(json!({"Slot": 1, "NodeID": node, "Status": status})).unwrap()
}

/// One replica with a volume, which runs on node b.
fn database() -> Workload {
    let spec = json!({
        "Name": "db",
        "Mode": {"Replicated": {"Replicas": 1}},
        "TaskTemplate": {
            "Placement": {},
            "ContainerSpec": {"Mounts": [{"Type": "volume", "Source": "data"}], "Invented": 1},
        },
    });
    Workload {
        service: from_value(json!({"Spec": spec})).unwrap(),
        history: vec![task("b", "running", "started")],
        ..Workload::default()
    }
}

/// The database with a replica on each of these nodes.
fn store(homes: &[&str]) -> Workload {
    let mut store = database();
    store.service.spec.set_replicas(homes.len());
    let replica = |(slot, node): (u64, &&str)| ServiceTask {
        slot,
        ..task(node, "running", "started")
    };
    store.history = (1..).zip(homes).map(replica).collect();
    store
}

/// Stops or starts a service, and returns its spec.
fn set_stopped(workload: &mut Workload, stopped: Option<usize>) -> ServiceSpec {
    let replacement = Replacement {
        network: "net",
        may_repeat: false,
        insists: false,
        had_finished: false,
    };
    while let Step::Update(update) = replacement
        .replace_tasks(workload, |_, saved| saved.stopped = stopped)
        .unwrap()
    {
        workload.service.spec = update.spec().clone();
    }
    workload.spec().clone()
}

#[test]
fn the_printed_placement_pins_a_service() {
    for (homes, parallelism, options, lines) in [
        (
            &["b"][..],
            1,
            "--constraint-add node.hostname==node-b",
            json!({"Constraints": ["node.hostname==node-b"]}),
        ),
        (
            &["b", "b"],
            0,
            "--constraint-add node.hostname==node-b",
            json!({"Constraints": ["node.hostname==node-b"]}),
        ),
        (
            &["a", "b", "c"],
            1,
            "--replicas-max-per-node 1",
            json!({"MaxReplicas": 1}),
        ),
        (
            &["a", "b", "a", "b"],
            2,
            "--constraint-add 'node.hostname!=node-c' --replicas-max-per-node 2 --update-parallelism 1",
            json!({"Constraints": ["node.hostname!=node-c"], "MaxReplicas": 2}),
        ),
    ] {
        let mut store = store(homes);
        store.service.spec.update_config = from_value(json!({"Parallelism": parallelism})).unwrap();
        let text = store.missing_pin(&nodes()).unwrap().text;
        assert!(
            text.contains(&format!("run 'docker service update -d {options} db'")),
            "{text}"
        );
        let spec = &mut store.service.spec;
        spec.task_template.placement = from_value(lines).unwrap();
        if options.contains("parallelism") {
            assert!(!store.is_pinned(&nodes()));
            store.service.spec.update_config = None;
        }
        assert_eq!(store.missing_pin(&nodes()), None, "{homes:?}");
        assert_eq!(
            store.must_move_one_by_one(&nodes()),
            options.contains("max")
        );
    }
}

#[test]
fn uneven_replicas_have_no_pin_and_a_single_node_needs_none() {
    let mut uneven = store(&["a", "a", "b"]);
    uneven.service.spec.task_template.placement =
        from_value(json!({"Constraints": ["node.id!=c"], "MaxReplicas": 2})).unwrap();
    let text = uneven.missing_pin(&nodes()).unwrap().text;
    assert!(text.contains("one service for each node"), "{text}");
    assert_eq!(store(&["a", "a"]).missing_pin(&nodes()[..1]), None);
}

#[test]
fn a_hostname_that_two_nodes_have_pins_nothing() {
    let mut all = nodes();
    all[0].name = "NODE-B".to_owned();
    let text = database().missing_pin(&all).unwrap().text;
    assert!(
        text.ends_with(r#"{placement: {constraints: ["node.id==b"]}}"#),
        "{text}"
    );
}

fn read_only(kind: &str, source: &str) -> serde_json::Value {
    json!({"Type": kind, "Source": source, "ReadOnly": true})
}

#[test]
fn read_only_data_needs_no_pin_if_all_nodes_already_serve_it() {
    for (homes, mount, needs_pin) in [
        (&["a", "b", "c"][..], read_only("volume", "pages"), false),
        (&["a", "a", "b"], read_only("volume", "pages"), true),
        (
            &["a", "b", "c"],
            read_only("volume", "part-{{.Task.Slot}}"),
            true,
        ),
        (
            &["a", "b", "c"],
            json!({"Type": "volume", "Source": "rows"}),
            true,
        ),
    ] {
        let mut site = store(homes);
        site.service.spec.task_template.container_spec.mounts =
            vec![from_value(mount.clone()).unwrap()];
        assert_eq!(
            site.missing_pin(&nodes()).is_some(),
            needs_pin,
            "{homes:?} {mount}"
        );
    }
}

#[test]
fn only_local_data_or_a_local_image_needs_a_pin() {
    let nfs = json!({"DriverConfig": {"Options": {"type": "nfs"}}});
    for (mount, needs_pin) in [
        (json!({"Type": "bind", "Source": "/srv"}), true),
        (
            json!({"Type": "volume", "Source": "rows-{{.Task.Slot}}"}),
            true,
        ),
        (read_only("bind", "/srv"), true),
        (read_only("volume", "pages"), true),
        (read_only("bind", "/etc/nginx"), true),
        (read_only("bind", "/var/lib/docker/volumes/pages"), true),
        (read_only("bind", "/library"), true),
        (read_only("bind", "/etc/localtime"), false),
        (read_only("bind", "/sys/fs/cgroup"), false),
        (read_only("bind", "/var/lib/docker/"), false),
        (read_only("bind", "/run/docker.sock"), false),
        (json!({"Type": "bind", "Source": "/run/docker.sock"}), false),
        (
            json!({"Type": "bind", "Source": "/mnt/share", "Target": "/shared"}),
            false,
        ),
        (
            json!({"Type": "volume", "Source": "rows", "VolumeOptions": nfs}),
            false,
        ),
        (json!({"Type": "volume"}), false),
        (json!({"Type": "tmpfs"}), false),
    ] {
        let mut db = database();
        db.service.spec.task_template.container_spec.mounts =
            vec![from_value(mount.clone()).unwrap()];
        db.survey.remote_mounts.insert("/shared".to_owned());
        assert_eq!(db.missing_pin(&nodes()).is_some(), needs_pin, "{mount}");
        db.survey.is_image_local = true;
        assert!(db.missing_pin(&nodes()).is_some(), "{mount}");
    }
}

#[test]
fn a_pin_that_fills_the_nodes_keeps_updates_possible() {
    let mut store = store(&["a", "b", "c"]);
    store.service.spec.update_config =
        from_value(json!({"Parallelism": 2, "Order": "start-first"})).unwrap();
    let text = store.missing_pin(&nodes()).unwrap().text;
    let lines = "deploy: {placement: {max_replicas_per_node: 1}, update_config: {parallelism: 1, order: stop-first}}";
    assert!(
        text.contains(" --update-order stop-first db'") && text.ends_with(lines),
        "{text}"
    );
}

#[test]
fn a_new_slot_only_loses_data_if_each_slot_has_its_volume() {
    let mut store = store(&["a", "b"]);
    let homes = store.running_slots();
    store.history[1].slot = 3;
    assert_eq!(store.describe_lost_homes(&homes, &nodes()), None);
    store.service.spec.task_template.container_spec.mounts[0].source =
        "rows-{{.Task.Slot}}".to_owned();
    let text = store.describe_lost_homes(&homes, &nodes()).unwrap();
    assert!(text.contains("runs task 3 instead of task 2"), "{text}");
}

#[test]
fn a_release_that_finds_no_node_is_a_failure() {
    let mut db = database();
    db.service.update_status.state = "updating".to_owned();
    db.service.previous_spec.task_template.container_spec.image = "previous".to_owned();
    db.history.insert(0, task("", "pending", ""));
    db.history[0].status.err = "no suitable node".to_owned();
    db.history[0].desired_state = TaskState::Ready;
    assert_eq!(db.failure(), None);
    db.history[0].desired_state = TaskState::Running;
    assert!(
        db.failure()
            .unwrap()
            .ends_with("is stalled (no suitable node)")
    );
}

#[test]
fn a_task_that_we_have_stopped_is_no_failure() {
    // Each task has its node and its state, and the newest is first.
    for (tasks, is_prepared, expected) in [
        (&[("", "pending"), ("a", "running")][..], true, true),
        (&[("a", "starting"), ("a", "shutdown")], true, true),
        (
            &[("", "pending"), ("", "shutdown"), ("a", "shutdown")],
            true,
            true,
        ),
        (&[("a", "starting"), ("a", "shutdown")], false, false),
        (&[("a", "failed"), ("a", "shutdown")], true, false),
        (
            &[("", "pending"), ("a", "failed"), ("a", "shutdown")],
            true,
            false,
        ),
        (
            &[("", "pending"), ("", "shutdown"), ("a", "rejected")],
            true,
            false,
        ),
        (&[("a", "starting"), ("a", "complete")], true, false),
        (&[("", "pending"), ("silent", "running")], true, false),
        (&[("", "pending")], true, false),
        (&[], true, false),
    ] {
        let mut db = database();
        if is_prepared {
            set_stopped(&mut db, None);
        }
        let task = |(age, (node, state)): (usize, &(&str, &str))| {
            let desired = if age == 0 { "running" } else { "shutdown" };
            json!({"Slot": 1, "NodeID": node, "DesiredState": desired, "Status": {"State": state}})
        };
        db.history = from_value(tasks.iter().enumerate().map(task).collect()).unwrap();
        db.silent_nodes.insert("silent".to_owned());
        assert!(db.lacks_tasks(), "{tasks:?}");
        assert_eq!(db.failure().is_none(), expected, "{tasks:?}");
    }
}

#[test]
fn a_service_that_we_have_stopped_is_a_failure() {
    let mut db = database();
    set_stopped(&mut db, Some(1));
    db.history = from_value(json!([
        {"Slot": 1, "DesiredState": "running", "Status": {"State": "pending"}},
        {"Slot": 1, "NodeID": "a", "DesiredState": "shutdown", "Status": {"State": "shutdown"}},
    ]))
    .unwrap();

    assert_eq!(db.failure().unwrap(), "service 'db' runs 0 of 1 tasks");
}

#[test]
fn a_task_on_another_node_is_noticed() {
    let (mut store, homes) = (store(&["a", "b"]), store(&["a", "b"]).running_slots());
    assert_eq!(store.describe_lost_homes(&homes, &nodes()), None);
    store.history[1].node_id = "c".to_owned();
    let text = store.describe_lost_homes(&homes, &nodes()).unwrap();
    assert!(
        text.contains("task 2 of service 'db' runs on node-c now, but its data is on node-b"),
        "{text}"
    );
}

#[test]
fn a_setting_that_the_user_changes_in_a_pause_stays() {
    let own =
        json!({"Parallelism": 2, "Delay": 7, "FailureAction": "rollback", "Order": "start-first"});
    let mut db = database();
    db.service.spec.update_config = from_value(own).unwrap();
    let mut expected = db.spec().clone();
    set_stopped(&mut db, Some(1));
    for spec in [&mut db.service.spec, &mut expected] {
        let config = spec.update_config.as_mut().unwrap();
        (config.delay, config.monitor) = (9, 5);
    }
    assert_eq!(db.intended_spec(), expected);
}

#[test]
fn a_started_service_gets_its_update_settings_back_when_it_runs() {
    let (mut db, replacement) = (
        database(),
        Replacement {
            network: "net",
            may_repeat: false,
            insists: false,
            had_finished: false,
        },
    );
    let placeholder = set_stopped(&mut db, Some(1)).task_template;
    db.history = vec![ServiceTask {
        spec: placeholder,
        ..task("", "pending", "")
    }];
    assert_eq!(
        set_stopped(&mut db, None).update_config.unwrap().order,
        "start-first"
    );
    db.history.insert(0, task("b", "running", "started"));
    assert!(matches!(replacement.follow_up(&db).unwrap(), Step::Done));
    db.history[1].desired_state = TaskState::Shutdown;
    let Step::Update(update) = replacement.follow_up(&db).unwrap() else {
        panic!("the settings stay overridden");
    };
    assert_eq!(update.spec().update_config, None);
}

#[test]
fn a_long_restart_delay_makes_a_periodic_task_but_hides_no_failure() {
    for (seconds, last, is_periodic) in [
        (86_400, "complete", true),
        (86_400, "failed", false),
        (5, "complete", false),
    ] {
        let mut backup = database();
        backup.service.spec.task_template.restart_policy =
            from_value(json!({"Condition": "any", "Delay": seconds * 1_000_000_000_i64})).unwrap();
        backup.history = vec![task("b", "ready", ""), task("b", last, "started")];
        backup.history[0].desired_state = TaskState::Ready;
        assert_eq!(
            (backup.has_finished(), backup.failure().is_none()),
            (is_periodic, is_periodic)
        );
    }
}

/// Swarm would start the next run at once if a task ended while its predecessor still held the slot.
#[test]
fn a_periodic_task_only_starts_when_its_placeholder_is_gone() {
    let mut backup = database();
    backup.service.spec.task_template.restart_policy =
        from_value(json!({"Condition": "any", "Delay": 86_400_000_000_000_i64})).unwrap();
    let placeholder = set_stopped(&mut backup, Some(1)).task_template;
    backup.history = vec![ServiceTask {
        spec: placeholder,
        ..task("", "pending", "")
    }];
    let started = set_stopped(&mut backup, None);
    assert_eq!(started.update_config.unwrap().order, "stop-first");
}

#[test]
fn a_restart_changes_only_the_counter() {
    let (db, mut expected) = (database(), database().service.spec);
    expected.task_template.force_update = 1;
    assert_eq!(restart(&db).spec(), &expected);
}

#[test]
fn an_unsafe_restart_is_refused() {
    let refuses = |words: &str, change: &dyn Fn(&mut Workload)| {
        let mut db = database();
        change(&mut db);
        let error = review_restart(&db, &nodes())
            .map_or_else(|error| error.to_string(), |risks| risks[0].text.clone());
        assert!(error.contains(words), "{error}");
    };
    for (condition, state) in [
        ("none", "running"),
        ("none", "complete"),
        ("on-failure", "complete"),
    ] {
        refuses("would run it again", &|db| {
            db.service.spec.task_template.restart_policy =
                from_value(json!({"Condition": condition})).unwrap();
            db.history = vec![task("b", state, "")];
        });
    }
    refuses("could start it elsewhere", &|_| {});
    refuses("--update-order stop-first", &|db| {
        db.service.spec.update_config = from_value(json!({"Order": "start-first"})).unwrap();
        db.service.spec.task_template.placement =
            from_value(json!({"Constraints": ["node.id==b"], "MaxReplicas": 1})).unwrap();
    });
    refuses("the job", &|db| {
        db.service.spec.mode = from_value(json!({"GlobalJob": {}})).unwrap()
    });
    refuses("0 of 1", &|db| db.silent_nodes = ["b".to_owned()].into());
    refuses("being updated", &|db| {
        db.service.update_status.state = "updating".to_owned()
    });
    refuses("migration of net", &|db| {
        db.service.spec.labels =
            [(SAVED_LABEL.to_owned(), r#"{"network":"net"}"#.to_owned())].into();
    });
    let mut paused = nodes();
    paused[1].is_active = false;
    paused[1].name = "web 1;reboot".to_owned();
    let refusal = review_restart(&database(), &paused)
        .unwrap_err()
        .to_string();
    assert!(
        refusal.ends_with("takes no new tasks: run 'docker node update --availability active b'"),
        "{refusal}"
    );
}

#[test]
fn the_data_of_a_service_that_cant_start_is_found() {
    let (ran, was_stopped) = (
        task("b", "failed", "started"),
        task("a", "shutdown", "shutdown"),
    );
    // The survey has the time of each node's newest file, or 0 if it has none.
    for (older_tasks, survey, expected, is_guess) in [
        (vec![ran.clone()], &[][..], &["b"][..], false),
        (vec![was_stopped, ran], &[0], &["b"], false),
        (vec![], &[0, 5, 0], &["b"], false),
        (vec![], &[1, 5, 1], &["b"], true),
        (vec![], &[0, 5], &["b"], true),
        (vec![], &[0, 0, 0], &[], false),
        (vec![], &[], &[], true),
    ] {
        let mut db = database();
        db.history = [
            vec![task("c", "starting", ""), task("a", "failed", "starting")],
            older_tasks,
        ]
        .concat();
        for (node, seconds) in nodes().into_iter().zip(survey) {
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(*seconds);
            db.survey
                .changes
                .insert(node.id, (*seconds > 0).then_some(time));
        }
        let wanted = DataLocation {
            homes: expected.iter().map(|node| (1, node.to_string())).collect(),
            is_guess,
        };
        assert_eq!(db.data_location(&nodes()), wanted, "{survey:?}");
        assert_eq!(
            db.missing_pin(&nodes()).is_some(),
            is_guess || !expected.is_empty()
        );
    }
}

#[test]
fn only_data_ties_a_service_to_a_dead_node() {
    let mut db = database();
    db.silent_nodes.insert("b".to_owned());
    assert_eq!(
        db.data_location(&nodes()).homes,
        [(1, "b".to_owned())].into()
    );
    db.service.spec.task_template.container_spec.mounts =
        vec![Mount::bind("/run/docker.sock", "/docker")];
    assert_eq!(db.data_location(&nodes()), DataLocation::default());
}

#[test]
fn a_restart_removes_what_an_earlier_release_has_left() {
    let tied = r#"{"network":"","constraints":["node.id==b"],"update_config":null,"traefik":null,"stopped":null,"is_restarted":true}"#;
    let parked =
        r#"{"network":"(restart)","homes":{"1":"b"},"hold":{"is_parked":true},"pace":"One"}"#;
    for (label, placement) in [
        (tied, json!({"Constraints": ["node.id==b"]})),
        (parked, json!({"Platforms": [{"OS": "held-by-overlay-dp"}]})),
    ] {
        let mut db = database();
        db.service.spec.labels = [(SAVED_LABEL.to_owned(), label.to_owned())].into();
        db.service.spec.task_template.placement = from_value(placement).unwrap();
        assert_eq!(restart(&db).spec(), restart(&database()).spec());
        assert_eq!(review_restart(&db, &nodes()).unwrap().len(), 1);
    }
}

#[test]
fn a_service_that_release_0_8_0_has_stopped_has_its_own_settings() {
    let stored = include_str!("../../../../../../tests/released/32db2f02/swarm-service.json");
    let draft = saved::Draft::of(&serde_json::from_str(stored).unwrap()).unwrap();
    assert_eq!(
        (&*draft.saved.network, draft.saved.stopped),
        ("shop_default", Some(1))
    );
    assert_eq!(
        draft.spec.task_template.constraints(),
        ["node.role == worker"]
    );
    let update = draft.spec.update_config.unwrap();
    assert_eq!(
        (update.parallelism, update.delay, &*update.failure_action),
        (1, 7_000_000_000, "pause")
    );
}
