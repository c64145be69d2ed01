//! `verify`

use anyhow::{Result, bail};
use overlay_api::Instance;
use overlay_api::admin::VerifyRequest;
use overlay_api::all_hosts::HostFindings;
use overlay_api::client::post;
use overlay_api::findings::Finding;

use super::visible::visible;
use super::{fail_if_any, podman, print, render};

/// The last line without `--all-hosts`.
pub const ONE_HOST: &str = "Only this host was checked: on a manager, add --all-hosts.";

/// Returns an error if there are differences that were not repaired.
pub async fn this_host(instance: &Instance, json: bool, repair: bool) -> Result<()> {
    let mut found: Vec<Finding> = post(instance, "/v1/verify", &VerifyRequest { repair }).await?;
    found.extend(podman::ignored_labels(instance).await.unwrap_or_default());
    print(json, &found, || {
        format!("{}\n{ONE_HOST}", render::admin::findings(&found))
    })?;
    fail_for(found.iter())
}

/// Also returns an error if a host was not checked.
pub async fn all_hosts(instance: &Instance, json: bool, repair: bool) -> Result<()> {
    let hosts = request_all(instance, repair).await?;
    print(json, &hosts, || hosts.iter().map(describe).collect())?;
    let unchecked = hosts.iter().filter(|host| host.unchecked.is_some());
    let unchecked = Vec::from_iter(unchecked.map(|host| &*host.host));
    if !unchecked.is_empty() {
        bail!("not checked: {}", unchecked.join(", "));
    }
    fail_for(hosts.iter().flat_map(|host| &host.findings))
}

/// Has this host's agent ask all of them.
pub async fn request_all(instance: &Instance, repair: bool) -> Result<Vec<HostFindings>> {
    post(instance, "/v1/cluster/verify", &VerifyRequest { repair }).await
}

fn describe(host: &HostFindings) -> String {
    let mut lines = Vec::new();
    if let Some(reason) = &host.unchecked {
        lines.push(format!("NOT CHECKED: {reason}"));
    }
    for finding in &host.findings {
        lines.push(finding.line() + if finding.repaired { " (repaired)" } else { "" });
    }
    if lines.is_empty() {
        lines.push("no differences".to_owned());
    }
    for warning in &host.warnings {
        lines.push(format!("warning: {}", warning.line()));
    }
    lines
        .iter()
        .map(|line| format!("{}: {}\n", host.host, visible(line, &[])))
        .collect()
}

fn fail_for<'a>(findings: impl Iterator<Item = &'a Finding>) -> Result<()> {
    let left = findings.filter(|finding| !finding.repaired);
    fail_if_any(left.count(), "difference")
}
