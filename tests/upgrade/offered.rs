//! What people and their scripts use of a version: commands, options, fields of `--json`, metrics.

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Context, Result};
use overlay_lab::Host;
use serde_json::Value;

/// All commands that only tell something, of what the test has made.
const TELLING: [&str; 19] = [
    "status",
    "host ls",
    "host inspect host1",
    "cluster status",
    "token show",
    "key ls",
    "network ls",
    "network inspect uber-net",
    "container ls",
    "service ls",
    "service inspect web",
    "policy ls",
    "policy inspect http",
    "policy default",
    "vtep ls",
    "fdb show",
    "mdb show",
    "trace test.1 test.2",
    "verify",
];

/// One line for each thing that a host's version offers now.
pub fn offered(host: &Host) -> Result<BTreeSet<String>> {
    let mut all = BTreeSet::new();
    options(&host.overlay("completion bash")?, &mut all);
    for line in TELLING {
        let told = host.overlay_json(line)?;
        fields(&format!("{line} --json:"), &told, &mut all);
    }
    metrics(host, &mut all)?;
    Ok(all)
}

/// What [`offered`] has returned for each release, so that none of them has to be built to be compared.
pub fn recorded() -> Result<BTreeSet<String>> {
    let releases = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/released");
    let mut all = BTreeSet::new();
    for release in fs::read_dir(releases)? {
        let file = release?.path().join("interface.txt");
        let text = fs::read_to_string(&file).with_context(|| file.display().to_string())?;
        all.extend(text.lines().map(str::to_owned));
    }
    Ok(all)
}

/// The commands, their options, and the values that those take, as the completion script has them.
fn options(script: &str, all: &mut BTreeSet<String>) {
    let (mut command, mut option) = ("", "");
    for line in script.lines().map(str::trim) {
        if let Some(label) = line.strip_suffix(')')
            && !label.contains(' ')
        {
            if label.starts_with('-') {
                option = label;
            } else {
                (command, option) = (label, "");
            }
        }
        let quoted = line.split('"').nth(1).unwrap_or_default();
        if line.starts_with("opts=") || line.starts_with("COMPREPLY=($(compgen -W") {
            let words = quoted.split_whitespace();
            all.extend(words.map(|word| format!("{command} {option} {word}")));
        }
    }
}

fn fields(at: &str, value: &Value, all: &mut BTreeSet<String>) {
    match value {
        Value::Object(object) => {
            for (name, value) in object {
                let at = format!("{at}.{name}");
                fields(&at, value, all);
                all.insert(at);
            }
        }
        Value::Array(rows) => rows.iter().for_each(|row| fields(at, row, all)),
        _ => {}
    }
}

/// Their names and those of their labels.
fn metrics(host: &Host, all: &mut BTreeSet<String>) -> Result<()> {
    let body = host.metrics()?;
    for line in body.lines().filter(|line| !line.starts_with('#')) {
        let (name, labels) = line.split_once('{').unwrap_or((line, ""));
        let name = name.split(' ').next().unwrap_or_default();
        let labels = labels
            .split("\",")
            .filter_map(|label| label.split_once('='));
        let labels: Vec<&str> = labels.map(|(label, _)| label).collect();
        all.insert(format!("metric {name} {labels:?}"));
    }
    Ok(())
}
