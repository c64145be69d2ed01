//! The tasks that the commands have Swarm run: those of jobs, and of the global service.

use anyhow::{Context as _, Result, ensure};
use overlay_docker::client::{Client, UNMANAGED, text};
use overlay_docker::installation::NAME;
use serde_json::{Value, json};

use crate::node::container::run_directory;
use crate::step::Call;

/// Tells a task its id.
const ID_VARIABLE: &str = "OVERLAY_DP_SWARM_TASK";

/// A service without a mode, whose tasks reach Docker's and the agent's sockets on the nodes that match `constraints`.
pub fn service_spec(name: &str, image: &str, call: &Call, mut constraints: Vec<String>) -> Value {
    let (key, value) = UNMANAGED;
    constraints.extend([
        "node.platform.os==linux".to_owned(),
        format!("node.labels.{key}!={value}"),
    ]);
    json!({
        "Name": name,
        "Labels": {NAME: ""},
        "TaskTemplate": {
            "ContainerSpec": {
                "Image": image,
                "Args": call.arguments(),
                "Env": [ID_VARIABLE.to_owned() + "={{.Task.ID}}"],
                "Mounts": [run_directory("/run")],
                // SELinux keeps a labelled container from Docker's socket.
                "Privileges": {"SELinuxContext": {"Disable": true}},
            },
            "Networks": [{"Target": "host"}],
            "LogDriver": {"Name": "json-file"},
            "Placement": {"Constraints": constraints},
        },
    })
}

/// Fails if a service that isn't ours has this name.
pub async fn check_name(client: &Client, name: &str) -> Result<()> {
    let existing = client.object("services", name).await?;
    ensure!(
        existing.is_none_or(|service| service["Spec"]["Labels"][NAME].is_string()),
        "Swarm has another service called '{name}': remove it first"
    );
    Ok(())
}

/// Removes one of our services, if it exists.
pub async fn remove_service(client: &Client, name: &str) -> Result<()> {
    check_name(client, name).await?;
    client.remove("services", name).await
}

/// Creates a service in place of an earlier one with its name, and returns its id.
pub async fn replace_service(client: &Client, spec: &Value) -> Result<String> {
    remove_service(client, text(&spec["Name"])).await?;
    let created = client.post("/services/create", spec).await;
    let created =
        created.context("Swarm refuses our service, which needs Docker 20.10 or later")?;
    Ok(text(&created["ID"]).to_owned())
}

/// The container of the task that this process runs in.
pub async fn own_container(client: &Client) -> Result<Value> {
    let id = std::env::var(ID_VARIABLE).context(ID_VARIABLE)?;
    let filters = json!({"label": [format!("com.docker.swarm.task.id={id}")], "status": ["created", "running"]});
    let missing = "Docker does not list this task's container";
    let listed = client
        .list("containers/json", filters)
        .await?
        .pop()
        .context(missing)?;
    client
        .object("containers", text(&listed["Id"]))
        .await?
        .context(missing)
}
