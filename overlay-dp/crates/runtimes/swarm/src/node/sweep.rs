//! Removes the containers that our jobs leave on a node.

use anyhow::Result;
use overlay_docker::installation::NAME;
use overlay_docker_api::{Client, Kind, SERVICE_NAME_LABEL};

use crate::STEP;

/// See [`crate::step::Step::Sweep`]. In a job's task, the last container is the caller's own.
pub async fn sweep(client: &Client) -> Result<()> {
    let of_service = |name| format!("{SERVICE_NAME_LABEL}={name}");
    for (label, status) in [
        (STEP.to_owned(), "created"),
        (STEP.to_owned(), "exited"),
        (of_service(NAME), "exited"),
        (of_service(STEP), "exited"),
        (of_service(STEP), "running"),
    ] {
        let filters = [("label", label.as_str()), ("status", status)];
        for container in client.containers(&filters).await? {
            // Later releases of Docker are removing it already.
            let _ = client.remove(Kind::Container, &container.id).await;
        }
    }
    Ok(())
}
