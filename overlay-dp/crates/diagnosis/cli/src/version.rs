//! `version`

use anyhow::Result;
use overlay_api::Instance;
use overlay_api::client::{agent_runs, agent_version};
use serde::Serialize;

use super::print;

/// They differ from an upgrade until the agent's restart.
#[derive(Serialize)]
struct Versions {
    client: &'static str,
    /// `None` if no agent answers.
    agent: Option<String>,
}

pub(super) async fn version(instance: &Instance, json: bool) -> Result<()> {
    let mut versions = Versions {
        client: env!("CARGO_PKG_VERSION"),
        agent: None,
    };
    if agent_runs(instance).await {
        versions.agent = Some(agent_version(instance).await?);
    }
    print(json, &versions, || {
        let agent = versions.agent.as_deref().unwrap_or("not reachable");
        format!("client  {}\nagent   {agent}", versions.client)
    })
}
