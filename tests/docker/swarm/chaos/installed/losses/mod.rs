//! Counts what clients lose in ordinary events, in a swarm with our agents and in one with only Docker.
//!
//! ```text
//!   outside ── router, with the registry ─┬─ host1, host2, host3: managers ─┬─ a task of each service
//!                                         ├─ host4: a worker ───────────────┘
//!                                         └─ host5: a worker with the clients
//! ```
//!
//! `OVERLAY_DP_EVENTS` selects the rows that contain one of its texts, separated by `|`.
//! `OVERLAY_DP_RUNS` says how often each is measured.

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
#[ignore = "it takes a whole machine for over an hour: see docs/testing.md"]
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

/// One measurement of an event.
struct Run {
    ours: Outcome,
    dockers: Outcome,
    /// The losses behind a proxy that retries, if the event's goal refers to it.
    proxy: Option<Losses>,
}

fn compare(ours: &mut Swarm, dockers: &mut Swarm) -> Result<()> {
    let once = [events::JOIN]
        .into_iter()
        .chain(events::EVERYWHERE)
        .chain(events::UNNOTICED);
    let at = |place| events::ON_A_NODE.map(|event| (event, place));
    let rows = once.map(|event| (event, ""));
    let selection: String = setting("OVERLAY_DP_EVENTS").unwrap_or_default();
    let mut missed = Vec::new();
    let mut has_baseline = true;
    print_head();
    for (event, place) in rows.chain(at(", worker")).chain(at(", leader")) {
        let name = format!("{}{place}", event.name);
        let count = match event.name == events::JOIN.name {
            // The other events need the node that joins.
            true => 1,
            false if !selection.split('|').any(|text| name.contains(text)) => continue,
            false => setting("OVERLAY_DP_RUNS").unwrap_or(3),
        };
        ensure!(
            has_baseline,
            "Docker's swarm is broken: measure the rows from '{name}' on with OVERLAY_DP_EVENTS"
        );
        let mut runs = Vec::new();
        while has_baseline && runs.len() < count {
            let mut measure =
                || measure(ours, dockers, event, place == ", leader").context(name.clone());
            let mut run = measure()?;
            // With either driver, a new leader sometimes replaces further tasks. It must not do so twice.
            if run.dockers.has_recovered && run.ours.ended > run.dockers.ended {
                print_row(&format!("{name}, repeated"), &[run], "");
                run = measure()?;
            }
            has_baseline = run.dockers.has_recovered;
            runs.push(run);
        }
        let is_met = runs.iter().all(|run| meets_goal(event, run));
        print_row(&name, &runs, if is_met { "" } else { "MISSED" });
        missed.extend((!is_met).then_some(name));
    }
    ensure!(
        missed.is_empty(),
        "we lose too much in: {}",
        missed.join("; ")
    );
    Ok(())
}

/// Gives the event to both swarms at the same time, so that both see the same load on the machine.
fn measure(ours: &mut Swarm, dockers: &mut Swarm, event: Event, at_leader: bool) -> Result<Run> {
    let count = |swarm: &mut Swarm| {
        let leader = swarm.leader()?;
        let host = if at_leader { leader } else { WORKER };
        swarm.count(|swarm| (event.run)(swarm, host))
    };
    std::thread::scope(|scope| {
        let ours = scope.spawn(|| count(ours).context("in our swarm"));
        let proxy =
            (event.goal == Goal::AsProxy).then(|| Proxy::start(&dockers.client, SETUP.timeout));
        let proxy = proxy.transpose()?;
        let dockers = count(dockers).context("in Docker's swarm")?;
        let proxy = proxy.map(Proxy::finish).transpose()?;
        Ok(Run {
            ours: ours.join().unwrap()?,
            dockers,
            proxy,
        })
    })
}

fn print_head() {
    println!(
        "Each client sends 20 requests a second to four tasks. Failed requests are those by VIP, \
         by published port, and on our encrypted network. Failed connects stand in brackets, and \
         the span is from the first failure to the last. Slow requests took over a second. \
         Each task has two long-lived connections, and the tasks that have ended stand in brackets. \
         A range is that of the runs."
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

fn print_row(name: &str, runs: &[Run], verdict: &str) {
    let proxies = Vec::from_iter(runs.iter().filter_map(|run| run.proxy.as_ref()));
    if !proxies.is_empty() {
        let slow = range(&proxies, |losses| losses.slow);
        let failed = failures(&proxies);
        println!("| {name}, through nginx | | | | | {failed} | {slow} | | | |");
    }
    let ours = cells(&Vec::from_iter(runs.iter().map(|run| &run.ours)));
    let dockers = cells(&Vec::from_iter(runs.iter().map(|run| &run.dockers)));
    println!("| {name} | {ours} | {dockers} | {verdict} |");
}

fn cells(outcomes: &[&Outcome]) -> String {
    let each = |cell: fn(&[&Losses]) -> String| {
        let of_path = |path| Vec::from_iter(outcomes.iter().map(|it| &it.requests[path]));
        let paths = 0..outcomes[0].requests.len();
        Vec::from_iter(paths.map(|path| cell(&of_path(path)))).join(", ")
    };
    let all = outcomes.iter().flat_map(|outcome| &outcome.requests);
    let span = all.map(|losses| losses.span).max();
    format!(
        "{} | {} | {:.1} | {} ({})",
        each(failures),
        each(|runs| range(runs, |losses| losses.slow)),
        span.unwrap_or_default().as_secs_f32(),
        range(outcomes, |outcome| outcome.broken),
        range(outcomes, |outcome| outcome.ended)
    )
}

fn failures(runs: &[&Losses]) -> String {
    let failed = range(runs, |losses| losses.failed);
    format!("{failed} ({})", range(runs, |losses| losses.unconnected))
}

fn range<T>(runs: &[&T], figure: fn(&T) -> usize) -> String {
    let figures = || runs.iter().map(|run| figure(run));
    match (figures().min().unwrap(), figures().max().unwrap()) {
        (least, most) if least == most => least.to_string(),
        (least, most) => format!("{least}-{most}"),
    }
}

fn meets_goal(event: Event, run: &Run) -> bool {
    let (ours, dockers, proxy) = (&run.ours, &run.dockers, run.proxy);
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
