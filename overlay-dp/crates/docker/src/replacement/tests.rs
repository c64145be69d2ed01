//! Replacements without Docker.

use std::time::{Duration, SystemTime};

use overlay_docker_api::{Mount, ServiceTask, TaskState};
use serde_json::{from_value, json};

use super::restart::{first_step, next_step};
use super::*;

mod steering;
mod swarm;

fn nodes() -> [Node; 3] {
    ["a", "b", "c"].map(|id| Node {
        id: id.to_owned(),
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

/// Takes one step of a restart, as a manager that knows nothing else. Returns false if there is no update.
fn advance(
    db: &mut Workload,
    step: for<'w> fn(&'w Workload, &[Node]) -> Result<Step<'w>>,
) -> Result<bool> {
    let Step::Update(update) = step(db, &nodes())? else {
        return Ok(false);
    };
    let spec = update.spec().clone();
    db.service.previous_spec = std::mem::replace(&mut db.service.spec, spec);
    db.service.update_status.state.clear();
    Ok(true)
}

/// The database with a constraint for its node, which makes its restart an ordinary update.
fn pinned() -> Workload {
    let mut db = database();
    db.service.spec.task_template.placement =
        from_value(json!({"Constraints": ["node.id==b"]})).unwrap();
    db
}

/// That database after the update that replaces its task.
fn restarting() -> Workload {
    let mut db = pinned();
    assert!(advance(&mut db, first_step).unwrap() && advance(&mut db, next_step).unwrap());
    db
}

#[test]
fn a_restart_lasts_until_the_successor_runs() {
    let mut db = restarting();
    for (spec, counter) in [(&db.service.previous_spec, 0), (db.spec(), 1)] {
        assert_eq!(spec.task_template.constraints(), ["node.id==b"]);
        assert_eq!(spec.task_template.force_update, counter);
    }
    assert!(!advance(&mut db, next_step).unwrap());
    db.history[0].spec.force_update = 1;
    db.history[0].status.state = TaskState::Starting;
    assert!(!advance(&mut db, next_step).unwrap());
    db.history[0].status.state = TaskState::Running;
    assert_eq!(
        [(); 3].map(|()| advance(&mut db, next_step).unwrap()),
        [true, true, false]
    );
    let mut expected = pinned().service.spec;
    expected.task_template.force_update = 1;
    assert_eq!([db.spec(), &db.service.previous_spec], [&expected; 2]);
}

#[test]
fn a_paused_restart_goes_on_with_its_constraints() {
    let mut db = restarting();
    db.service.update_status.state = "paused".to_owned();
    assert!(advance(&mut db, next_step).unwrap());
    assert_eq!(db.spec(), restarting().spec());
}

#[test]
fn a_restart_that_swarm_has_rolled_back_ends() {
    let mut db = restarting();
    db.service.spec = std::mem::take(&mut db.service.previous_spec);
    db.service.update_status.state = "rollback_completed".to_owned();
    assert!(advance(&mut db, next_step).unwrap());
    assert_eq!(db.spec(), pinned().spec());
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
            db.survey.insert(node.id, (*seconds > 0).then_some(time));
        }
        let wanted = DataLocation {
            homes: expected.iter().map(|node| (1, node.to_string())).collect(),
            is_guess,
        };
        assert_eq!(db.data_location(&nodes()), wanted, "{survey:?}");
        assert_eq!(
            db.risks(&nodes(), Method::Pause).len(),
            usize::from(is_guess)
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
fn a_restart_that_release_0_7_0_has_begun_is_completed() {
    let saved = r#"{"network":"","constraints":["node.id==b"],"update_config":null,"traefik":null,"stopped":null,"is_restarted":true}"#;
    let mut db = pinned();
    db.service.spec.labels = [(SAVED_LABEL.to_owned(), saved.to_owned())].into();
    assert!(advance(&mut db, next_step).unwrap());
    assert_eq!(db.spec(), database().spec());
}

#[test]
fn a_service_that_release_0_8_0_has_stopped_has_its_own_settings() {
    let stored = include_str!("../../../../../tests/released/32db2f02/swarm-service.json");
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
