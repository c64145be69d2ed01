//! Puts the hosts' parts of `doctor --report` together, and writes it.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use anyhow::{Context as _, Result};
use futures_util::{StreamExt as _, stream};
use overlay_api::Instance;
use overlay_api::admin::HostInfo;
use overlay_api::client::get;
use overlay_api::doctor::{Check, Level};

use crate::visible::visible;

/// The file name that stands for standard output.
pub const STDOUT: &str = "-";
/// How many hosts are asked at a time.
const CONCURRENCY: usize = 32;

/// Returns the hosts' parts, with the host's name before each line. Adds a problem for each one that is missing.
pub async fn of_hosts(instance: &Instance, hosts: &[HostInfo], checks: &mut Vec<Check>) -> String {
    let fetch = async |host: &HostInfo| {
        get::<String>(instance, &format!("/v1/hosts/{}/report", host.id)).await
    };
    let parts: Vec<_> = stream::iter(hosts)
        .map(fetch)
        .buffered(CONCURRENCY)
        .collect()
        .await;
    let mut text = String::new();
    for (HostInfo { name, .. }, part) in hosts.iter().zip(parts) {
        match part {
            Ok(part) => text.extend(part.lines().map(|line| format!("{name}: {line}\n"))),
            Err(error) => checks.push(Check::new(
                "report",
                Level::Problem,
                format!("{name}: NOT INCLUDED: {error:#}"),
            )),
        }
    }
    text
}

/// Writes the report to a new file that only its owner can read. `checks` is `doctor`'s output.
pub fn write(path: &Path, checks: &str, hosts: &str) -> Result<()> {
    let text = format!(
        "overlay-dp {}\n\n## doctor\n{checks}\n{hosts}",
        env!("CARGO_PKG_VERSION")
    );
    let text = overlay_cluster::redact(&text);
    let text = visible(&text, &['\n', '\t']);
    if path == STDOUT {
        return Ok(std::io::stdout().write_all(text.as_bytes())?);
    }
    let file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path);
    let written = file.and_then(|mut file| file.write_all(text.as_bytes()));
    written.with_context(|| format!("can't create {}", path.display()))
}
