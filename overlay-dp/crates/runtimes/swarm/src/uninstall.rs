//! `swarm uninstall`: removes what `swarm install` has added.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use overlay_api::container::swarm_command;
use overlay_core::shell;
use overlay_docker::SWARM_DRIVER;
use overlay_docker::installation::{NAME, Settings, service};
use overlay_docker_api::{Client, Kind, Network, Node};

use crate::dispatch::{Dispatcher, Reports, split};
use crate::step::{Agent, Step};
use crate::{
    REACTION_TIMEOUT, START_TIMEOUT, cancel, connect, image, names, none_left, refuse,
    refuse_inside, refuse_unless_forced, task, wait,
};

/// How long a node may take for its check, which waits for a repair of its agent that is under way.
const CHECK_TIMEOUT: Duration = Duration::from_secs(120);

/// Removes the agents' containers, Swarm's unused networks with our driver, and our objects in Swarm.
///
/// # Errors
/// Fails before it changes anything if a network is in use. Unless `is_forced`, it also does if a node with an
/// agent can't be checked.
pub async fn uninstall(socket: &Path, is_forced: bool) -> Result<String> {
    refuse_inside("uninstall")?;
    let client = connect(socket).await?;
    let settings = Settings::read(&client).await?;
    let service = service::read(&client).await?;
    // The installed image may be the cause of the trouble, but only this node may have another loaded one.
    let mut own = image::of_this_command(&client).await?;
    if let Some(name) = &own
        && image::loaded_reference(&client, name).await?.is_some()
    {
        own = None;
    }
    let dispatcher = Dispatcher::of_installation(&client, own).await?;
    let Some(dispatcher) = dispatcher.filter(|_| settings.installed.is_some() || service.is_some())
    else {
        return Ok("'swarm install' has installed nothing in this swarm".to_owned());
    };
    let (all, image) = (client.nodes().await?, &dispatcher.request.release.image);
    crate::test_objects::remove(&client, None).await?;
    let mut networks = unused_networks(&client, image).await?;
    cancel(socket).await?;
    eprintln!(
        "checking {}",
        names(all.iter().filter(|node| dispatcher.has_route(node)))
    );
    let checked = dispatcher.try_run(Step::CheckUnused, &all, CHECK_TIMEOUT);
    let (mut ours, mut risks) = split(checked.await?);
    let reached = Vec::from_iter(ours.iter().map(|(node, _)| *node));
    let mut left = nodes_left(&all, &reached, &settings);
    risks.extend(left.iter().map(|node| {
        format!("the agent on {} can't be removed, because that node is down, drained, paused or failing", node.name)
    }));
    let stopped = ours
        .iter()
        .filter(|(_, report)| report.agent == Agent::Stopped);
    risks.extend(stopped.map(|(node, _)| {
        format!("the agent on {} is down, so it was not checked whether containers outside Swarm need it", node.name)
    }));
    // Agents from a package go on serving the networks.
    ours.retain(|(_, report)| report.agent != Agent::Foreign);
    if ours.iter().all(|(node, _)| !node.is_manager) {
        networks.clear();
    }
    risks.extend(orphans(&ours, left.len()));
    refuse_unless_forced(&risks, is_forced)?;

    // A manager without the plugin would stall Swarm for each of these networks.
    for network in networks {
        eprintln!("removing the unused network {}", network.name);
        client.remove(Kind::Network, &network.id).await?;
    }
    Settings::change(&client, |settings| {
        (settings.follow, settings.installed) = (false, Some(dispatcher.request.release.clone()));
    })
    .await?;
    if let Some(service) = &service {
        stop_service(&client, &service.id, &reached).await?;
    }
    left.extend(remove_agents(&dispatcher, &ours, is_forced).await?);
    let swept = reached.into_iter().filter(|node| node.takes_our_tasks());
    dispatcher
        .try_run(Step::Sweep, swept, REACTION_TIMEOUT)
        .await?;
    remove_objects(&client).await?;
    let mut result =
        format!("removed what 'swarm install' has installed, except for the image {image}");
    if !left.is_empty() {
        result += &format!(
            ", and the agents on {}: run '{}' on each of these",
            names(left),
            swarm_command(image, "reset NODE")
        );
    }
    Ok(result)
}

