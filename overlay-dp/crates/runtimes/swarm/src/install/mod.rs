//! `swarm install`: checks the nodes, upgrades their agents one at a time, and leaves the rest to the global service.

mod checks;
mod entry;

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use ipnetwork::IpNetwork;
use overlay_core::shell;
use overlay_docker::SWARM_DRIVER;
use overlay_docker::installation::{
    NAME, Release, Settings, Underlay, install_command, replace_duplicate_tasks, service,
};
use overlay_docker_api::{Client, Node};

use crate::dispatch::checks::job_name;
use crate::dispatch::{Dispatcher, Reports, job};
use crate::docker_config::credentials;
use crate::step::{Agent, Entry, Step, request_of};
use crate::{
    REACTION_TIMEOUT, START_TIMEOUT, cancel, connect, keeper, names, none_left, option_value,
    refuse, refuse_inside, task, wait,
};

/// The options of `swarm install`. What is `None` stays as in the last installation.
pub struct Installation {
    /// The image for all nodes.
    pub image: String,
    /// Further options of `attach`.
    pub options: Option<Vec<String>>,
    /// The subnet of the addresses that carry the containers' traffic.
    pub subnet: Option<IpNetwork>,
    /// Whether the nodes get the credentials of `docker login`.
    pub with_registry_auth: bool,
    /// Whether to stop after the checks.
    pub is_dry_run: bool,
}

/// Installs, upgrades or repairs the agents on all Linux nodes.
///
/// # Errors
/// Names the nodes that can't run the agent. An upgrade ends at the first one.
pub async fn install(socket: &Path, wanted: Installation) -> Result<String> {
    let is_dry_run = wanted.is_dry_run;
    if !is_dry_run {
        refuse_inside(&format!("install --image {}", shell::quote(&wanted.image)))?;
    }
    let mut client = connect(socket).await?;
    client.registry_auth = wanted
        .with_registry_auth
        .then(|| credentials(&wanted.image))
        .transpose()?;
    client
        .nodes()
        .await
        .context("Swarm does not answer: if that stays so, restart Docker on this node")?;
    task::check_name(&client, NAME).await?;

    let settings = Settings::read(&client).await?;
    let mut dispatcher = prepare(&client, &settings, wanted).await?;
    if let Some(id) = &dispatcher.request.loaded {
        eprintln!("the image is not from a registry, so each node must have {id}");
    }
    if is_dry_run {
        return dry_run(dispatcher, &settings).await;
    }
    cancel(socket).await?;
    // While a leader without the plugin stalls Swarm, no job runs.
    entry::repair_own_node(&dispatcher, &settings, &client.nodes().await?).await?;
    let all = known_nodes(&client).await?;
    let mut reports = check(&mut dispatcher, &settings, &all).await?;

    entry::ensure_cluster(&dispatcher, &all, &mut reports).await?;
    for (node, report) in &reports {
        let name = &node.name;
        match report.agent {
            Agent::Foreign => eprintln!(
                "{name}: leaving its agent in place, because 'swarm install' did not install it"
            ),
            Agent::Outdated | Agent::Stopped => {
                eprintln!("{name}: replacing its agent");
                dispatcher.run_on(Step::Install(Entry::None), node).await?;
            }
            Agent::Missing | Agent::Current => {}
        }
    }
    let request = &dispatcher.request;
    Settings::change(&client, |settings| {
        (settings.installed, settings.underlay) = (Some(request.release.clone()), request.underlay);
    })
    .await?;
    let service = keeper::create_service(&client, request).await?;
    entry::join_new_nodes(&dispatcher, &reports).await?;
    wait_for_nodes(&client, &service, &reports).await?;
    // After an error, the agents try again.
    for message in replace_duplicate_tasks(&client, socket)
        .await
        .unwrap_or_default()
    {
        eprintln!("warning: {message}");
    }
    report_unreached(&all, &reports, &request.release.image)?;
    Ok(format!(
        "the driver {SWARM_DRIVER} is ready on {}",
        names(reports.iter().map(|(node, _)| *node))
    ))
}

/// Runs the checks, and says what an installation would do.
async fn dry_run(mut dispatcher: Dispatcher<'_>, settings: &Settings) -> Result<String> {
    dispatcher.job = job_name(dispatcher.client).await?;
    let all = known_nodes(dispatcher.client).await?;
    let reports = check(&mut dispatcher, settings, &all).await?;
    for (node, report) in &reports {
        let outlook = match report.agent {
            Agent::Current => "its agent is up to date",
            Agent::Missing => "would get an agent",
            Agent::Foreign => "its agent would stay, because 'swarm install' did not install it",
            Agent::Outdated | Agent::Stopped => "its agent would be replaced",
        };
        eprintln!("{}: {outlook}", node.name);
    }
    report_unreached(&all, &reports, &dispatcher.request.release.image)?;
    Ok(format!(
        "the checks pass on {}; nothing was installed",
        names(reports.iter().map(|(node, _)| *node))
    ))
}

