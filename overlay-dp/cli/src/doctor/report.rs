//! `doctor --report`. It reads no file of the state directory, and no route of the API with secrets.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use anyhow::{Context as _, Result};
use hyper::Method;
use overlay_api::Instance;
use overlay_api::client::{agent_runs, call};
use serde_json::Value;

use super::machine::output;
use crate::visible::visible;

const COMMANDS: [&str; 8] = [
    "uname -a",
    "ip -details -stats address",
    "ip route show table all",
    "ip -6 route show table all",
    "ip rule",
    "ss -lntup",
    "nft --terse list ruleset",
    "journalctl --unit overlay-dp --lines 1000 --no-pager --output short-iso",
];
const ROUTES: [&str; 7] = [
    "status", "cluster", "hosts", "vteps", "networks", "services", "policies",
];

/// Writes the report to a new file that only its owner can read. `checks` is `doctor`'s output.
pub(super) async fn write(instance: &Instance, path: &Path, checks: &str) -> Result<()> {
    let mut text = format!("overlay-dp {}\n", env!("CARGO_PKG_VERSION"));
    let mut add = |title: &str, body: Option<String>| {
        let body = body.unwrap_or_else(|| "not available".to_owned());
        text.extend(["\n## ", title, "\n", body.trim_end(), "\n"]);
    };
    add("doctor", Some(checks.to_owned()));
    add(
        "/etc/os-release",
        fs::read_to_string("/etc/os-release").ok(),
    );
    for line in COMMANDS {
        add(line, output(line).await);
    }
    if agent_runs(instance).await {
        for route in ROUTES.map(|name| format!("/v1/{name}")) {
            let answer: Result<Value> = call(instance, Method::GET, &route, None::<&()>).await;
            add(
                &route,
                Some(answer.map_or_else(|error| format!("{error:#}"), |it| format!("{it:#}"))),
            );
        }
    }
    let text = overlay_cluster::redact(&text);
    let file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path);
    let written =
        file.and_then(|mut file| file.write_all(visible(&text, &['\n', '\t']).as_bytes()));
    written.with_context(|| format!("can't create {}", path.display()))
}
