//! `swarm install`: checks the nodes, and installs or upgrades their agents.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use data_encoding::{BASE64, BASE64URL};
use overlay_agent::UdpPorts;
use overlay_api::doctor::Level;
use serde_json::{Value, json};

use super::jobs::Jobs;
use super::node::{Agent, Step, Survey};
use super::probe::Probe;
use super::{START_TIMEOUT, connect, names, none_left, refuse, wait};
use overlay_docker::SWARM_DRIVER;
use overlay_docker::client::{Node, text};
use overlay_docker::installation::{Release, Settings};

/// Installs `image` on all Linux nodes. Without `options` for `attach`, those of the last installation stay.
///
/// # Errors
/// Names the nodes that can't run the agent. An upgrade ends at the first one.
pub async fn install(
    socket: &Path,
    image: String,
    options: Option<Vec<String>>,
    with_registry_auth: bool,
) -> Result<String> {
    super::container::refuse_inside()?;
    let mut client = connect(socket).await?;
    client.registry_auth = with_registry_auth
        .then(|| credentials(&image))
        .transpose()?;
    let earlier = Settings::read(&client)
        .await?
        .installed
        .map(|earlier| earlier.options);
    let release = Release {
        image,
        options: options.or(earlier).unwrap_or_default(),
    };
    let (jobs, all) = (
        Jobs {
            client: &client,
            release: &release,
        },
        client.nodes().await?,
    );
    let nodes = usable(&all)?;
    eprintln!("checking {}", names(nodes.iter().copied()));
    let surveys: Vec<(&Node, Survey)> = nodes
        .iter()
        .copied()
        .zip(jobs.run(&Step::Survey, &nodes).await?)
        .collect();
    check(&surveys)?;
    check_ports(&jobs, &surveys).await?;

    let with = |agent| {
        surveys
            .iter()
            .filter(move |(_, survey)| survey.agent == agent)
            .map(|(node, _)| *node)
    };
    for node in with(Agent::Foreign) {
        eprintln!(
            "{}: leaving its agent in place, because 'swarm install' did not install it",
            node.name
        );
    }
    let mut missing: Vec<&Node> = with(Agent::Missing).collect();
    let mut founder = None;
    if surveys.iter().all(|(_, survey)| survey.host.is_none())
        && all
            .iter()
            .all(|node| !node.has_driver || node.is_active && node.is_ready)
    {
        let own = client.swarm().await?.node_id;
        let first = missing
            .iter()
            .filter(|node| node.is_manager)
            .max_by_key(|node| node.id == own);
        founder = Some(*first.context("no manager of the swarm can run the agent")?);
    }
    Settings::change(&client, |settings| {
        if founder.is_some() {
            *settings = Settings::default();
        }
        settings.follow |= settings.installed.is_none();
        settings.installed.get_or_insert(release.clone());
    })
    .await?;
    if let Some(founder) = founder {
        eprintln!("{}: creating the cluster", founder.name);
        jobs.run::<String>(&Step::Start, &[founder]).await?;
        missing.retain(|node| node.id != founder.id);
    }
    for node in with(Agent::Outdated) {
        eprintln!("{}: replacing its agent", node.name);
        jobs.run::<String>(&Step::Start, &[node]).await?;
    }
    missing
        .iter()
        .for_each(|node| eprintln!("{}: joining the cluster", node.name));
    jobs.run::<String>(&Step::Join, &missing).await?;
    Settings::change(&client, |settings| {
        settings.installed = Some(release.clone())
    })
    .await?;
    jobs.leave_for_new_nodes().await?;
    wait(START_TIMEOUT, async || {
        let now = client.nodes().await?;
        let lacking = now
            .iter()
            .filter(|node| !node.has_driver && nodes.iter().any(|ours| ours.id == node.id));
        Ok(none_left("Swarm to list the driver on", &names(lacking)))
    })
    .await?;
    Ok(format!(
        "the driver {SWARM_DRIVER} is ready on {}",
        names(nodes)
    ))
}

/// The nodes that Swarm runs our jobs on. Fails if a manager would stay without an agent.
fn usable(all: &[Node]) -> Result<Vec<&Node>> {
    let (usable, others): (Vec<_>, Vec<_>) = all
        .iter()
        .partition(|node| node.is_linux && node.is_ready && node.is_active);
    let mut obstacles = Vec::new();
    for node @ Node { name, id, .. } in others {
        let (state, remedy) = match (node.is_linux, node.is_ready) {
            (false, _) => ("does not run Linux", "demote it".to_owned()),
            (_, false) => ("is down", "start it".to_owned()),
            _ => (
                "is drained or paused",
                format!("run 'docker node update --availability active {id}'"),
            ),
        };
        if node.has_driver {
            eprintln!(
                "warning: {name} {state}, so its agent is not upgraded: to upgrade it, {remedy}, and repeat this command"
            );
        } else if node.is_manager {
            obstacles.push(format!(
                "{name} {state}, but every manager needs an agent: {remedy}, and repeat this command"
            ));
        } else {
            eprintln!("warning: {name} gets no agent as long as it {state}");
        }
    }
    refuse(&obstacles).map(|()| usable)
}

