//! `swarm uninstall` and `swarm reset`: remove what `swarm install` has added.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use overlay_docker::SWARM_DRIVER;
use overlay_docker::client::{Client, Node, text};
use overlay_docker::installation::{NAME, Release, Settings, Underlay, service};
use serde_json::{Value, json};

use crate::dispatch::{Dispatcher, Reports};
use crate::step::{Agent, Request, Step};
use crate::{
    REACTION_TIMEOUT, connect, keeper, names, none_left, refuse, refuse_inside, task, wait,
};

/// Deletes the agent of Docker's own node with its state. In a swarm with our service, the node then joins anew.
///
/// # Errors
/// Fails if the node has another name, or no agent from `swarm install`.
pub async fn reset(socket: &Path, node: &str) -> Result<String> {
    refuse_inside(&format!("reset {node}"))?;
    let client = Client::new(socket.to_owned());
    let agent = client
        .object("containers", NAME)
        .await?
        .filter(|agent| agent["Config"]["Labels"][NAME].is_string());
    let agent = agent.context("this node has no agent from 'swarm install'")?;
    // A manager's `status` prints this command for other nodes.
    let info: Value = client.get("/info").await?.unwrap_or_default();
    ensure!(
        info["Name"] == node || agent["Config"]["Hostname"] == node,
        "this node is {}: run the command on {node}",
        text(&info["Name"])
    );
    let image = text(&agent["Image"]);
    let request = Request {
        step: Step::Remove,
        release: Release {
            image: image.to_owned(),
            options: Vec::new(),
        },
        loaded: None,
        underlay: Underlay::default(),
        swarm: String::new(),
        service: None,
        reply_to: None,
    };
    request.run(&client, image).await?;
    Ok("removed this node's agent and its state".to_owned())
}

/// Removes the agents' containers, Swarm's unused networks with our driver, and our objects in Swarm.
///
/// # Errors
/// Fails before it changes anything if a network is in use, or if a node with an agent can't be reached.
pub async fn uninstall(socket: &Path) -> Result<String> {
    refuse_inside("uninstall")?;
    let client = connect(socket).await?;
    let settings = Settings::read(&client).await?;
    let service = service::read(&client).await?;
    let in_service = service.as_ref().and_then(keeper::request_of);
    let of_service = || Some(in_service.clone()?.release);
    let Some(mut release) = settings.installed.clone().or_else(of_service) else {
        return Ok("'swarm install' has installed nothing in this swarm".to_owned());
    };
    if let Some(image) = service::image(service.as_ref(), settings.installed.as_ref()) {
        release.image = image.to_owned();
    }
    let (mut networks, services, all) = (
        client.swarm_networks().await?,
        client.services().await?,
        client.nodes().await?,
    );
    networks.retain(|network| network.driver == SWARM_DRIVER);
    let mut obstacles = Vec::new();
    for network in &networks {
        let user = services.iter().find(|service| {
            service
                .spec
                .attachments()
                .any(|attachment| attachment.target == network.id)
        });
        obstacles.extend(user.map(|user| {
            format!(
                "service '{}' uses network '{1}': run 'docker exec {NAME} overlay-dp swarm \
                 migrate --to overlay {1}', or remove its services",
                user.spec.name, network.name
            )
        }));
    }
    refuse(&obstacles)?;

    let mut dispatcher = Dispatcher::new(&client, release, settings.underlay).await?;
    let request = &mut dispatcher.request;
    // By now, the name may belong to an image that only this node has.
    if let Some(installed) = in_service.filter(|other| other.release.image == request.release.image)
    {
        request.loaded = installed.loaded.or(request.loaded.take());
    }
    eprintln!(
        "checking {}",
        names(all.iter().filter(|node| dispatcher.has_route(node)))
    );
    let mut ours = dispatcher.run(Step::CheckUnused, &all).await?;
    check_reached(&all, &ours, &settings)?;
    let reached = Vec::from_iter(ours.iter().map(|(node, _)| *node));
    // Agents from a package go on serving the networks.
    ours.retain(|(_, report)| report.agent != Agent::Foreign);
    if ours.iter().all(|(node, _)| !node.is_manager) {
        networks.clear();
    }
    check_remaining_hosts(&ours)?;

    // A manager without the plugin would stall Swarm for each of these networks.
    for network in networks {
        eprintln!("removing the unused network {}", network.name);
        client.remove("networks", &network.id).await?;
    }
    Settings::change(&client, |settings| {
        (settings.follow, settings.installed) = (false, Some(dispatcher.request.release.clone()));
    })
    .await?;
    if let Some(service) = &service {
        stop_service(&client, text(&service["ID"]), &reached).await?;
    }
    remove_agents(&dispatcher, &ours).await?;
    dispatcher
        .run(
            Step::Sweep,
            reached.into_iter().filter(|node| node.takes_our_tasks()),
        )
        .await?;
    remove_objects(&client).await?;
    Ok(format!(
        "removed what 'swarm install' has installed, except for the image {}",
        dispatcher.request.release.image
    ))
}

