//! All results, for people.

use std::fmt::Write;

use crate::judge;
use crate::limits::swarm_goal;
use crate::peer::Peer;
use crate::report::{Line, Report};
use crate::stats::Summary;

/// A paragraph for each metric and wire: the peers' values, their ratios, and the limits.
pub fn render(report: &Report) -> String {
    let mut text = format!(
        "Container to container, kernel {}; {} rounds; CPUs {:?}, streams {:?}.\n\
         The median and the range of the rounds, and the median ratios within them.\n",
        report.kernel, report.rounds, report.cpus, report.stream_cpus,
    );
    for line in &report.lines {
        let _ = writeln!(
            text,
            "\n{}, in {}{}",
            line.name(),
            line.unit,
            goal(line).unwrap_or_default()
        );
        for series in &line.series {
            let ratios = references(series.peer).filter_map(|other| {
                Some(format!(
                    "{:.2} {}",
                    line.ratio(series.peer, other)?.median,
                    other.name()
                ))
            });
            let values = series.summary.as_ref().map_or("-".to_owned(), with_range);
            let _ = writeln!(
                text,
                " {:<15} {values:<20} {}",
                series.peer.name(),
                Vec::from_iter(ratios).join(", ")
            );
        }
        for check in judge::ratios(line) {
            let _ = writeln!(text, " {check}");
        }
    }
    text
}

/// The peers with which one is compared.
fn references(peer: Peer) -> impl Iterator<Item = Peer> {
    let special: &[Peer] = match peer {
        Peer::Xdp | Peer::XdpPrevious => &[Peer::Redirect],
        Peer::XdpUplink => &[Peer::RedirectUplink],
        Peer::Encrypted => &[Peer::Auto, Peer::Wireguard, Peer::Previous],
        Peer::Previous => &[Peer::Wireguard],
        Peer::Nat => &[Peer::Nebula],
        Peer::Relayed => &[Peer::NebulaRelayed],
        Peer::Policies | Peer::Vip => &[Peer::Auto],
        Peer::Swarm | Peer::SwarmOlder | Peer::MeshTwin | Peer::SwarmPrevious => &[Peer::Mesh],
        _ => &[],
    };
    let all = [Peer::Kernel, Peer::Bare, Peer::Docker]
        .iter()
        .chain(special);
    all.copied().filter(move |other| *other != peer)
}

/// `; goal 1.50: not yet`
fn goal(line: &Line) -> Option<String> {
    let (goal, ratio) = (
        swarm_goal(line.metric)?,
        line.ratio(Peer::Swarm, Peer::Mesh)?.median,
    );
    let word = if line.metric.reaches(ratio, goal) {
        "reached"
    } else {
        "not yet"
    };
    Some(format!("; goal {goal:.2}: {word}"))
}

/// `12.3 [11.9 - 14]`
fn with_range(summary: &Summary) -> String {
    let Summary {
        median, min, max, ..
    } = summary;
    format!("{} [{} - {}]", short(*median), short(*min), short(*max))
}

/// Three digits, which is more than the next run will reproduce.
fn short(value: f64) -> String {
    match value.abs() {
        0.0 => "0".to_owned(),
        v if v < 10.0 => format!("{value:.2}"),
        v if v < 100.0 => format!("{value:.1}"),
        _ => format!("{value:.0}"),
    }
}
