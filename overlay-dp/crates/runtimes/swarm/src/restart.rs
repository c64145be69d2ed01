//! `swarm restart`: replaces a service's tasks, if they stay with their data.

use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use overlay_api::Instance;
use overlay_api::consent::{Consent, RiskKind};
use overlay_docker::replacement::{self, Homes, Method, Workload, review_restart};
use overlay_docker_api::Node;

use crate::dispatch::checks::job_name;
use crate::dispatch::nodes::Nodes;
use crate::survey::Survey;
use crate::{START_TIMEOUT, connect_across_elections, risks, wait};

/// What `swarm restart` is asked for.
pub struct Restart {
    /// The service's name.
    pub service: String,
    /// The risks that the operator accepts.
    pub consent: Consent,
    /// Whether to return once the restart has begun.
    pub detaches: bool,
}

/// Restarts a service, or waits for its restart.
///
/// # Errors
/// Changes nothing if the restart would repeat a finished task, or has a risk that is not accepted.
pub async fn restart(socket: &Path, instance: &Instance, restart: &Restart) -> Result<String> {
    let (client, name) = (&connect_across_elections(socket).await?, &*restart.service);
    client.service(name).await?.with_context(|| {
        format!(
            "Swarm has no service '{}': see 'docker service ls'",
            name.escape_debug()
        )
    })?;
    let (service, all) = Workload::read_one(client, name).await?;
    let (mut counter, mut homes) = (service.spec().task_template.force_update, Homes::new());
    if !service.is_restarting() {
        let nodes = &Nodes::new(client, instance, None, job_name(client).await?).await?;
        counter = counter.wrapping_add(1);
        homes = begin(nodes, service, &all, &restart.consent).await?;
    }
    if restart.detaches {
        return Ok(format!("Swarm is replacing the tasks of {name}"));
    }
    let advice = format!("see 'docker service ps --no-trunc {name}'");
    wait(client, START_TIMEOUT, async || {
        let (service, all) = Workload::read_one(client, name).await?;
        let status = &service.service.update_status;
        ensure!(
            service.spec().task_template.force_update >= counter,
            "Swarm has rolled the restart back: {advice}"
        );
        ensure!(
            !status.is_paused(),
            "Swarm has paused the restart, because a task has failed: {advice}"
        );
        if status.is_running() || !service.is_settled(|task| task.spec.force_update >= counter) {
            return Ok(Err(format!("the tasks of {name}: {advice}")));
        }
        if let Some(loss) = service.describe_lost_homes(&homes, &all) {
            bail!(loss);
        }
        Ok(Ok(format!("replaced the tasks of {name}")))
    })
    .await
}

/// Returns the nodes to which the tasks must return.
async fn begin(
    nodes: &Nodes<'_>,
    service: Workload,
    all: &[Node],
    consent: &Consent,
) -> Result<Homes> {
    let (client, mut services) = (nodes.client, [service]);
    review_restart(&services[0], all)?;
    nodes.check_release().await?;
    let [service] = &services;
    let asks_all = service.awaits_node_with_data() || service.may_have_local_image();
    let used = service.nodes();
    let asked = all
        .iter()
        .filter(|node| asks_all || used.contains(&*node.id));
    let survey = Survey::take(nodes, asked, &services, Vec::new()).await?;
    survey.add_to(&mut services);
    let mut found = review_restart(&services[0], all)?;
    found.extend(risks::of_replacement(client, &services, &survey, Method::Restart).await?);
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
    let [service] = &services;
    let is_applied = replacement::restart(service).apply(client).await?;
    ensure!(
        is_applied,
        "service '{}' has just been changed: try again",
        service.name()
    );
    let mut homes = service.data_location(all).homes;
    homes.retain(|_, _| service.is_pinned(all));
    Ok(homes)
}
