//! Takes a step on a drained or paused manager, where Swarm starts no task.
//!
//! The command leaves a sealed order in a config, which only managers can write. The node's agent starts the
//! step's container. That stores the result in the config's label, because the step may replace the agent.

use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result, anyhow, ensure};
use overlay_docker::installation::{Seal, blob};
use overlay_docker_api::{Client, Kind, Node};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::checks::{self, JOB_LABEL};
use crate::step::{RESULT, Report, Request, Response, reply, run_container};
use crate::{SOCKET, START_TIMEOUT, STEP, image, wait};

/// How long an agent may take to accept an order. Those from packages never do.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(20);
/// How often an order that is not accepted yet gets a new [`REMINDER_LABEL`]. That causes another event, for an agent
/// that has missed one, as a node does while it is being promoted.
const REMINDER_INTERVAL: Duration = Duration::from_secs(4);
const REMINDER_LABEL: &str = "reminder";

#[derive(Serialize, Deserialize)]
struct Order {
    /// A [`Request`], possibly of a later release than the agent.
    request: Value,
    image: String,
    pulls: bool,
    registry_auth: Option<String>,
    /// Keeps an agent that returns much later from the order of a killed command.
    expiry: SystemTime,
}

/// Has a node's agent take a step. Returns `None` if no agent accepts it.
pub async fn run(
    client: &Client,
    job: &str,
    request: &Request,
    node: &Node,
    limit: Duration,
) -> Result<Option<Report>> {
    let name = config_name(&node.id);
    let order = Order {
        request: json!(request),
        image: request.image().to_owned(),
        pulls: request.pulls(),
        registry_auth: client.registry_auth.clone(),
        expiry: SystemTime::now() + START_TIMEOUT,
    };
    let data = Seal::read(client)
        .await?
        .encrypt(&serde_json::to_vec(&order)?)?;
    if job.starts_with(checks::PREFIX)
        && let Some(other) = client.config(&name).await?
    {
        let is_check = other
            .spec
            .labels
            .get(JOB_LABEL)
            .is_some_and(|job| job.starts_with(checks::PREFIX));
        ensure!(
            is_check,
            "an installation or a migration works on it: wait for that command, or repeat it"
        );
    }
    client.remove(Kind::Config, &name).await?;
    let mut spec = blob(&name, "order", data);
    spec.labels.insert(JOB_LABEL.to_owned(), job.to_owned());
    let id = &client.create_blob(Kind::Config, &spec).await?;
    let (started, mut reminders) = (Instant::now(), 1);
    let pending = || format!("the agent on {}", node.name);
    let response = wait(client, limit, async || {
        let config = client
            .config(id)
            .await?
            .context("another command has withdrawn this step")?;
        Ok(match config.spec.labels.get(RESULT).map(String::as_str) {
            None if started.elapsed() > ACCEPT_TIMEOUT => Ok(None),
            None if started.elapsed() > reminders * REMINDER_INTERVAL => {
                reminders += 1;
                // This fails if the agent has just accepted the order.
                let _ = client
                    .set_config_label(config, REMINDER_LABEL, reminders.to_string())
                    .await;
                Err(pending())
            }
            None | Some("") => Err(pending()),
            Some(response) => Ok(Some(serde_json::from_str::<Response>(response)?)),
        })
    })
    .await;
    client.remove(Kind::Config, id).await?;
    response?.transpose().map_err(|error| anyhow!(error))
}

/// In the agent's container on a manager, carries out the order for this node, if there is one.
pub async fn serve(client: &Client, node: &str) -> Result<()> {
    let config = client.config(&config_name(node)).await?;
    let Some(config) = config.filter(|config| !config.spec.labels.contains_key(RESULT)) else {
        return Ok(());
    };
    let id = config.id.clone();
    let mut order: Order =
        serde_json::from_slice(&Seal::read(client).await?.decrypt(&config.spec.data)?)?;
    if order.expiry < SystemTime::now() {
        return Ok(());
    }
    client
        .set_config_label(config, RESULT, String::new())
        .await?;
    order.request["reply_to"] = id.clone().into();
    let mut puller = Client::new(SOCKET.into());
    puller.registry_auth = order.registry_auth;
    let run = async {
        let image = image::id(&puller, &order.image, order.pulls).await?;
        run_container(client, &order.request, &image).await
    };
    match run.await {
        Ok(_) => Ok(()),
        Err(error) => reply(client, &id, &Err(format!("{error:#}"))).await,
    }
}

/// Withdraws the orders with this label, which is `KEY=VALUE`.
pub async fn remove_all(client: &Client, label: &str) -> Result<()> {
    for config in client.blobs(Kind::Config, label).await? {
        client.remove(Kind::Config, &config.id).await?;
    }
    Ok(())
}

fn config_name(node: &str) -> String {
    format!("{STEP}-{node}")
}
