//! `swarm migrate`: gives a network another driver, by rolling updates.
//!
//! Docker can't change or rename a network. So its services move to a temporary one, the network is created
//! again, and they move back. The temporary network has the plan in a label, and each step looks at what
//! is left to do, so an interrupted migration resumes. It always has Docker's driver, so that published
//! ports change hands only once.

mod plan;

use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use hyper::Method;
use overlay_api::client::call;
use overlay_api::{Instance, NetworkUpdate};
use overlay_core::model::Ingress;
use serde_json::{Value, json};

use super::{REACTION_TIMEOUT, connect, none_left, refuse, wait};
use overlay_docker::DOCKERS_DRIVER;
use overlay_docker::client::{Client, escape, items, text};
use overlay_docker::installation::PLAN_LABEL;
use plan::{attachment, attachments};

/// How long the updates of one step may take.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(6 * 3600);
/// How long Swarm may take to give a new network its subnet.
const ALLOCATION_TIMEOUT: Duration = Duration::from_secs(5);

/// What `swarm migrate` is asked for.
pub struct Migration {
    /// The network's name.
    pub network: String,
    /// Its new driver.
    pub driver: String,
    /// Whether to stop after the plan.
    pub is_dry_run: bool,
    /// Whether to go back to Docker's driver even if that ends policies or encryption.
    pub is_forced: bool,
}

/// Migrates a network, or resumes its migration.
///
/// # Errors
/// Names what can't be moved before it changes anything. Later errors leave all services connected.
pub async fn migrate(socket: &Path, instance: &Instance, migration: &Migration) -> Result<String> {
    let (
        client,
        Migration {
            network: name,
            driver,
            ..
        },
    ) = (&connect(socket).await?, migration);
    let (current, temporary) = (
        find(client, name).await?,
        find(client, &plan::temporary_name(name)).await?,
    );
    let mut wanted = match (&current, &temporary) {
        (_, Some(temporary)) => {
            let plan = serde_json::from_str::<Value>(text(&temporary["Labels"][PLAN_LABEL])).ok();
            plan.filter(|plan| plan["Name"] == *name).with_context(|| {
                format!("network {} has the name that the migration needs for its temporary network: remove it", temporary["Name"])
            })?
        }
        (Some(current), None) if current["Driver"] == *driver => {
            return Ok(format!("{name} already has the driver {driver}"));
        }
        (Some(current), None) => plan::request_for(current),
        (None, None) => bail!(
            "Swarm has no network '{}': see 'docker network ls'",
            name.escape_debug()
        ),
    };
    wanted["Driver"] = json!(driver);
    let mut services: Vec<Value> = client
        .get("/services?status=true")
        .await?
        .context("can't list Swarm's services")?;
    services.retain(|service| {
        current
            .iter()
            .chain(&temporary)
            .any(|network| attachment(service, network).is_some())
    });
    let old = current.filter(|current| current["Driver"] != *driver);
    eprintln!(
        "{}",
        plan::describe(migration, &services, temporary.is_some())
    );
    let mut obstacles = Vec::from_iter(services.iter().filter_map(plan::missing_tasks));
    if let Some(old) = &old {
        obstacles.extend(plan::obstacles(client, instance, migration, old, &services).await?);
    }
    refuse(&obstacles)?;
    if migration.is_dry_run {
        return Ok(format!(
            "{name} can move to the driver {driver}; nothing was changed"
        ));
    }
    // The kernel frees an abstract socket's name when its process ends, in any container with the host's network.
    let _lock = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(format!(
        "{PLAN_LABEL}/{name}"
    ))?)
    .ok()
    .with_context(|| {
        format!("another command is migrating {name}: wait for it, or interrupt it")
    })?;
    let moved = carry_out(client, instance, &wanted, old).await;
    moved.with_context(|| {
        format!("the migration of {name} has stopped (the same command resumes it)")
    })?;
    Ok(format!(
        "{name} has the driver {driver}; also set that driver in any stack files that create the network"
    ))
}

async fn carry_out(
    client: &Client,
    instance: &Instance,
    wanted: &Value,
    old: Option<Value>,
) -> Result<()> {
    let mut request = plan::temporary_for(wanted);
    request["Labels"] = json!({PLAN_LABEL: wanted.to_string()});
    let temporary = create(client, &request).await?;
    if let Some(old) = old {
        if wanted["Driver"] == DOCKERS_DRIVER {
            // Unlike the removal of the network from a service, this keeps open connections.
            let path = format!(
                "/v1/networks/{}/update",
                escape(plan::name_in_cluster(&old))
            );
            let update = NetworkUpdate {
                encrypted: false,
                ingress: Some(Ingress::Docker),
            };
            call::<_, Value>(instance, Method::POST, &path, Some(&update)).await?;
        }
        move_services(client, &old, &temporary).await?;
    }
    move_services(client, &temporary, &create(client, wanted).await?).await
}

