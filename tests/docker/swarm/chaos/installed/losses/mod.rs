//! Counts what clients lose in ordinary events, in a swarm with our agents and in one with only Docker.
//!
//! ```text
//!   outside ── router, with the registry ─┬─ host1, host2, host3: managers ─┬─ a task of each service
//!                                         ├─ host4: a worker ───────────────┘
//!                                         └─ host5: a worker with the clients
//! ```
//!
//! `OVERLAY_DP_EVENTS` selects the rows that contain one of its texts, separated by `|`. Each text must select a row.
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
use crate::docker::swarm::bed::has_ipvs;
use crate::docker::swarm::install::{join, next_image, with_nodes};
use events::{Event, Goal};
use proxy::Proxy;
use swarm::{Outcome, Setup, Swarm};

const WORKER: usize = 4;
/// Docker's resolver answers for a hanging agent within this time.
const TAKEOVER: Duration = Duration::from_secs(1);
const SETUP: Setup = Setup {
    client_host: 5,
    timeout: Duration::from_secs(2),
    grace: 0,
};

#[test]
#[ignore = "it takes a whole machine for over an hour: see docs/testing.md"]
fn beside_dockers_driver() {
    let rows = select(&setting::<String>("OVERLAY_DP_EVENTS").unwrap_or_default()).unwrap();
    with_nodes(5, |ours| {
        with_nodes(5, |dockers| {
            let registry = ours.start_registry()?;
            let images = [
                registry.image.clone(),
                next_image(ours, &registry.image, None)?,
            ];
            compare(
                &rows,
                &mut deploy(ours, Some(images)).context("the set-up of our swarm")?,
                &mut deploy(dockers, None).context("the set-up of Docker's swarm")?,
            )
        });
        Ok(())
    });
}

#[test]
fn each_text_must_select_a_row() {
    let rows = select("power cut, leader|rolling").unwrap();
    let names = Vec::from_iter(rows.iter().map(|row| &row.name));
    assert_eq!(
        names,
        ["a node joins", "a rolling update", "a power cut, leader"]
    );
    assert!(select("rolling|power cut, manager").is_err());
}

#[test]
fn a_driver_that_has_not_recovered_excuses_no_loss() {
    let outcome = |failed, has_recovered| Outcome {
        requests: vec![Losses {
            failed,
            ..Losses::default()
        }],
        broken: 0,
        ended: 0,
        has_recovered,
    };
    for (failed, has_recovered, is_met) in [(1, true, true), (1, false, false), (0, false, true)] {
        let run = Run {
            ours: outcome(failed, true),
            dockers: outcome(1000, has_recovered),
            proxy: None,
        };
        assert_eq!(meets_goal(Goal::AsDocker, &run), is_met);
    }
}

/// An event at one place.
struct Row {
    name: String,
    event: Event,
    at_leader: bool,
}

/// The rows whose names contain one of these texts, after the one in which a node joins: the others need that node.
fn select(texts: &str) -> Result<Vec<Row>> {
    let once = [events::JOIN]
        .into_iter()
        .chain(events::EVERYWHERE)
        .chain(events::UNNOTICED)
        .map(|event| (event, ""));
    let at = |place| events::ON_A_NODE.map(|event| (event, place));
    let all = once.chain(at(", worker")).chain(at(", leader"));
    let mut rows = Vec::from_iter(all.map(|(event, place)| Row {
        name: format!("{}{place}", event.name),
        event,
        at_leader: place == ", leader",
    }));
    for text in texts.split('|') {
        ensure!(
            rows.iter().any(|row| row.name.contains(text)),
            "OVERLAY_DP_EVENTS: no row's name contains '{text}'"
        );
    }
    rows.retain(|row| {
        row.name == events::JOIN.name || texts.split('|').any(|text| row.name.contains(text))
    });
    Ok(rows)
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

fn compare(rows: &[Row], ours: &mut Swarm, dockers: &mut Swarm) -> Result<()> {
    let mut missed = Vec::new();
    let mut has_baseline = true;
    print_head();
    for row in rows {
        let name = row.name.as_str();
        let count = if name == events::JOIN.name {
            1
        } else {
            setting("OVERLAY_DP_RUNS").unwrap_or(3)
        };
        ensure!(
            has_baseline,
            "Docker's swarm is broken: measure the rows from '{name}' on with OVERLAY_DP_EVENTS"
        );
        let mut runs = Vec::new();
        while has_baseline && runs.len() < count {
            let run = measure(ours, dockers, row).with_context(|| name.to_owned())?;
            has_baseline = run.dockers.has_recovered;
            runs.push(run);
        }
        let is_met = runs.iter().all(|run| meets_goal(row.event.goal, run));
        print_row(name, &runs, if is_met { "" } else { "MISSED" });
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
fn measure(ours: &mut Swarm, dockers: &mut Swarm, row: &Row) -> Result<Run> {
    let event = row.event;
    let count = |swarm: &mut Swarm| {
        let leader = swarm.leader()?;
        let host = if row.at_leader { leader } else { WORKER };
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
    let dockers = runs.iter().map(|run| &run.dockers);
    let recovered = Vec::from_iter(dockers.filter(|outcome| outcome.has_recovered));
    let dockers = if recovered.is_empty() {
        "| | |".to_owned()
    } else {
        cells(&recovered)
    };
    println!("| {name} | {ours} | {dockers} | {verdict} |");
    if recovered.len() < runs.len() {
        let last = runs.len();
        println!("| {name}, run {last} | | | | | did not recover | | | | |");
    }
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

fn meets_goal(goal: Goal, run: &Run) -> bool {
    let (ours, dockers, proxy) = (&run.ours, &run.dockers, run.proxy);
    let is_as_docker = |losses: &Losses| {
        // Without a baseline, no loss is excused.
        if !dockers.has_recovered {
            return losses.failed == 0;
        }
        let mut others = dockers.requests.iter();
        losses.unconnected == 0 && others.any(|other| losses.is_at_most(other))
    };
    let is_as_proxy = |losses: &Losses| proxy.is_some_and(|proxy| losses.is_at_most(&proxy));
    let all = &ours.requests;
    ours.broken <= dockers.broken.min(2 * ours.ended)
        && ours.ended <= dockers.ended
        && match goal {
            Goal::NoLoss => all.iter().all(|losses| losses.failed == 0),
            Goal::AsDocker => all.iter().all(is_as_docker),
            Goal::AsDockerAfterTakeover => all[0].span <= TAKEOVER && is_as_docker(&all[1]),
            Goal::AsProxy => all
                .iter()
                .all(|losses| is_as_docker(losses) && is_as_proxy(losses)),
        }
}