/// Checks that the new nodes can run an agent, and that the others are in one cluster.
fn check(surveys: &[(&Node, Survey)]) -> Result<()> {
    let mut obstacles = Vec::new();
    let first = surveys.iter().find(|(_, survey)| survey.host.is_some());
    for (Node { name, .. }, survey) in surveys {
        let problems = survey
            .checks
            .iter()
            .filter(|check| check.level == Level::Problem);
        obstacles
            .extend(problems.map(|check| format!("{name}: {}: {}", check.subject, check.text)));
        if let (Some((other, theirs)), Some(_)) = (first, &survey.host)
            && !survey
                .managers
                .iter()
                .any(|ip| theirs.managers.contains(ip))
        {
            obstacles.push(format!(
                "{name} and {} are in different clusters: run 'overlay-dp detach' on one of them",
                other.name
            ));
        }
    }
    refuse(&obstacles)
}

async fn check_ports(jobs: &Jobs<'_>, surveys: &[(&Node, Survey)]) -> Result<()> {
    let new = surveys
        .iter()
        .filter(|(_, survey)| survey.agent == Agent::Missing);
    let listeners: Vec<_> = new.map(|(_, survey)| survey.address).collect();
    let member = surveys.iter().find_map(|(_, survey)| survey.host.as_ref());
    let UdpPorts { data, gossip, esp } = UdpPorts::ALTERNATIVE;
    let (data, esp) = member.map_or((data, esp), |host| (host.data_port, host.esp_port));
    let ports = [
        ("--control-port", 2377),
        ("--data-port", data),
        ("--gossip-port", gossip),
        ("--esp-port", esp),
    ];
    let ports = ports.map(|(option, default)| {
        let words = jobs.release.options.iter().flat_map(|word| word.split('='));
        words
            .skip_while(|word| *word != option)
            .nth(1)
            .and_then(|port| port.parse().ok())
            .unwrap_or(default)
    });
    let [_, given_data, _, given_esp] = ports;
    ensure!(
        member.is_none() || (given_data, given_esp) == (data, esp),
        "the cluster uses data port {data} and ESP port {esp}, which can't change: omit --data-port and --esp-port"
    );
    if listeners.is_empty() || surveys.len() == 1 {
        return Ok(());
    }
    eprintln!(
        "checking the UDP ports {}",
        ports.map(|port| port.to_string()).join(", ")
    );
    let nodes: Vec<&Node> = surveys.iter().map(|(node, _)| *node).collect();
    let probe = Probe {
        senders: nodes.len(),
        listeners,
        ports: ports.into(),
    };
    let silent: Vec<BTreeSet<SocketAddr>> = jobs.run(&Step::Probe(probe), &nodes).await?;
    let mut obstacles = Vec::new();
    for ((node, survey), port) in surveys
        .iter()
        .flat_map(|survey| ports.map(|port| (survey, port)))
    {
        let senders = nodes
            .iter()
            .zip(&silent)
            .filter(|(_, silent)| silent.contains(&(survey.address, port).into()));
        let senders = names(senders.map(|(node, _)| *node));
        let text = format!(
            "{}: UDP port {port} at {} is not reachable from {senders}: open it between the nodes",
            node.name, survey.address
        );
        match (senders.is_empty(), port == given_esp) {
            (true, _) => {}
            (false, true) => eprintln!("warning: {text}, if you use encrypted networks"),
            (false, false) => obstacles.push(text),
        }
    }
    refuse(&obstacles)
}

/// What `docker login` has stored for an image's registry, encoded for Docker's API.
fn credentials(image: &str) -> Result<String> {
    let dir = std::env::var_os("DOCKER_CONFIG")
        .map(PathBuf::from)
        .or_else(|| Some(std::env::home_dir()?.join(".docker")));
    let file = dir.unwrap_or_default().join("config.json");
    let config: Value = std::fs::read(&file)
        .ok()
        .and_then(|bytes| serde_json::from_slice(&bytes).ok())
        .unwrap_or_default();
    let registry = match image.split_once('/') {
        Some((host, _))
            if host != "docker.io" && (host.contains(['.', ':']) || host == "localhost") =>
        {
            host
        }
        _ => "https://index.docker.io/v1/",
    };
    let login = BASE64
        .decode(text(&config["auths"][registry]["auth"]).as_bytes())
        .unwrap_or_default();
    let login = String::from_utf8_lossy(&login);
    let (user, password) = login.split_once(':').unwrap_or_default();
    ensure!(
        !user.is_empty(),
        "{} has no password for {registry}: run 'docker login {registry}' without a credential helper",
        file.display()
    );
    Ok(BASE64URL.encode(
        json!({"username": user, "password": password, "serveraddress": registry})
            .to_string()
            .as_bytes(),
    ))
}
