//! Finds the fields of a configuration that have no effect. They don't stop a container.

use serde_json::Value;

use super::config::FIELDS;

/// Fields that are for the runtime, or only describe the container.
const WITHOUT_MEANING: [&str; 7] = [
    "type",
    "capabilities",
    "cniVersions",
    "disableCheck",
    "disableGC",
    "cgroupPath",
    "io.kubernetes.cri.pod-annotations",
];
/// Switches of the `bridge` plugin, for things that a network with egress always does.
const ALWAYS_ON: [&str; 5] = [
    "ipMasq",
    "isGateway",
    "isDefaultGateway",
    "hairpinMode",
    "macspoofchk",
];

/// Describes them, one line each.
pub fn fields(config: &Value) -> Vec<String> {
    let runtime = &config["runtimeConfig"];
    let objects = [config, runtime, &runtime["bandwidth"]].into_iter();
    let is_ignored = |(name, value): &(&String, &Value)| {
        let is_in = |list: &[&str]| list.iter().any(|known| known.eq_ignore_ascii_case(name));
        let is_met = is_in(&ALWAYS_ON) && **value == true;
        !(is_met || is_in(&FIELDS) || is_in(&WITHOUT_MEANING) || name.starts_with("cni.dev/"))
    };
    let ignored = objects
        .filter_map(Value::as_object)
        .flatten()
        .filter(is_ignored);
    ignored
        .map(|(name, _)| {
            format!(
                "has the field '{}', which has no effect",
                name.escape_debug()
            )
        })
        .collect()
}
