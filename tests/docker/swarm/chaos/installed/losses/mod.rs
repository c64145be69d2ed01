//! Counts what clients lose in ordinary events, in a swarm with our agents and in one with only Docker.
//!
//! ```text
//!   outside ── router, with the registry ─┬─ host1, host2, host3: managers ─┬─ a task of each service
//!                                         ├─ host4: a worker ───────────────┘
//!                                         └─ host5: a worker with the clients
//! ```
//!
//! `OVERLAY_DP_EVENTS` selects the rows that contain one of its texts, separated by `|`.

mod events;
mod outcomes;
mod proxy;
mod swarm;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{Losses, setting};

use super::Chaos;
use crate::docker::swarm::bed::Bed;
use crate::docker::swarm::install::{join, next_image, with_nodes};
use events::{Event, Goal};
use proxy::Proxy;
use swarm::{Outcome, Setup, Swarm, has_ipvs};

const WORKER: usize = 4;
/// Docker's resolver answers for a hanging agent within this time.
const TAKEOVER: Duration = Duration::from_secs(3);
const SETUP: Setup = Setup {
    client_host: 5,
    timeout: Duration::from_secs(2),
    grace: 0,
};

#[test]
#[ignore = "it takes a whole machine for 40 minutes: see docs/testing.md"]
fn beside_dockers_driver() {
    with_nodes(5, |ours| {
        with_nodes(5, |dockers| {
            let registry = ours.start_registry()?;
            let images = [
                registry.image.clone(),
                next_image(ours, &registry.image, None)?,
            ];
            compare(
                &mut deploy(ours, Some(images)).context("the set-up of our swarm")?,
                &mut deploy(dockers, None).context("the set-up of Docker's swarm")?,
            )
        });
        Ok(())
    });
}

/// A swarm without images gets no agents.
fn deploy<'a, 'lab>(
    bed: &'a mut Bed<'lab>,
    images: Option<[String; 2]>,
) -> Result<Swarm<'a, 'lab>> {
    bed.init_swarm("--task-history-limit 1")?;
    for (host, role) in [
        (2, "manager"),
        (3, "manager"),
        (SETUP.client_host, "worker"),
    ] {
        join(bed, host, role)?;
    }
    let is_ours = images.is_some();
    let chaos = Chaos::new(bed, images.unwrap_or_default(), 0);
    Swarm::deploy(chaos, is_ours, vec![1, 2, 3], SETUP)
}

fn compare(ours: &mut Swarm, dockers: &mut Swarm) -> Result<()> {
    let once = [events::JOIN]
        .into_iter()
        .chain(events::EVERYWHERE)
        .chain(events::UNNOTICED);
    let twice = events::ON_A_NODE.into_iter();
    let twice = twice.flat_map(|event| [(event, ", worker"), (event, ", leader")]);
    let selection: String = setting("OVERLAY_DP_EVENTS").unwrap_or_default();
    let mut missed = Vec::new();
    print_head();
    for (event, place) in once.map(|event| (event, "")).chain(twice) {
        let name = format!("{}{place}", event.name);
        // The other events need the node that joins.
        if event.name != events::JOIN.name && !selection.split('|').any(|text| name.contains(text))
        {
            continue;
        }
        let count = |swarm: &mut Swarm| {
            let leader = swarm.leader()?;
            let host = if place == ", leader" { leader } else { WORKER };
            swarm.count(|swarm| (event.run)(swarm, host))
        };
        let mut measure = || {
            let ours = count(ours).with_context(|| format!("{name}, in our swarm"))?;
            let proxy =
                (event.goal == Goal::AsProxy).then(|| Proxy::start(&dockers.client, SETUP.timeout));
            let proxy = proxy.transpose()?;
            let dockers = count(dockers).with_context(|| format!("{name}, in Docker's swarm"))?;
            anyhow::Ok((ours, dockers, proxy.map(Proxy::finish).transpose()?))
        };
        let mut row = measure()?;
        // With either driver, a new leader sometimes replaces further tasks. It must not do so twice.
        if row.0.ended > row.1.ended {
            println!(
                "| {name}, repeated | {} | {} | |",
                cells(&row.0),
                cells(&row.1)
            );
            row = measure()?;
        }
        let (ours, dockers, proxy) = row;
        if let Some(proxy) = proxy {
            println!(
                "| {name}, through nginx | | | | | {} | {} | | | |",
                failures(&proxy),
                proxy.slow
            );
        }
        let is_met = meets_goal(event, &ours, &dockers, proxy);
        let verdict = if is_met { "" } else { "MISSED" };
        println!(
            "| {name} | {} | {} | {verdict} |",
            cells(&ours),
            cells(&dockers)
        );
        missed.extend((!is_met).then_some(name));
    }
    ensure!(
        missed.is_empty(),
        "we lose too much in: {}",
        missed.join("; ")
    );
    Ok(())
}

fn print_head() {
    println!(
        "Each client sends 20 requests a second to four tasks. Failed requests are those by VIP, \
         by published port, and on our encrypted network. Failed connects stand in brackets, and \
         the span is from the first failure to the last. Slow requests took over a second. \
         Each task has two long-lived connections, and the tasks that have ended stand in brackets."
    );
    if !has_ipvs() {
        println!(
            "This kernel has no IPVS. In its place, both clients of Docker's driver take turns \
             among the addresses that Docker's resolver has for tasks.web at that moment."
        );
    }
    println!(
        "| event | ours: failed | slow | span, s | broken | Docker's: failed | slow | span, s | broken | |"
    );
    println!("{}|", "|---".repeat(10));
}

fn cells(outcome: &Outcome) -> String {
    let each =
        |cell: fn(&Losses) -> String| Vec::from_iter(outcome.requests.iter().map(cell)).join(", ");
    let span = outcome.requests.iter().map(|losses| losses.span).max();
    format!(
        "{} | {} | {:.1} | {} ({})",
        each(failures),
        each(|losses| losses.slow.to_string()),
        span.unwrap_or_default().as_secs_f32(),
        outcome.broken,
        outcome.ended
    )
}

fn failures(losses: &Losses) -> String {
    format!("{} ({})", losses.failed, losses.unconnected)
}

fn meets_goal(event: Event, ours: &Outcome, dockers: &Outcome, proxy: Option<Losses>) -> bool {
    let is_as_docker = |losses: &Losses| {
        let mut others = dockers.requests.iter();
        losses.unconnected == 0 && others.any(|other| losses.is_at_most(other))
    };
    let is_as_proxy = |losses: &Losses| proxy.is_some_and(|proxy| losses.is_at_most(&proxy));
    let all = &ours.requests;
    ours.broken <= dockers.broken.min(2 * ours.ended)
        && ours.ended <= dockers.ended
        && match event.goal {
            Goal::NoLoss => all.iter().all(|losses| losses.failed == 0),
            Goal::AsDocker => all.iter().all(is_as_docker),
            Goal::AsDockerAfterTakeover => all[0].span <= TAKEOVER && is_as_docker(&all[1]),
            Goal::AsProxy => all
                .iter()
                .all(|losses| is_as_docker(losses) && is_as_proxy(losses)),
        }
}
