//! The stages and their order, without Docker.

use std::collections::BTreeMap;
use std::time::Duration;

use overlay_api::consent::RiskKind;
use overlay_docker::replacement::{Gate, Homes, SAVED_LABEL, Step, Workload};
use overlay_docker_api::{Network, Node, TaskState};
use serde_json::{Value, from_value, json};

use super::order::next_batch;
use super::rollout::{Patience, Rollout};
use super::service::names;
use super::stage::{Hop, Leg, Stage};

mod failures;
mod plans;

/// A service with one task on each of `nodes`, and `changes` at their paths.
fn service(name: &str, nodes: &[&str], changes: &[(&str, Value)]) -> Workload {
    let mut object = json!({ "Spec": {
        "Name": name, "Labels": {}, "Mode": {"Replicated": {"Replicas": nodes.len()}},
        "TaskTemplate": {
            "Placement": {"Constraints": ["node.role==worker"]},
            "Networks": [{"Target": "old", "Aliases": ["www"]}, {"Target": "other"}],
        },
    }});
    for (path, value) in changes {
        *path
            .split('/')
            .fold(&mut object, |object, key| &mut object[key]) = value.clone();
    }
    let task = |(slot, node)| json!({"Slot": slot, "NodeID": node, "DesiredState": "running", "Status": {"State": "running"}});
    Workload {
        service: from_value(object).unwrap(),
        history: from_value((1..).zip(nodes).map(task).collect()).unwrap(),
        ..Workload::default()
    }
}

fn nodes() -> [Node; 3] {
    ["a", "b", "c"].map(|id| Node {
        id: id.to_owned(),
        is_active: true,
        ..Node::default()
    })
}

/// The ways of the network `net` to its temporary network, and back.
fn hops() -> [Hop; 2] {
    let [old, temporary, new] = [
        ("old", "net"),
        ("temporary", "net-migration"),
        ("new", "net"),
    ]
    .map(|(id, name)| Network {
        id: id.to_owned(),
        name: name.to_owned(),
        ..Network::default()
    });
    [(old, temporary.clone()), (temporary, new)].map(|(from, to)| Hop {
        name: "net".to_owned(),
        from,
        to,
    })
}

fn leg(hops: &[Hop]) -> Leg<'_> {
    static NO_HOMES: BTreeMap<String, Homes> = BTreeMap::new();
    Leg {
        hops,
        has_traefik: true,
        may_repeat: false,
        pauses: false,
        homes: &NO_HOMES,
        initial: &[],
    }
}

/// Applies the updates of these stages. Returns the specs that have changed the networks.
fn pass(service: &mut Workload, hops: &[Hop], stages: &[Stage]) -> Vec<Value> {
    let mut restarts = Vec::new();
    for stage in stages {
        for attempt in 0.. {
            let Step::Update(update) = leg(hops).step(*stage, service, &nodes()).unwrap() else {
                break;
            };
            assert!(attempt < 2, "{stage:?} doesn't end");
            let spec = update.spec().clone();
            restarts.extend(
                (!spec.attachments().eq(service.spec().attachments())).then(|| json!(spec)),
            );
            service.service.previous_spec = std::mem::replace(&mut service.service.spec, spec);
        }
    }
    restarts
}

fn volume(source: &str) -> (&'static str, Value) {
    (
        "Spec/TaskTemplate/ContainerSpec/Mounts",
        json!([{"Type": "volume", "Source": source}]),
    )
}

fn stack() -> Vec<Workload> {
    vec![
        service("cache", &["a"], &[]),
        service("db", &["b"], &[volume("data")]),
        service(
            "files",
            &["a", "b"],
            &[
                volume("files"),
                ("Spec/UpdateConfig", json!({"Order": "start-first"})),
            ],
        ),
        service(
            "proxy",
            &["a", "b"],
            &[
                ("Spec/Mode", json!({"Global": {}})),
                ("Spec/TaskTemplate/ContainerSpec/Image", json!("traefik:3")),
            ],
        ),
        service(
            "shop",
            &["a", "b"],
            &[("Spec/Labels/traefik.swarm.network", json!("net"))],
        ),
        service(
            "wiki",
            &["a", "b"],
            &[("Spec/Labels/traefik.enable", json!("true"))],
        ),
    ]
}

