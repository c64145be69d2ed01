//! Substitutes `$NAME`, `${NAME}` and `${NAME:-DEFAULT}`, as the program that deploys the file does.

mod compose;
mod swarm;

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use serde_json::Value;

use super::file::Deployer;

/// Sections whose values are never read, and may contain secrets or a shell's variables.
const SKIPPED: [&str; 5] = ["command", "entrypoint", "environment", "image", "volumes"];

/// Looks up a variable.
pub type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Substitutes the variables in the values of a file. Fails if `deployer` refuses one of those that are kept.
pub fn substitute(
    file: &mut Value,
    deployer: Deployer,
    environment: Environment<'_>,
    warnings: &mut BTreeSet<String>,
) -> Result<()> {
    if let Some(sections) = file.as_object_mut() {
        // Extensions only hold anchors, which the parser has copied to where they are used.
        sections.retain(|key, _| !key.starts_with("x-"));
    }
    let services = file
        .get_mut("services")
        .and_then(Value::as_object_mut)
        .into_iter()
        .flatten();
    for service in services.filter_map(|(_, service)| service.as_object_mut()) {
        service.retain(|key, _| !SKIPPED.contains(&key.as_str()));
        // A check's command is skipped too, unless it disables the check.
        if let Some(check) = service
            .get_mut("healthcheck")
            .and_then(|check| check.get_mut("test"))
            && check[0] != "NONE"
        {
            *check = Value::Null;
        }
    }
    substitute_below(file, deployer, environment, warnings)
}

/// The parser has limited the depth.
fn substitute_below(
    value: &mut Value,
    deployer: Deployer,
    environment: Environment<'_>,
    warnings: &mut BTreeSet<String>,
) -> Result<()> {
    match value {
        Value::String(text) => {
            *text = match deployer {
                Deployer::Swarm => swarm::expand(text, environment, warnings)?,
                Deployer::Compose => compose::expand(text, environment, warnings),
            }
        }
        Value::Array(list) => {
            for item in list {
                substitute_below(item, deployer, environment, warnings)?;
            }
        }
        Value::Object(mapping) => {
            for (key, item) in mapping {
                substitute_below(item, deployer, environment, warnings)
                    .with_context(|| key.clone())?;
            }
        }
        _ => {}
    }
    Ok(())
}

fn unset_warning(name: &str) -> String {
    format!("the variable {name} is not set, so it counts as empty")
}
