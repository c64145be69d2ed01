//! Gets the first host of a cluster running, and the command's own node where no task can do that.

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use overlay_core::model::HostId;
use overlay_docker::installation::{Roster, Seal, Settings};
use overlay_docker_api::{Client, Node};

use crate::dispatch::{Dispatcher, Reports};
use crate::releases::check_image;
use crate::step::{Agent, Entry, Step};
use crate::wait_for_agent;

/// Stands for the first host until it exists. With an empty roster, the agent of an earlier swarm on these machines
/// would offer its own cluster. No host has this id.
const FUTURE_HOST: HostId = HostId(0);

/// Gives the own node of an installed swarm a working agent.
pub async fn repair_own_node(
    dispatcher: &Dispatcher<'_>,
    settings: &Settings,
    all: &[Node],
) -> Result<()> {
    let own = all
        .iter()
        .filter(|node| node.id == dispatcher.own && settings.installed.is_some());
    let Some((own, report)) = dispatcher.run(Step::Check, own).await?.pop() else {
        return Ok(());
    };
    check_image(&report.details)?;
    let (client, name) = (dispatcher.client, &own.name);
    match (report.agent, &settings.invitation) {
        (Agent::Stopped, _) => {
            eprintln!("{name}: starting its agent");
            dispatcher.run_on(Step::Install(Entry::None), own).await?;
        }
        (Agent::Missing, _) if are_managers_lost(client, &settings.roster, own).await? => {
            let backup = async {
                let stored = settings.backup.as_ref().context("there is none")?;
                stored.load(client).await
            };
            if let Err(error) = backup.await {
                eprintln!("warning: can't read the cluster's backup in Swarm: {error:#}");
                return Ok(());
            }
            eprintln!("{name}: restoring the cluster from its backup in Swarm");
            dispatcher
                .run_on(Step::Install(Entry::Restore), own)
                .await?;
            eprintln!(
                "warning: policies that are newer than Swarm's backup are lost unless another \
                 node still has them, and deleted ones come back: check 'docker exec overlay-dp \
                 overlay-dp policy ls'"
            );
        }
        (Agent::Missing, Some(invitation)) => {
            join(dispatcher, own, invitation).await.map_err(|error| {
                anyhow!(
                    "{error:#}; if the other managers are lost, remove them with 'docker node \
                     rm', and run this command again"
                )
            })?
        }
        _ => {}
    }
    Ok(())
}

/// Whether each of the cluster's managers was on `own`, which has no state, or on a node that Swarm has removed.
async fn are_managers_lost(client: &Client, roster: &Roster, own: &Node) -> Result<bool> {
    for host in &roster.managers {
        match roster.nodes.get(host) {
            Some(node) if *node == own.id || client.node(node).await?.is_none() => {}
            _ => return Ok(false),
        }
    }
    Ok(!roster.managers.is_empty())
}

/// Has the nodes' cluster follow the swarm, and creates one if they have none. Updates the founder's report.
pub async fn ensure_cluster(
    dispatcher: &Dispatcher<'_>,
    all: &[Node],
    reports: &mut Reports<'_>,
) -> Result<()> {
    let Dispatcher {
        client,
        own,
        request,
        ..
    } = dispatcher;
    let report_of = |node: &Node| {
        reports
            .iter()
            .find(|(reached, _)| reached.id == node.id)
            .map(|(_, report)| report)
    };
    let members = Vec::from_iter(all.iter().filter(|node| {
        report_of(node).map_or(node.has_driver, |report| report.agent != Agent::Missing)
    }));
    let restores = reports
        .iter()
        .any(|(node, report)| node.id == *own && report.details.has_backup);
    let before = Settings::read(client).await?;
    let follow = |settings: &mut Settings| {
        if settings.installed.is_none() {
            (settings.follow, settings.installed, settings.underlay) =
                (true, Some(request.release.clone()), request.underlay);
        }
    };
    let first = if let Some(member) = members
        .iter()
        // Surviving workers follow a restored manager by themselves.
        .filter(|node| node.is_manager || !restores)
        .max_by_key(|node| (node.is_manager, node.id == *own))
    {
        ensure!(
            member.is_manager,
            "no manager of the swarm has an agent, but {0} is in a cluster: run 'docker node \
             promote {1}'; if that cluster's managers are lost, also run 'docker exec overlay-dp \
             overlay-dp cluster recover --force' on {0}; then run this command again",
            member.name,
            member.id
        );
        report_of(member)
            .and_then(|report| Some((report.details.host.as_ref()?.id, member.id.clone())))
    } else {
        let managers = reports
            .iter()
            .map(|(node, _)| *node)
            .filter(|node| node.is_manager);
        let Some(founder) = managers.max_by_key(|node| node.id == *own) else {
            bail!("no manager of the swarm can run the agent");
        };
        if before.secret.is_some() && !restores {
            eprintln!(
                "warning: no node has the former cluster's state, so the policies that are not in \
                 labels are lost"
            );
        }
        Settings::change(client, |settings| {
            *settings = Settings::default();
            settings
                .roster
                .nodes
                .insert(FUTURE_HOST, founder.id.clone());
            follow(settings);
        })
        .await?;
        if restores {
            eprintln!(
                "{}: restoring the cluster from the given backup",
                founder.name
            );
            eprintln!(
                "warning: new services wait for the backup's other hosts: remove those that are \
                 lost with 'docker exec overlay-dp overlay-dp host rm HOST'"
            );
        } else {
            eprintln!("{}: creating the cluster", founder.name);
        }
        let report = dispatcher
            .run_on(Step::Install(Entry::Create), founder)
            .await?;
        for (_, earlier) in reports.iter_mut().filter(|(node, _)| node.id == founder.id) {
            *earlier = report.clone();
        }
        report
            .details
            .host
            .map(|host| (host.id, founder.id.clone()))
    };
    let change = |settings: &mut Settings| {
        follow(settings);
        settings.roster.nodes.remove(&FUTURE_HOST);
        if settings.roster.nodes.is_empty() {
            settings.roster.nodes.extend(first.clone());
        }
    };
    Settings::change(client, change).await.map(drop)
}

/// Announces the nodes that the service lets join, and does that for the own node if it gets no task.
pub async fn join_new_nodes(dispatcher: &Dispatcher<'_>, reports: &Reports<'_>) -> Result<()> {
    for (node, _) in reports
        .iter()
        .filter(|(_, report)| report.agent == Agent::Missing)
    {
        if node.takes_our_tasks() {
            eprintln!("{}: joining the cluster", node.name);
        } else {
            let invitation =
                wait_for_agent(dispatcher.client, |settings| settings.invitation).await?;
            join(dispatcher, node, &invitation).await?;
        }
    }
    Ok(())
}

async fn join(dispatcher: &Dispatcher<'_>, node: &Node, sealed: &str) -> Result<()> {
    let invitation = Seal::read(dispatcher.client)
        .await?
        .decrypt(sealed)
        .context("can't read the cluster's join token")?;
    eprintln!("{}: joining the cluster", node.name);
    let step = Step::Install(Entry::Join(serde_json::from_slice(&invitation)?));
    dispatcher.run_on(step, node).await.map(drop)
}