/// The specs with which a service's tasks are replaced. After each stage, the migration starts over.
fn migrate(service: &mut Workload, pauses: bool) -> Vec<Value> {
    let mut restarts = Vec::new();
    for (hop, stages) in hops().chunks(1).zip(Stage::all(pauses)) {
        for last in 0..stages.len() {
            restarts.extend(pass(service, hop, &stages[..=last]));
        }
    }
    restarts
}

#[test]
fn only_the_network_changes_and_a_rollback_changes_nothing() {
    for (pauses, updates) in [(false, 4), (true, 2)] {
        for mut service in stack() {
            let mut expected = service.spec().clone();
            expected.task_template.networks[0].target = "new".to_owned();
            assert_eq!(migrate(&mut service, pauses).len(), updates);
            assert_eq!(
                [service.spec(), &service.service.previous_spec],
                [&expected; 2]
            );
        }
    }
}

#[test]
fn a_pause_keeps_the_replicas_and_starts_tasks_with_their_own_placement() {
    for mut service in stack() {
        let given = json!(service.spec());
        let [stopped, started] = &migrate(&mut service, true)[..] else {
            panic!("a pause has two updates");
        };
        assert_eq!([&stopped["Mode"], &started["Mode"]], [&given["Mode"]; 2]);
        assert_eq!(
            stopped["TaskTemplate"]["Placement"]["Constraints"][1],
            "node.id==stopped-for-migration"
        );
        assert_eq!(
            stopped["UpdateConfig"],
            json!({"Order": "stop-first", "FailureAction": "continue"})
        );
        assert_eq!(
            started["TaskTemplate"]["Placement"],
            given["TaskTemplate"]["Placement"]
        );
    }
}

#[test]
fn a_task_stops_first_if_the_next_one_needs_its_place() {
    let port = (
        "Spec/EndpointSpec/Ports",
        json!([{"PublishMode": "host", "PublishedPort": 80}]),
    );
    for (change, order) in [
        (port, "stop-first"),
        (
            ("Spec/TaskTemplate/Placement/MaxReplicas", json!(1)),
            "stop-first",
        ),
        (volume("data"), "start-first"),
    ] {
        let mut service = service(
            "web",
            &["a"],
            &[change, ("Spec/UpdateConfig/Order", json!("start-first"))],
        );
        assert_eq!(
            migrate(&mut service, false)[0]["UpdateConfig"]["Order"],
            order
        );
    }
}

#[test]
fn traefik_is_told_the_network_that_old_and_new_tasks_share() {
    for (index, label) in [(4, "traefik.swarm.network"), (5, "traefik.docker.network")] {
        let specs = migrate(&mut stack()[index], false);
        assert_eq!(
            Vec::from_iter(specs.iter().map(|spec| &spec["Labels"][label])),
            ["net", "net-migration", "net-migration", "net"]
        );
    }
}

#[test]
fn a_service_that_goes_down_is_updated_alone() {
    let all = stack();
    let batches = |stage| {
        let mut pending = Vec::from_iter(&all);
        Vec::from_iter(std::iter::from_fn(|| {
            let batch = names(next_batch(stage, pending.clone(), &[], Duration::ZERO));
            pending.retain(|service| !batch.contains(service.name()));
            (!batch.is_empty()).then_some(batch)
        }))
    };
    assert_eq!(
        batches(Stage::Disconnect),
        ["files", "cache", "db", "shop, wiki", "proxy"]
    );
    assert_eq!(
        batches(Stage::Start),
        ["db, files", "cache, shop, wiki", "proxy"]
    );
    assert_eq!(
        batches(Stage::Stop),
        ["cache, proxy, shop, wiki", "db, files"]
    );
    let mut starting = all[1].clone();
    starting.history[0].status.state = TaskState::Starting;
    for (stage, pending, busy, seconds, goes_on) in [
        (Stage::Connect, &all[0], &starting, 9999, false),
        (Stage::Stop, &all[1], &all[0], 9999, false),
        (Stage::Start, &all[3], &starting, 59, false),
        (Stage::Start, &all[3], &starting, 60, true),
        (Stage::Start, &all[3], &all[1], 0, true),
    ] {
        let batch = next_batch(stage, vec![pending], &[busy], Duration::from_secs(seconds));
        assert_eq!(
            batch.len(),
            usize::from(goes_on),
            "{stage:?} after {seconds} s"
        );
    }
}

