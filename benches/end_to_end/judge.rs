//! Checks whether the results are good enough.

use anyhow::{Result, bail};
use overlay_bench::verdict::{Bound, Check};

use crate::limits::{self, Limit};
use crate::metric::Metric;
use crate::peer::Peer;
use crate::report::{Line, Report, Series};

/// The round-trip times promised to users, in ms.
const P50_LIMIT: f64 = 1.0;
const P99_LIMIT: f64 = 5.0;
/// How much worse a ratio may be than in the baseline.
const SLACK: f64 = 0.10;

/// All limits of these lines, with their results.
pub fn checks(lines: &[Line]) -> Vec<Check> {
    lines
        .iter()
        .flat_map(|line| [ratios(line), promises(line)].concat())
        .collect()
}

/// The limits against regressions, for the peers that took part.
pub fn ratios(line: &Line) -> Vec<Check> {
    let (metric, wire) = (line.metric, line.wire.parse().ok());
    let bound = if metric.more_is_better() {
        Bound::AtLeast
    } else {
        Bound::AtMost
    };
    let all = limits::limits(metric, wire).into_iter();
    all.filter(|limit| line.of(limit.of).and(line.of(limit.to)).is_some())
        .map(|Limit { of, to, ratio }| Check {
            name: format!("{}: {}/{}", line.name(), of.name(), to.name()),
            value: line.ratio(of, to).map_or(f64::NAN, |ratios| ratios.median),
            bound: bound(ratio),
            is_headline: limits::is_headline(metric, wire, of),
        })
        .collect()
}

/// The absolute limits: for round trips, and for repeated SYNs.
fn promises(line: &Line) -> Vec<Check> {
    let median_ms = |series: &Series| series.summary.map_or(f64::NAN, |all| all.median / 1e3);
    let (limit, unit, value): (f64, &str, fn(&Series) -> f64) = match line.metric {
        Metric::UdpP50 | Metric::TcpP50 | Metric::LoadedP50 => (P50_LIMIT, ", in ms", median_ms),
        Metric::UdpP99 | Metric::TcpP99 | Metric::LoadedP99 => (P99_LIMIT, ", in ms", median_ms),
        Metric::RepeatedSyns => (0.0, "", |series| series.values.iter().sum()),
        _ => return Vec::new(),
    };
    // Streams in single frames can fill the rings of the lab's own veths, which then wait for ksoftirqd.
    let is_loaded = matches!(line.metric, Metric::LoadedP50 | Metric::LoadedP99);
    if is_loaded && line.of(Peer::Bare).is_some_and(|bare| value(bare) > limit) {
        eprintln!(
            "NOT CHECKED, because bare routing misses it too: {}",
            line.name()
        );
        return Vec::new();
    }
    let is_ours = |series: &&Series| series.peer.datapath().is_some() && !series.peer.is_previous();
    let check = |series: &Series| Check {
        is_headline: false,
        ..Check::at_most(
            format!("{}: {}{unit}", line.name(), series.peer.name()),
            value(series),
            limit,
        )
    };
    line.series.iter().filter(is_ours).map(check).collect()
}

/// Fails if a ratio to kernel vxlan is worse than in the baseline by more than a tenth, and by more
/// than such ratios vary.
pub fn regressions(report: &Report, baseline: &Report) -> Result<()> {
    let mut worse = Vec::new();
    let mut compared = 0;
    for line in &report.lines {
        let mut known = baseline.lines.iter();
        let Some(old) = known.find(|old| old.metric == line.metric && old.wire == line.wire) else {
            continue;
        };
        for now in line
            .series
            .iter()
            .filter(|now| now.peer.datapath().is_some())
        {
            let before = old.of(now.peer).and_then(|before| before.of_kernel);
            let Some((before, after)) = before.zip(now.of_kernel) else {
                continue;
            };
            compared += 1;
            let slack = SLACK.max(before.spread()).max(after.spread());
            let change = if line.metric.more_is_better() {
                before.median / after.median - 1.0
            } else {
                after.median / before.median - 1.0
            };
            if change > slack {
                worse.push(format!(
                    "{} of {}: {:.2} of kernel vxlan, was {:.2} (worse by {:.0} %, {:.0} % may be \
                     chance)",
                    line.name(),
                    now.peer,
                    after.median,
                    before.median,
                    change * 100.0,
                    slack * 100.0
                ));
            }
        }
    }
    if compared == 0 {
        bail!("the baseline has nothing of what was measured, or kernel vxlan did not take part");
    }
    if !worse.is_empty() {
        bail!("REGRESSIONS:\n{}", worse.join("\n"));
    }
    println!("No regressions: none of {compared} ratios to kernel vxlan is worse than it was.");
    Ok(())
}
