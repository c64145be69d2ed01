//! Takes the services through a stage, in an order that keeps the stack working.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use overlay_docker::client::{Client, text};

use super::service::{self, Service, names};
use super::stage::{Leg, Saved, Stage};
use crate::{START_TIMEOUT, none_left, wait};

/// How long the updates of one stage may take.
const STAGE_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// How long the proxies wait for the other services after a pause. Traefik would poll again by then.
const FRONT_DELAY: Duration = Duration::from_secs(15);
/// How long a service may lack a task that is at least planned. The proxies have started by then.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a service is updated in one stage. An update also fails if a task exits for another reason.
const MAX_ATTEMPTS: usize = 3;

/// Updates the services, and waits until Swarm has replaced their tasks.
pub async fn run(client: &Client, leg: Leg<'_>, stage: Stage) -> Result<()> {
    match stage {
        Stage::Connect => eprintln!("connecting the services to {}", text(&leg.to["Name"])),
        Stage::Disconnect => eprintln!(
            "disconnecting the services from {}",
            text(&leg.from["Name"])
        ),
        Stage::Stop => eprintln!("stopping the services"),
        Stage::Start => eprintln!("starting the services"),
        Stage::Prepare | Stage::Redirect | Stage::Finish => {}
    }
    let (mut attempts, mut last_progress, started) = (
        BTreeMap::<String, usize>::new(),
        Instant::now(),
        Instant::now(),
    );
    wait(STAGE_TIMEOUT, async || {
        let (nodes, both) = (client.nodes().await?, [leg.from, leg.to]);
        let all = service::on_networks(client, &both, &nodes).await?;
        let update = |service| leg.update(stage, service, &all, &nodes);
        let pending = Vec::from_iter(all.iter().filter(|service| update(service).is_some()));
        // Swarm still watches the last new task for a while. Traefik would send requests to the old one meanwhile.
        let is_traefiks_turn =
            !pending.is_empty() && pending.iter().all(|service| service.is_traefik());
        let busy = Vec::from_iter(all.iter().filter(|service| match stage {
            // One that a rolling migration has already moved keeps running, and may fail without the others.
            Stage::Stop => {
                Saved::is_stopped(service)
                    && (service.desired_tasks() > 0 || !service.is_settled(both))
            }
            _ => {
                stage.replaces_tasks()
                    && (!service.is_settled(both) || service.is_updating() && !is_traefiks_turn)
            }
        }));
        let batch = next_batch(stage, pending, !busy.is_empty(), started.elapsed());
        for service in &batch {
            let (name, mut object) = (service.name(), service.object.clone());
            // A scheduler of periodic tasks may have started one since the plan was made.
            if let Some(refusal) = service.would_run_again().filter(|_| stage.replaces_tasks()) {
                bail!("{refusal}");
            }
            let attempts = attempts.entry(name.to_owned()).or_default();
            ensure!(
                *attempts < MAX_ATTEMPTS,
                "the update of service '{name}' has failed or was undone {attempts} times: \
                see 'docker service ps --no-trunc {name}'"
            );
            object["Spec"] = update(service).unwrap_or_default();
            match client.update("services", &object).await {
                Err(error) if error.to_string().contains("out of sequence") => {}
                result => *attempts += result.map(|()| 1)?,
            }
        }
        if !batch.is_empty() || all.iter().any(Service::is_updating) {
            last_progress = Instant::now();
        }
        if let Some(cause) = busy.iter().find_map(|service| service.given_up()) {
            ensure!(last_progress.elapsed() < REPLACEMENT_TIMEOUT, "{cause}");
        }
        let left = names(if batch.is_empty() { busy } else { batch });
        ensure!(
            left.is_empty() || last_progress.elapsed() < START_TIMEOUT,
            "the tasks of {left} don't start or stop: see 'docker service ps --no-trunc'"
        );
        Ok(none_left("the tasks of", &left))
    })
    .await
}

/// Chooses which of the pending services to update now.
pub fn next_batch(
    stage: Stage,
    mut pending: Vec<&Service>,
    is_busy: bool,
    elapsed: Duration,
) -> Vec<&Service> {
    match stage {
        Stage::Connect | Stage::Disconnect if is_busy => pending.clear(),
        Stage::Connect | Stage::Disconnect => {
            // Traefik only polls for tasks, or looks for them when it starts, so it comes right after its servers.
            // Other proxies come first, to find their servers' next VIPs before the previous ones are gone.
            let order = |service: &&Service| {
                (
                    service.is_traefik(),
                    service.has_traefiks_labels(),
                    !service.is_front(),
                    service.is_down_in_updates(),
                )
            };
            let first = pending.iter().map(order).min();
            pending.retain(|service| Some(order(service)) == first);
            // Many applications exit if they start while their database is down.
            if pending.iter().any(|service| service.is_down_in_updates()) {
                pending.truncate(1);
            }
        }
        Stage::Start
            if elapsed < FRONT_DELAY
                && (is_busy || pending.iter().any(|service| !service.is_front())) =>
        {
            pending.retain(|service| !service.is_front());
        }
        _ => {}
    }
    pending
}