#[test]
fn a_service_with_dockers_socket_stops_first_and_starts_last() {
    let socket = json!([{"Type": "bind", "Source": "/var/run/docker.sock", "ReadOnly": true}]);
    let cleaner = service(
        "cleaner",
        &["a"],
        &[("Spec/TaskTemplate/ContainerSpec/Mounts", socket)],
    );
    let mut all = stack();
    for (stage, is_first) in [
        (Stage::Stop, true),
        (Stage::Start, false),
        (Stage::Connect, false),
    ] {
        for other in &all {
            let batch = names(next_batch(
                stage,
                vec![&cleaner, other],
                &[],
                Duration::ZERO,
            ));
            assert_eq!(batch, if is_first { "cleaner" } else { other.name() });
        }
    }
    for (state, starts) in [(TaskState::Preparing, false), (TaskState::Starting, true)] {
        all[0].history[0].status.state = state;
        let batch = next_batch(
            Stage::Start,
            vec![&cleaner],
            &[&all[0]],
            Duration::from_secs(500),
        );
        assert_eq!(batch.len(), usize::from(starts));
    }
}

#[test]
fn replicas_that_fill_their_nodes_never_stop_together() {
    let placement = ("Spec/TaskTemplate/Placement", json!({"MaxReplicas": 1}));
    let mut store = service(
        "store",
        &["a", "b", "c"],
        &[volume("rows"), placement.clone()],
    );
    let specs = migrate(&mut store, true);
    assert_eq!(specs.len(), 2);
    for spec in specs {
        assert_eq!(
            (&spec["TaskTemplate"]["Placement"], &spec["UpdateConfig"]),
            (&placement.1, &Value::Null)
        );
    }
}

#[test]
fn a_rolling_migration_leaves_the_update_settings_alone() {
    let config = json!({"Parallelism": 1, "Order": "start-first", "FailureAction": "rollback"});
    let mut site = service(
        "site",
        &["a", "b"],
        &[("Spec/UpdateConfig", config.clone())],
    );
    assert!(
        migrate(&mut site, false)
            .iter()
            .all(|spec| spec["UpdateConfig"] == config)
    );
}

#[test]
fn somebody_elses_change_holds_up_or_ends_a_services_migration() {
    let (hops, homes) = (hops(), [("db".to_owned(), Homes::new())].into());
    let leg = Leg {
        homes: &homes,
        ..leg(&hops[..1])
    };
    let placement = (
        "Spec/TaskTemplate/Placement/Constraints",
        json!(["node.id==b"]),
    );
    let mut db = service("db", &["b"], &[volume("rows"), placement]);
    pass(&mut db, &hops[..1], &[Stage::Prepare]);
    let outcome = |db: &Workload| match leg.step(Stage::Connect, db, &nodes()) {
        Ok(step) => format!("{step:?}"),
        Err(error) => error.to_string(),
    };
    assert!(outcome(&db).starts_with("Update"));
    let mut released = db.clone();
    released.service.spec.task_template.container_spec.image = "broken".to_owned();
    for (state, words) in [("updating", "Wait"), ("paused", "has failed")] {
        released.service.update_status.state = state.to_owned();
        assert!(outcome(&released).contains(words), "{}", outcome(&released));
    }
    db.service.spec.task_template.placement = None;
    assert!(outcome(&db).contains("no longer pinned"));
}

#[test]
fn a_task_that_runs_once_is_refused() {
    let condition = |name: &str| ("Spec/TaskTemplate/RestartPolicy/Condition", json!(name));
    let risks = |service: &Workload| Vec::from_iter(service.repetition().map(|risk| risk.kind));
    assert_eq!(
        risks(&service("bills", &["a"], &[condition("none")])),
        [RiskKind::RepeatedTasks]
    );
    assert_eq!(risks(&service("bills", &[], &[condition("none")])), []);
    let mut setup = service(
        "setup",
        &["a"],
        &[
            condition("on-failure"),
            ("Spec/Mode", json!({"Global": {}})),
        ],
    );
    assert_eq!(risks(&setup), []);
    setup
        .history
        .push(from_value(json!({"NodeID": "b", "Status": {"State": "complete"}})).unwrap());
    assert_eq!(risks(&setup), [RiskKind::RepeatedTasks]);
}

