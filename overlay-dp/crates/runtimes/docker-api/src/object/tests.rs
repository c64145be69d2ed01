//! Round trips of what real daemons have returned for services in each mode, and for their tasks and network.

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::{Blob, InNetwork, Network, ServiceTask, SwarmService};

const SAMPLES: [&str; 2] = [
    include_str!("../../samples/docker-20.10.json"),
    include_str!("../../samples/docker-28.json"),
];
/// The objects whose keys are data.
const MAPS: [&str; 4] = ["Labels", "Options", "DriverOpts", "Containers"];
/// The fields that are pointers in Docker's types, so that an empty value differs from a missing one.
const POINTERS: [&str; 6] = [
    "/Global",
    "/Replicas",
    "/Placement",
    "/StopGracePeriod",
    "/RestartPolicy/Delay",
    "/MaxAttempts",
];

#[test]
fn real_objects_lose_nothing() {
    check_samples(|_| {});
}

#[test]
fn invented_fields_survive_at_each_level() {
    check_samples(|object| invent(object, ""));
}

#[test]
fn the_samples_are_understood() {
    for sample in SAMPLES {
        let mut sample: Value = serde_json::from_str(sample).unwrap();
        let services: Vec<SwarmService> =
            serde_json::from_value(sample["services"].take()).unwrap();
        let spec = |name| {
            &services
                .iter()
                .find(|service| service.spec.name == name)
                .unwrap()
                .spec
        };
        assert_eq!(
            ["web", "off", "each"].map(|name| spec(name).replicas()),
            [Some(1), Some(0), None]
        );
        assert!(spec("job").is_job());
        let web = &spec("web").task_template;
        assert_eq!(web.restart_condition(), "on-failure");
        assert_eq!(web.constraints(), ["node.role==manager"]);
        assert_eq!(
            web.container_spec
                .mounts
                .iter()
                .filter(|mount| mount.stores_data())
                .count(),
            1
        );
        let tasks: Vec<ServiceTask> = serde_json::from_value(sample["tasks"].take()).unwrap();
        assert!(
            tasks
                .iter()
                .any(|task| task.is_running() && task.is_on(&web.networks[0].target))
        );
    }
}

#[test]
fn an_invented_state_survives() {
    let task = json!({"Status": {"State": "hibernating"}});
    assert_eq!(round_trip::<ServiceTask>(&task), task);
}

fn check_samples(change: fn(&mut Value)) {
    for sample in SAMPLES {
        let mut sample: Value = serde_json::from_str(sample).unwrap();
        for (kind, convert) in [
            (
                "services",
                round_trip::<SwarmService> as fn(&Value) -> Value,
            ),
            ("tasks", round_trip::<ServiceTask>),
            ("networks", round_trip::<Network>),
            ("configs", round_trip::<Blob>),
            ("endpoints", round_trip::<InNetwork>),
        ] {
            let objects = sample[kind].as_array_mut().unwrap();
            assert!(!objects.is_empty(), "{kind}");
            for object in objects {
                change(object);
                compare(object, &convert(object), kind);
            }
        }
    }
}

fn round_trip<T: Serialize + DeserializeOwned>(object: &Value) -> Value {
    json!(T::deserialize(object).unwrap())
}

fn invent(value: &mut Value, key: &str) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| invent(item, key)),
        Value::Object(fields) => {
            fields
                .iter_mut()
                .for_each(|(key, field)| invent(field, key));
            if !MAPS.contains(&key) {
                fields.insert(
                    "Invented".to_owned(),
                    json!({"List": [u64::MAX, -1, 0.5, null]}),
                );
                fields.insert("InventedZero".to_owned(), json!(0));
            }
        }
        _ => {}
    }
}

/// Checks that nothing was added, and that only empty values are gone that Docker reads as missing ones.
fn compare(before: &Value, after: &Value, path: &str) {
    match (before, after) {
        (Value::Object(before), Value::Object(after)) => {
            assert!(
                after.keys().all(|key| before.contains_key(key)),
                "{path}: {after:?}"
            );
            for (key, value) in before {
                let path = format!("{path}/{key}");
                let is_significant =
                    key.starts_with("Invented") || POINTERS.iter().any(|end| path.ends_with(end));
                match after.get(key) {
                    Some(kept) => compare(value, kept, &path),
                    None => assert!(is_empty(value) && !is_significant, "{path} is lost"),
                }
            }
        }
        (Value::Array(before), Value::Array(after)) if before.len() == after.len() => {
            before
                .iter()
                .zip(after)
                .for_each(|(before, after)| compare(before, after, path));
        }
        _ => assert_eq!(before, after, "{path}"),
    }
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Object(fields) => fields.values().all(is_empty),
        other => [json!(null), json!(false), json!(0), json!(""), json!([])].contains(other),
    }
}
