//! The jobs of the commands that change nothing. These may run beside each other, and beside an installation.

use std::path::Path;
use std::sync::LazyLock;
use std::time::UNIX_EPOCH;

use anyhow::Result;
use overlay_docker::installation::NAME;
use overlay_docker_api::{Client, Kind};

use super::order;
use crate::connect;

/// The beginning of their names. The time of the command's start follows.
pub const PREFIX: &str = "overlay-dp-step-check-";
/// The label of an order that has the name of its command's jobs.
pub const JOB_LABEL: &str = "overlay-dp-job";
/// The age in seconds from which a job counts as that of a killed command.
const MAX_AGE: u64 = 900;

static OWN: LazyLock<String> =
    LazyLock::new(|| format!("{PREFIX}{}-{:x}", now(), rand::random::<u16>()));

/// Removes the jobs of killed commands, and returns the name for this command's.
pub async fn job_name(client: &Client) -> Result<String> {
    let start_of = |name: &str| {
        name.strip_prefix(PREFIX)?
            .split('-')
            .next()?
            .parse::<u64>()
            .ok()
    };
    for job in client
        .services(&[("name", PREFIX), ("label", NAME)])
        .await?
    {
        if start_of(&job.spec.name).is_some_and(|start| now().saturating_sub(start) > MAX_AGE) {
            client.remove(Kind::Service, &job.id).await?;
        }
    }
    Ok(OWN.clone())
}

/// Withdraws this command's job and orders.
///
/// # Errors
/// Fails if Swarm doesn't answer.
pub async fn cancel_checks(socket: &Path) -> Result<()> {
    let client = connect(socket).await?;
    order::remove_all(&client, &format!("{JOB_LABEL}={}", *OWN)).await?;
    client.remove(Kind::Service, &OWN).await
}

fn now() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}