#[test]
fn a_finished_service_that_a_deployment_has_run_again_still_counts_as_finished() {
    let condition = (
        "Spec/TaskTemplate/RestartPolicy/Condition",
        json!("on-failure"),
    );
    let (hops, mut setup) = (&hops()[..1], service("setup", &["a"], &[condition]));
    pass(&mut setup, hops, &[Stage::Prepare]);
    setup.history[0].status.state = TaskState::Complete;
    assert!(leg(hops).step(Stage::Stop, &setup, &nodes()).is_err());
    let initial = &[setup.clone()];
    let step = Leg {
        initial,
        ..leg(hops)
    }
    .step(Stage::Stop, &setup, &nodes());
    let Ok(Step::Update(update)) = step else {
        panic!("{step:?}");
    };
    setup.service.spec = update.spec().clone();
    assert!(setup.is_held_as_finished());
}

#[test]
fn a_finished_service_only_gets_its_spec_back_once_its_new_task_is_complete() {
    for (pauses, is_complete) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut setup = service(
            "setup",
            &["a"],
            &[(
                "Spec/TaskTemplate/RestartPolicy/Condition",
                json!("on-failure"),
            )],
        );
        let (task, hops) = (&mut setup.history[0], hops());
        (task.status.state, task.desired_state) = (TaskState::Complete, TaskState::Shutdown);
        let [there, back] = Stage::all(pauses);
        let mut specs = pass(&mut setup, &hops[..1], there);
        specs.extend(pass(&mut setup, &hops[1..], &back[..back.len() - 1]));
        assert_eq!(specs.len(), 2);
        assert!(specs.iter().all(|spec| {
            spec["TaskTemplate"]
                .to_string()
                .contains("stopped-for-migration")
        }));
        if is_complete {
            let update = Gate::of(&setup)
                .unwrap()
                .enter(&nodes()[0], |_| {})
                .unwrap();
            setup.service.spec = update.spec().clone();
            setup.history[0].spec = setup.spec().task_template.clone();
        }
        pass(&mut setup, &hops[1..], &[Stage::Finish]);
        assert_eq!(setup.spec().replicas(), Some(1));
        let expected = ["node.role==worker", "node.id==stopped-for-migration"];
        assert_eq!(
            setup.spec().task_template.constraints(),
            &expected[..if is_complete { 1 } else { 2 }]
        );
    }
}

#[test]
fn a_service_may_only_lack_tasks_during_an_update() {
    for (running, state, is_refused) in [
        (2, "", false),
        (0, "", true),
        (1, "paused", true),
        (1, "updating", false),
    ] {
        let mut service = service("web", &["a", "b"], &[("UpdateStatus/State", json!(state))]);
        service.history.truncate(running);

        assert_eq!(service.failure().is_some(), is_refused, "{service:?}");
    }
}

#[test]
fn a_service_moves_on_all_its_networks_in_the_same_updates() {
    let [first, _] = hops();
    let mut second = first.clone();
    (second.from.id, second.to.id) = ("other".to_owned(), "other-temporary".to_owned());
    let specs = pass(&mut stack()[0], &[first, second], Stage::all(false)[0]);
    assert_eq!(specs.len(), 2);
    let expected =
        json!([{"Target": "temporary", "Aliases": ["www"]}, {"Target": "other-temporary"}]);
    assert_eq!(specs[1]["TaskTemplate"]["Networks"], expected);
}

#[test]
fn a_pause_that_release_0_6_0_has_begun_is_completed() {
    let saved = r#"{"constraints":["node.id==b"],"network":"net","stopped":1,"traefik":null,
        "update_config":{"MaxFailureRatio":0,"Order":"start-first","Parallelism":2}}"#;
    let mut db = service(
        "db",
        &["b"],
        &[
            (&format!("Spec/Labels/{SAVED_LABEL}"), json!(saved)),
            ("Spec/Mode/Replicated/Replicas", json!(0)),
            (
                "Spec/TaskTemplate",
                json!({"Placement": {"Constraints": ["node.id==b"]}, "Networks": [{"Target": "temporary"}]}),
            ),
        ],
    );
    pass(&mut db, &hops()[1..], Stage::all(true)[1]);
    let expected = json!({
        "Name": "db",
        "Mode": {"Replicated": {"Replicas": 1}},
        "TaskTemplate": {"Placement": {}, "Networks": [{"Target": "new"}]},
        "UpdateConfig": {"MaxFailureRatio": 0, "Order": "start-first", "Parallelism": 2},
    });
    assert_eq!(json!(db.spec()), expected);
}
