//! The stages and their order, without Docker.

use std::time::Duration;

use overlay_docker::client::Node;
use serde_json::{Value, json};

use super::rollout::next_batch;
use super::service::{Service, attachments, names};
use super::stage::{Leg, Stage};

/// A service with one task on each of `nodes`, and `changes` at their paths.
fn service(name: &str, nodes: &[&str], changes: &[(&str, Value)]) -> Service {
    let mut object = json!({"ServiceStatus": {"DesiredTasks": nodes.len()}, "Spec": {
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
    let task =
        |node| json!({"NodeID": node, "DesiredState": "running", "Status": {"State": "running"}});
    Service {
        object,
        tasks: nodes.iter().map(task).collect(),
    }
}

fn volume(source: &str) -> (&'static str, Value) {
    (
        "Spec/TaskTemplate/ContainerSpec/Mounts",
        json!([{"Type": "volume", "Source": source}]),
    )
}

fn stack() -> Vec<Service> {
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
fn migrate(service: &mut Service, pauses: bool) -> Vec<Value> {
    let networks = [
        ("old", "net"),
        ("temporary", "net-migration"),
        ("new", "net"),
    ]
    .map(|(id, name)| json!({"Id": id, "Name": name}));
    let (nodes, mut restarts) = (
        ["a", "b", "c"].map(|id| Node {
            id: id.to_owned(),
            ..Node::default()
        }),
        Vec::new(),
    );
    for (pair, stages) in networks.windows(2).zip(Stage::all(pauses)) {
        let leg = Leg {
            name: "net",
            from: &pair[0],
            to: &pair[1],
        };
        for stage in (0..stages.len()).flat_map(|last| &stages[..=last]) {
            for attempt in 0.. {
                let Some(spec) = leg.update(*stage, service, &stack(), &nodes) else {
                    break;
                };
                assert!(attempt < 2, "{stage:?} doesn't end");
                restarts.extend(
                    (!attachments(&spec).eq(attachments(service.spec()))).then(|| spec.clone()),
                );
                service.object["PreviousSpec"] =
                    std::mem::replace(&mut service.object["Spec"], spec);
            }
        }
    }
    restarts
}

#[test]
fn only_the_network_changes_and_a_rollback_changes_nothing() {
    for (pauses, updates) in [(false, 4), (true, 2)] {
        for mut service in stack() {
            let mut expected = service.spec().clone();
            expected["TaskTemplate"]["Networks"][0]["Target"] = json!("new");
            assert_eq!(migrate(&mut service, pauses).len(), updates);
            assert_eq!(
                [service.spec(), &service.object["PreviousSpec"]],
                [&expected; 2]
            );
        }
    }
}

#[test]
fn tasks_stay_with_their_volumes() {
    for pauses in [false, true] {
        for (index, constraint) in [
            (0, Value::Null),
            (1, json!("node.id==b")),
            (2, json!("node.id!=c")),
        ] {
            for spec in migrate(&mut stack()[index], pauses) {
                assert_eq!(
                    spec["TaskTemplate"]["Placement"]["Constraints"][1],
                    constraint
                );
                assert_ne!(spec["UpdateConfig"]["Order"], "start-first");
            }
        }
    }
    for (source, nodes, is_lost) in [
        ("data", 2, false),
        ("", 1, true),
        ("{{.Task.Slot}}", 1, false),
        ("{{.Task.Slot}}", 2, true),
    ] {
        assert_eq!(
            service("db", &["a", "b"][..nodes], &[volume(source)])
                .lost_data()
                .is_some(),
            is_lost,
            "{source}"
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
            let batch = names(next_batch(stage, pending.clone(), false, Duration::ZERO));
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
        ["cache, db, files, shop, wiki", "proxy"]
    );
    assert!(next_batch(Stage::Connect, Vec::from_iter(&all), true, Duration::MAX).is_empty());
    assert_eq!(
        next_batch(Stage::Start, vec![&all[3]], true, Duration::MAX).len(),
        1
    );
}

#[test]
fn a_task_that_runs_once_is_refused() {
    let condition = |name: &str| ("Spec/TaskTemplate/RestartPolicy/Condition", json!(name));
    assert!(
        service("bills", &["a"], &[condition("none")])
            .would_run_again()
            .is_some()
    );
    assert_eq!(
        service("bills", &[], &[condition("none")]).would_run_again(),
        None
    );
    let mut setup = service(
        "setup",
        &["a"],
        &[
            condition("on-failure"),
            ("Spec/Mode", json!({"Global": {}})),
        ],
    );
    assert_eq!(setup.would_run_again(), None);
    setup
        .tasks
        .push(json!({"NodeID": "b", "Status": {"State": "complete"}}));
    assert!(setup.would_run_again().is_some());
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
        service.tasks.truncate(running);
        assert_eq!(service.given_up().is_some(), is_refused);
        assert_eq!(service.unhealthy().is_some(), is_refused, "{service:?}");
    }
}
