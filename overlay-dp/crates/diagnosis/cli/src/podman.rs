//! Finds podman's containers with policies in their labels. podman shows no labels to a network plugin,
//! and can't run with the agent's privileges, so `verify` asks it itself.

use std::collections::BTreeMap;
use std::time::Duration;

use overlay_api::client::get;
use overlay_api::findings::{Code, Finding};
use overlay_api::{ContainerInfo, Instance};
use overlay_core::policy::labels::looks_like_ours;
use serde::Deserialize;
use tokio::process::Command;
use tokio::time::timeout;

/// How podman names network namespaces, with both netavark and CNI.
const NETNS_PREFIX: &str = "/netns-";
const TIMEOUT: Duration = Duration::from_secs(10);

/// An entry of `podman ps`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Listed {
    names: Vec<String>,
    labels: Option<BTreeMap<String, String>>,
}

/// Returns `None` if podman has attached no container here, or doesn't answer.
pub async fn ignored_labels(instance: &Instance) -> Option<Vec<Finding>> {
    let attached: Vec<ContainerInfo> = get(instance, "/v1/attachments").await.ok()?;
    attached
        .iter()
        .flat_map(|container| &container.local)
        .find(|local| local.netns.contains(NETNS_PREFIX))?;
    let listing = Command::new("podman")
        .args(["ps", "--format", "json"])
        .kill_on_drop(true)
        .output();
    findings(&timeout(TIMEOUT, listing).await.ok()?.ok()?.stdout)
}

fn findings(listing: &[u8]) -> Option<Vec<Finding>> {
    let finding = |Listed { names, labels }| {
        let (key, _) = labels?
            .into_iter()
            .find(|(key, value)| looks_like_ours(key, value))?;
        let problem = format!(
            "label {} has no effect, because podman shows no labels to network plugins: use 'overlay-dp policy add'",
            key.escape_debug()
        );
        let subject = format!("container {}", names.first()?);
        Some(Finding::new(Code::OptionIneffective, subject, problem))
    };
    let containers: Vec<Listed> = serde_json::from_slice(listing).ok()?;
    Some(containers.into_iter().filter_map(finding).collect())
}