/// Completes the options with those of the last installation.
async fn prepare<'a>(
    client: &'a Client,
    settings: &Settings,
    wanted: Installation,
) -> Result<Dispatcher<'a>> {
    let in_service = service::read(client).await?.as_ref().and_then(request_of);
    let (options, underlay) = match (&settings.installed, in_service) {
        (Some(release), _) => (release.options.clone(), settings.underlay),
        (None, Some(request)) => (request.release.options, request.underlay),
        (None, None) => (Vec::new(), Underlay::DataPath),
    };
    let release = Release {
        image: wanted.image,
        options: wanted.options.unwrap_or(options),
    };
    ensure!(
        wanted.subnet.is_none() || option_value(&release.options, "--iface").is_none(),
        "--data-path-subnet and the agents' option --iface exclude each other: omit one, or add \
         --reset-options"
    );
    let underlay = wanted.subnet.map_or(underlay, Underlay::Subnet);
    Dispatcher::new(client, release, underlay).await
}

/// Lists the nodes, once a new leader has had time to find out which are up.
async fn known_nodes(client: &Client) -> Result<Vec<Node>> {
    let known = wait(client, REACTION_TIMEOUT, async || {
        let nodes = client.nodes().await?;
        let unknown = names(nodes.iter().filter(|node| node.is_unknown));
        Ok(none_left("Swarm's leader to hear from", &unknown))
    });
    // A node that has never connected stays unknown, and counts as down.
    let _ = known.await;
    client.nodes().await
}

/// Checks the nodes, and returns those that steps reach.
async fn check<'n>(
    dispatcher: &mut Dispatcher<'_>,
    settings: &Settings,
    all: &'n [Node],
) -> Result<Reports<'n>> {
    eprintln!(
        "checking {}",
        names(all.iter().filter(|node| dispatcher.has_route(node)))
    );
    let mut reports = dispatcher.run(Step::Check, all).await?;
    // New nodes must use the same network as the agents from packages.
    let avoids_data_path = reports.iter().any(|(_, report)| {
        report
            .details
            .host
            .as_ref()
            .zip(report.details.data_path)
            .is_some_and(|(host, address)| host.vtep != address)
    });
    if settings.installed.is_none()
        && dispatcher.request.underlay == Underlay::DataPath
        && avoids_data_path
    {
        dispatcher.request.underlay = Underlay::Advertised;
        reports = dispatcher.run(Step::Check, all).await?;
    }
    checks::check_one_release(&reports)?;
    if let Some(warning) = checks::describe_downgrade(&reports) {
        eprintln!("warning: {warning}");
    }
    checks::check_one_cluster(&reports)?;
    checks::show_addresses(&reports, dispatcher.request.underlay);
    checks::check_ports(dispatcher, &reports).await?;
    Ok(reports)
}

/// Waits until the service's tasks are healthy, and Swarm knows that these nodes have the driver.
async fn wait_for_nodes(client: &Client, service: &str, reports: &Reports<'_>) -> Result<()> {
    let mut failed = BTreeMap::new();
    wait(client, START_TIMEOUT, async || {
        let mut nodes = client.nodes().await?;
        let tasks = client.tasks(&[("service", service)]).await?;
        nodes.retain(|node| {
            node.is_ready && reports.iter().any(|(reached, _)| reached.id == node.id)
        });
        let (mut pending, mut failures) = (Vec::new(), Vec::new());
        for node in &nodes {
            let mut own = tasks.iter().filter(|task| task.node_id == node.id);
            let runs = own.clone().any(|task| task.is_running());
            // A first failure may be due to a token that has just been replaced.
            if let Some(task) = own.find(|task| {
                !runs
                    && task.has_failed()
                    && *failed.entry(node.id.clone()).or_insert(task.id.clone()) != task.id
            }) {
                let cause = job::failure(client, node, task).await;
                failures.push(format!("{}: {cause}", node.name));
            }
            pending.extend((!node.has_driver || node.takes_our_tasks() && !runs).then_some(node));
        }
        refuse(&failures)?;
        Ok(none_left("Swarm to list the driver on", &names(pending)))
    })
    .await
}

/// Says what happens to the other nodes. Fails for managers that need the operator.
fn report_unreached(all: &[Node], reports: &Reports, image: &str) -> Result<()> {
    let mut obstacles = Vec::new();
    for node in all
        .iter()
        .filter(|node| reports.iter().all(|(reached, _)| reached.id != node.id))
    {
        let outlook = if !node.is_linux {
            "does not run Linux, so it gets no agent".to_owned()
        } else if node.is_unmanaged {
            "is labelled as unmanaged, so it is left alone".to_owned()
        } else if node.is_manager && !node.is_active {
            format!(
                "takes no tasks, and has no agent that this command reaches: run '{}' on that node",
                install_command(image)
            )
        } else {
            "is down, drained or paused, and gets this installation when it is active again"
                .to_owned()
        };
        if node.is_manager && node.is_ready && !node.has_driver {
            obstacles.push(format!(
                "the other nodes are ready, but every manager needs an agent, and {} {outlook}",
                node.name
            ));
        } else {
            eprintln!("warning: {} {outlook}", node.name);
        }
    }
    refuse(&obstacles)
}