/// Fails if an agent would stay on a node that no step reaches.
fn check_reached(all: &[Node], reached: &Reports, settings: &Settings) -> Result<()> {
    let mut obstacles = Vec::new();
    for node @ Node { name, id, .. } in all {
        let has_agent = node.has_driver && settings.roster.nodes.values().any(|known| known == id);
        if !has_agent || reached.iter().any(|(other, _)| other.id == *id) {
            continue;
        }
        if node.is_unmanaged {
            eprintln!("warning: {name} is labelled as unmanaged, so its agent stays");
        } else {
            obstacles.push(format!(
                "{name} is down, drained or paused, so its agent can't be removed: make it \
                 active, or remove it from the swarm"
            ));
        }
    }
    refuse(&obstacles)
}

fn check_remaining_hosts(ours: &Reports) -> Result<()> {
    let members = Vec::from_iter(
        ours.iter()
            .filter(|(_, report)| report.agent != Agent::Missing)
            .map(|(_, report)| &report.details),
    );
    let is_ours = |ip| {
        members
            .iter()
            .any(|member| member.host.iter().any(|host| host.vtep == ip))
    };
    let leaves_orphans = members
        .iter()
        .any(|member| member.hosts > ours.len() && member.managers.iter().copied().all(is_ours));
    ensure!(
        !leaves_orphans,
        "the cluster's remaining hosts would have no manager: detach them, remove lost ones with \
         'docker exec {NAME} overlay-dp host rm HOST', or run 'docker exec {NAME} overlay-dp \
         swarm follow off' and promote one"
    );
    Ok(())
}

/// Removes the global service, and waits until its tasks can no longer bring an agent back.
async fn stop_service(client: &Client, id: &str, nodes: &[&Node]) -> Result<()> {
    task::remove_service(client, NAME).await?;
    wait(REACTION_TIMEOUT, async || {
        let mut tasks = client.list("tasks", json!({})).await?;
        tasks.retain(|task| {
            task["ServiceID"] == id
                && ["starting", "running"].contains(&text(&task["Status"]["State"]))
        });
        let left = nodes
            .iter()
            .copied()
            .filter(|node| tasks.iter().any(|task| task["NodeID"] == node.id));
        Ok(none_left("our service to stop on", &names(left)))
    })
    .await
}

async fn remove_agents(dispatcher: &Dispatcher<'_>, ours: &Reports<'_>) -> Result<()> {
    let (managers, workers): (Vec<_>, Vec<_>) = ours.iter().partition(|(node, report)| {
        node.is_manager || report.details.host.iter().any(|host| host.manager)
    });
    let announce = |node: &&Node| eprintln!("{}: removing its agent", node.name);
    dispatcher
        .run(
            Step::Remove,
            workers.iter().map(|(node, _)| *node).inspect(announce),
        )
        .await?;
    // Managers go one by one, so that the others keep their quorum.
    for node in managers.iter().map(|(node, _)| *node).inspect(announce) {
        dispatcher.run_on(Step::Remove, node).await?;
    }
    Ok(())
}

/// Removes our secrets and configs. The settings go in between: an interrupted command needs them to resume,
/// and until then, agents from a package store the others again.
async fn remove_objects(client: &Client) -> Result<()> {
    for _ in 0..2 {
        for kind in ["secrets", "configs"] {
            for object in client.list(kind, json!({"label": [NAME]})).await? {
                if object["Spec"]["Name"] != NAME {
                    client.remove(kind, text(&object["ID"])).await?;
                }
            }
        }
        client.remove("configs", NAME).await?;
    }
    Ok(())
}
