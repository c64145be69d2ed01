//! `swarm uninstall`: removes what `swarm install` has added.

use std::path::Path;

use anyhow::Result;
use serde_json::json;

use super::jobs::Jobs;
use super::node::{Agent, Step, Survey};
use super::{connect, names, refuse};
use overlay_docker::SWARM_DRIVER;
use overlay_docker::client::{Node, text};
use overlay_docker::installation::{NAME, Settings};

/// Removes the agents' containers, Swarm's unused networks with our driver, and our objects in Swarm.
///
/// # Errors
/// Fails before it changes anything if a network is in use, or if a node with an agent takes no jobs.
pub async fn uninstall(socket: &Path) -> Result<String> {
    super::container::refuse_inside()?;
    let client = connect(socket).await?;
    let settings = Settings::read(&client).await?;
    let Some(release) = &settings.installed else {
        return Ok("'swarm install' has installed nothing in this swarm".to_owned());
    };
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
        obstacles.extend(user.map(|user| format!(
            "service '{}' uses network '{1}': run 'overlay-dp swarm migrate --to overlay {1}', or remove its services", user.spec.name, network.name
        )));
    }
    let (nodes, others): (Vec<&Node>, Vec<_>) = all
        .iter()
        .partition(|node| node.is_linux && node.is_ready && node.is_active);
    for Node { name, .. } in others
        .into_iter()
        .filter(|node| settings.nodes.values().any(|id| *id == node.id))
    {
        obstacles.push(format!("{name} is down, drained or paused, so its agent can't be removed: make it active, or remove it from the swarm"));
    }
    refuse(&obstacles)?;

    eprintln!("checking {}", names(nodes.iter().copied()));
    let jobs = Jobs {
        client: &client,
        release,
    };
    let mut ours: Vec<(&Node, Survey)> = nodes
        .iter()
        .copied()
        .zip(jobs.run(&Step::Survey, &nodes).await?)
        .collect();
    // Agents from a package go on serving the networks.
    if ours
        .iter()
        .all(|(node, survey)| !node.is_manager || survey.agent == Agent::Foreign)
    {
        networks.clear();
    }
    ours.retain(|(_, survey)| matches!(survey.agent, Agent::Outdated | Agent::Current));
    refuse(&obstacles_on(&ours))?;

    // A manager without the plugin would stall Swarm for each of these networks.
    for network in networks {
        eprintln!("removing the unused network {}", network.name);
        client.remove("networks", &network.id).await?;
    }
    client.remove("services", NAME).await?;
    Settings::change(&client, |settings| settings.follow = false).await?;
    let (managers, workers): (Vec<_>, Vec<_>) = ours
        .iter()
        .partition(|(_, survey)| survey.host.iter().any(|host| host.manager));
    // Managers go one by one, so that the others keep their quorum.
    for group in [&workers[..]].into_iter().chain(managers.chunks(1)) {
        let group: Vec<&Node> = group.iter().map(|(node, _)| *node).collect();
        group
            .iter()
            .for_each(|node| eprintln!("{}: removing its agent", node.name));
        jobs.run::<String>(&Step::Remove, &group).await?;
    }
    jobs.run::<()>(&Step::Sweep, &nodes).await?;
    Settings::change(&client, |settings| settings.installed = None).await?;
    for secret in client.list("secrets", json!({"label": [NAME]})).await? {
        client.remove("secrets", text(&secret["ID"])).await?;
    }
    Ok(format!(
        "removed what 'swarm install' has installed, except for the image {}",
        release.image
    ))
}

fn obstacles_on(ours: &[(&Node, Survey)]) -> Vec<String> {
    let in_use = ours.iter().filter(|(_, survey)| survey.ports > 0);
    let mut all: Vec<_> = in_use.map(|(node, _)| format!(
        "{} has containers on the cluster's networks: remove those that 'docker exec {NAME} overlay-dp container ls' lists", node.name
    )).collect();
    let is_ours = |ip| {
        ours.iter()
            .any(|(_, survey)| survey.host.iter().any(|host| host.vtep == ip))
    };
    if ours.iter().any(|(_, survey)| {
        survey.hosts > ours.len() && survey.managers.iter().copied().all(is_ours)
    }) {
        all.push(
            "the cluster's remaining hosts would have no manager: detach them, or run 'overlay-dp \
         swarm follow off' and promote one"
                .to_owned(),
        );
    }
    all
}