/// Swarm's networks with our driver. Fails if a service or a running container uses one.
async fn unused_networks(client: &Client, image: &str) -> Result<Vec<Network>> {
    let (mut networks, services) = (client.swarm_networks().await?, client.services(&[]).await?);
    networks.retain(|network| network.driver == SWARM_DRIVER);
    let attachments = client.attachments().await?;
    let obstacles = networks.iter().filter_map(|network| {
        let user = match services
            .iter()
            .find(|service| service.spec.is_on(&network.id))
        {
            Some(service) => format!("service '{}'", service.spec.name),
            None => {
                let task = attachments.iter().find(|task| task.is_on(&network.id))?;
                format!("container {:.12}", task.plain_container()?)
            }
        };
        let target = if networks.len() == 1 {
            &network.name
        } else {
            "--all"
        };
        Some(format!(
            "{user} uses network '{}': run '{}', or remove what uses it",
            network.name,
            swarm_command(
                image,
                &format!("migrate --to overlay {}", shell::quote(target))
            )
        ))
    });
    refuse(&Vec::from_iter(obstacles)).map(|()| networks)
}

/// The nodes whose agents would stay against the operator's will.
fn nodes_left<'a>(all: &'a [Node], reached: &[&Node], settings: &Settings) -> Vec<&'a Node> {
    let mut left = Vec::new();
    for node in all
        .iter()
        .filter(|node| reached.iter().all(|other| other.id != node.id))
    {
        // A worker whose agent fails withdraws the driver, so only the roster tells.
        let has_agent = settings
            .roster
            .nodes
            .values()
            .any(|known| *known == node.id);
        if has_agent && node.is_unmanaged {
            eprintln!(
                "warning: {} is labelled as unmanaged, so its agent stays",
                node.name
            );
        } else if has_agent {
            left.push(node);
        }
    }
    left
}

/// Describes hosts that would lose their managers, other than the `left` ones that are to be removed later.
fn orphans(ours: &Reports, left: usize) -> Option<String> {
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
    let leaves_orphans = members.iter().any(|member| {
        member.hosts > ours.len() + left && member.managers.iter().copied().all(is_ours)
    });
    leaves_orphans.then(|| format!(
        "the cluster's remaining hosts would have no manager: detach them, remove lost ones with \
         'docker exec {NAME} overlay-dp host rm HOST', or run 'docker exec {NAME} overlay-dp \
         swarm follow off' and promote one"))
}

/// Removes the global service, and waits until its tasks can no longer bring an agent back.
async fn stop_service(client: &Client, id: &str, nodes: &[&Node]) -> Result<()> {
    task::remove_service(client, NAME).await?;
    wait(client, REACTION_TIMEOUT, async || {
        let mut tasks = client.tasks(&[]).await?;
        tasks.retain(|task| task.service_id == id && task.is_on_node());
        let left = nodes
            .iter()
            .copied()
            .filter(|node| tasks.iter().any(|task| task.node_id == node.id));
        Ok(none_left("our service to stop on", &names(left)))
    })
    .await
}

/// With `is_forced`, goes on after a failure, and returns the nodes where it has failed.
async fn remove_agents<'n>(
    dispatcher: &Dispatcher<'_>,
    ours: &Reports<'n>,
    is_forced: bool,
) -> Result<Vec<&'n Node>> {
    let (managers, workers): (Vec<_>, Vec<_>) = ours.iter().partition(|(node, report)| {
        node.is_manager || report.details.host.iter().any(|host| host.manager)
    });
    let mut left = Vec::new();
    // Managers go one by one, so that the others keep their quorum.
    for batch in [&workers[..]].into_iter().chain(managers.chunks(1)) {
        let nodes = batch.iter().map(|(node, _)| *node);
        let announced = nodes
            .clone()
            .inspect(|node| eprintln!("{}: removing its agent", node.name));
        let removed = dispatcher.try_run(Step::Remove, announced, START_TIMEOUT);
        let (done, failures) = split(removed.await?);
        refuse_unless_forced(&failures, is_forced)?;
        left.extend(nodes.filter(|node| done.iter().all(|(other, _)| other.id != node.id)));
    }
    Ok(left)
}

/// Removes our secrets and configs. The settings go in between: an interrupted command needs them to resume,
/// and until then, agents from a package store the others again.
async fn remove_objects(client: &Client) -> Result<()> {
    for _ in 0..2 {
        for kind in [Kind::Secret, Kind::Config] {
            for object in client.blobs(kind, NAME).await? {
                if object.spec.name != NAME {
                    client.remove(kind, &object.id).await?;
                }
            }
        }
        client.remove(Kind::Config, NAME).await?;
    }
    Ok(())
}
