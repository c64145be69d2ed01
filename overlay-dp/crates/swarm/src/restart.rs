//! `swarm restart`: replaces a service's tasks, and keeps them with their data.

use std::path::Path;

use anyhow::{Context as _, Result, bail};
use overlay_api::Instance;
use overlay_api::consent::{Consent, RiskKind};
use overlay_docker::replacement::{
    Method, Saved, Workload, advance_restart, begin_restart, review_restart, window,
};
use overlay_docker_api::SwarmService;

use crate::dispatch::checks::job_name;
use crate::dispatch::nodes::Nodes;
use crate::survey::Survey;
use crate::{START_TIMEOUT, connect, risks, wait};

/// What `swarm restart` is asked for.
pub struct Restart {
    /// The service's name.
    pub service: String,
    /// The risks that the operator accepts.
    pub consent: Consent,
    /// Whether to leave the restart to the managers' agents once it has begun.
    pub detaches: bool,
}

/// Restarts a service, or resumes its restart.
///
/// # Errors
/// Changes nothing if the restart would repeat a finished task, or has a risk that is not accepted.
pub async fn restart(socket: &Path, instance: &Instance, restart: &Restart) -> Result<String> {
    let (client, name) = (&connect(socket).await?, &*restart.service);
    window::recover(client).await?;
    let service = client.service(name).await?.with_context(|| {
        format!(
            "Swarm has no service '{}': see 'docker service ls'",
            name.escape_debug()
        )
    })?;
    let nodes = &Nodes::new(client, instance, None, job_name(client).await?).await?;
    begin(nodes, service.clone(), &restart.consent).await?;
    if restart.detaches {
        advance_restart(client, name, nodes.place_tasks()).await?;
        return Ok(format!(
            "the managers' agents are replacing the tasks of {name}"
        ));
    }
    wait(START_TIMEOUT, async || {
        let is_done = advance_restart(client, name, nodes.place_tasks()).await?;
        let what = || format!("the tasks of {name}: see 'docker service ps --no-trunc {name}'");
        Ok(is_done.then_some(()).ok_or_else(what))
    })
    .await?;
    let counter = |service: &SwarmService| service.spec.task_template.force_update;
    let was_under_way = Saved::of(&service.spec).is_some();
    if !was_under_way
        && client.service(name).await?.as_ref().map(counter) == Some(counter(&service))
    {
        bail!("Swarm has rolled the restart back: see 'docker service ps --no-trunc {name}'");
    }
    Ok(format!("replaced the tasks of {name}"))
}

async fn begin(nodes: &Nodes<'_>, service: SwarmService, consent: &Consent) -> Result<()> {
    let (client, all) = (nodes.client, nodes.client.nodes().await?);
    let mut services = Workload::read(client, vec![service], &all).await?;
    review_restart(&services[0], &all)?;
    if Saved::of(services[0].spec()).is_some() {
        return Ok(());
    }
    nodes.check_release().await?;
    let (is_lost, used) = (services[0].awaits_node_with_data(), services[0].nodes());
    let asked = all
        .iter()
        .filter(|node| is_lost || used.contains(&*node.id));
    let survey = Survey::take(nodes, asked, &services, Vec::new()).await?;
    survey.add_to(&mut services);
    let mut found = review_restart(&services[0], &all)?;
    found.extend(risks::of_replacement(client, &services, &all, &survey, Method::Restart).await?);
    for (node, cause) in &survey.missed {
        let text = format!("the volumes on {} were not checked ({cause})", node.name);
        if nodes.why_unreachable(node).is_none() {
            found.push(RiskKind::Unchecked.risk(text));
        } else {
            eprintln!("warning: {text}");
        }
    }
    risks::refuse_unless_accepted(Vec::new(), &found, consent)?;
    // Swarm itself changes a service when its update completes.
    let latest = client.service(&services[0].service.id).await?;
    if let Some(latest) = latest.filter(|latest| latest.spec == *services[0].spec()) {
        services[0].service = latest;
    }
    begin_restart(client, &services[0], &all).await
}