async fn find(client: &Client, name: &str) -> Result<Option<Value>> {
    let all = client.list("networks", json!({"scope": ["swarm"]})).await?;
    Ok(all.into_iter().find(|network| network["Name"] == name))
}

/// Creates a network, unless it exists. Swarm doesn't try again if the subnet wasn't free yet.
async fn create(client: &Client, request: &Value) -> Result<Value> {
    let name = text(&request["Name"]);
    wait(REACTION_TIMEOUT, async || {
        if find(client, name).await?.is_none() {
            eprintln!(
                "creating {name} with the driver {}",
                text(&request["Driver"])
            );
            client.post("/networks/create", request).await?;
        }
        let allocated = async || {
            Ok(find(client, name)
                .await?
                .filter(|network| network["Driver"] != "")
                .ok_or_else(String::new))
        };
        let network = wait(ALLOCATION_TIMEOUT, allocated).await;
        if network.is_err() {
            client.remove("networks", name).await?;
        }
        Ok(network.map_err(|_| {
            format!("Swarm to allocate the subnet of {name}: see Docker's log on the leader")
        }))
    })
    .await
}

/// Moves all services from one network to another, and removes the first. They always share one of the two.
async fn move_services(client: &Client, from: &Value, to: &Value) -> Result<()> {
    eprintln!("connecting the services to {}", text(&to["Name"]));
    update_all(client, [from, to], |service, networks| {
        if let (Some(mut copy), None) =
            (attachment(service, from).cloned(), attachment(service, to))
        {
            copy["Target"] = to["Id"].clone();
            networks.push(copy);
        }
    })
    .await?;
    let name = text(&from["Name"]);
    eprintln!("disconnecting the services from {name}");
    update_all(client, [from, to], |service, networks| {
        networks
            .retain(|network| network["Target"] != from["Id"] || attachment(service, to).is_none());
    })
    .await?;
    eprintln!("removing {name}");
    wait(REACTION_TIMEOUT, async || {
        let refusal = client
            .remove("networks", text(&from["Id"]))
            .await
            .err()
            .map(|error| format!(": {error}"));
        let is_gone = find(client, name).await?.is_none();
        Ok(is_gone.then_some(()).ok_or(format!(
            "the removal of {name}{}",
            refusal.unwrap_or_default()
        )))
    })
    .await
}

/// Changes the networks of the services on `both`, and waits until Swarm has replaced their tasks.
async fn update_all(
    client: &Client,
    both: [&Value; 2],
    change: impl Fn(&Value, &mut Vec<Value>),
) -> Result<()> {
    let mut updated = Vec::new();
    wait(UPDATE_TIMEOUT, async || {
        let (nodes, mut left) = (client.nodes().await?, Vec::new());
        let mut services = client.list("services", json!({})).await?;
        services.retain(|service| both.iter().any(|network| attachment(service, network).is_some()));
        for mut service in services {
            let (name, state) = (text(&service["Spec"]["Name"]).to_owned(), text(&service["UpdateStatus"]["State"]));
            let mut networks: Vec<Value> = attachments(&service).cloned().collect();
            change(&service, &mut networks);
            if state.ends_with("paused") || !networks.iter().eq(attachments(&service)) {
                ensure!(!updated.contains(&name), "the update of service '{name}' has failed or was undone: see 'docker service ps --no-trunc {name}'");
                service["Spec"]["Networks"] = Value::Null;
                service["Spec"]["TaskTemplate"]["Networks"] = networks.into();
                match client.update("services", &service).await {
                    Err(error) if error.to_string().contains("out of sequence") => {}
                    result => updated.push(result.map(|()| name.clone())?),
                }
            } else if state != "updating" {
                let mut tasks = client.list("tasks", json!({"service": [service["ID"]]})).await?;
                tasks.retain(|task| nodes.iter().any(|node| task["NodeID"] == node.id && node.is_ready));
                if tasks.iter().all(|task| is_settled(task, &service, both)) {
                    continue;
                }
            }
            left.push(name);
        }
        Ok(none_left("the update of", &left.join(", ")))
    }).await
}

/// Whether a task has ended, or runs on those of the two networks that its service has.
fn is_settled(task: &Value, service: &Value, both: [&Value; 2]) -> bool {
    let is_on = |network: &Value| {
        items(&task["NetworksAttachments"]).any(|own| own["Network"]["ID"] == network["Id"])
    };
    match text(&task["Status"]["State"]) {
        "running" => both
            .iter()
            .all(|network| is_on(network) == attachment(service, network).is_some()),
        "assigned" | "accepted" | "preparing" | "starting" => false,
        _ => true,
    }
}
