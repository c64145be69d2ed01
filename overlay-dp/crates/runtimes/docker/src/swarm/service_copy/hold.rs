//! Finds the settings with which the label `overlay-dp.hold` can't work.

use std::collections::BTreeMap;

use overlay_core::model::Balancing;

use crate::client::TaskSpec;
use crate::observer::HOLD;
use crate::options::parse_bool;

/// Traefik 3 has the first of these labels, and Traefik 2 the second.
const LBSWARM: [&str; 2] = ["traefik.swarm.lbswarm", "traefik.docker.lbswarm"];

/// Describes why a service with these labels and such tasks would lose connections although it is held.
pub fn hold_warnings(labels: &BTreeMap<String, String>, task: &TaskSpec) -> Vec<String> {
    let limit = labels.get(HOLD).map(|value| Balancing::parse_hold(value));
    let Some(Ok(limit @ 1..)) = limit else {
        return Vec::new();
    };
    let mut warnings = Vec::new();
    let check = task.container_spec.healthcheck.as_ref();
    let first_check = check.map_or(0, |check| check.time_to_first_check().as_secs());
    if first_check >= limit.into() {
        warnings.push(format!(
            "is held for {limit} s, but a new task has its first health check after {first_check} s: \
             shorten the check's interval, or raise {HOLD}"
        ));
    }
    let delay = task.restart_delay().as_secs();
    if delay >= limit.into() && task.restart_condition() != "none" {
        warnings.push(format!(
            "is held for {limit} s, but Swarm replaces a task that has crashed after {delay} s: \
             shorten the restart delay, or raise {HOLD}"
        ));
    }
    if is_bypassed_by_traefik(labels) {
        warnings.push(format!(
            "has the label {HOLD}, but Traefik connects to its tasks instead of its VIP: add the \
             label {}=true",
            LBSWARM[0]
        ));
    }
    warnings
}

/// Traefik ignores the case of its labels.
fn is_bypassed_by_traefik(labels: &BTreeMap<String, String>) -> bool {
    let mut is_routed = false;
    for (key, value) in labels {
        match (key.to_ascii_lowercase().as_str(), parse_bool(value)) {
            ("traefik.enable", Some(false)) => return false,
            (key, Some(true)) if LBSWARM.contains(&key) => return false,
            (key, _) => is_routed |= key.starts_with("traefik."),
        }
    }
    is_routed
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn warnings(labels: Value, check: Value) -> String {
        let task = from_value(json!({"ContainerSpec": {"Healthcheck": check}})).unwrap();
        hold_warnings(&from_value(labels).unwrap(), &task).join("\n")
    }

    #[test]
    fn the_first_health_check_must_come_within_the_limit() {
        const SECOND: i64 = 1_000_000_000;
        for (hold, check, is_late) in [
            ("30s", json!({}), true),
            ("31s", json!({}), false),
            ("0", json!({}), false),
            ("30s", Value::Null, false),
            ("30s", json!({"Test": ["NONE"]}), false),
            ("30s", json!({"Interval": 2 * SECOND}), false),
            ("30s", json!({"StartPeriod": 60 * SECOND}), false),
            ("5s", json!({"StartPeriod": 60 * SECOND}), true),
        ] {
            let found = warnings(json!({HOLD: hold}), check.clone());
            assert_eq!(
                found.contains("first health check"),
                is_late,
                "{hold} {check}"
            );
        }
    }

    #[test]
    fn traefik_must_use_the_vip() {
        for (key, value, is_bypassed) in [
            ("traefik.enable", "true", true),
            ("traefik.enable", "false", false),
            ("traefik.swarm.lbswarm", "false", true),
            ("traefik.swarm.lbswarm", "true", false),
            ("traefik.docker.LBSwarm", "true", false),
            ("other", "true", false),
        ] {
            let found = warnings(json!({HOLD: "30s", key: value}), Value::Null);
            assert_eq!(found.contains("lbswarm"), is_bypassed, "{key}={value}");
        }
        assert_eq!(warnings(json!({"traefik.enable": "true"}), json!({})), "");
    }
}
