//! What was measured, for people, programs and later runs.

use std::fs::{self, File};
use std::path::Path;

use anyhow::{Context, Result};
use hdrhistogram::Histogram;
use overlay_lab::Wire;
use serde::{Deserialize, Serialize};

use crate::args::Args;
use crate::metric::Metric;
use crate::peer::Peer;
use crate::stats::Summary;

/// One run.
#[derive(Serialize, Deserialize)]
pub struct Report {
    pub kernel: String,
    pub rounds: u32,
    /// CPUs of the sending and the answering end.
    pub cpus: Vec<usize>,
    /// The same for streams.
    pub stream_cpus: Vec<usize>,
    pub lines: Vec<Line>,
}

/// One metric over one kind of wire.
#[derive(Serialize, Deserialize)]
pub struct Line {
    pub metric: Metric,
    /// Empty if the kind of wire doesn't matter.
    pub wire: String,
    pub unit: String,
    pub series: Vec<Series>,
}

/// The results of one peer.
#[derive(Serialize, Deserialize)]
pub struct Series {
    pub peer: Peer,
    /// `None` if a value is not finite.
    pub summary: Option<Summary>,
    /// Ratios within the rounds.
    pub of_kernel: Option<Summary>,
    pub of_bare: Option<Summary>,
    /// One value per round.
    pub values: Vec<f64>,
    /// Histogram of all round trips of this metric and the next: each bucket's upper limit in
    /// nanoseconds, and its count.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub histogram: Vec<(u64, u64)>,
}

impl Report {
    pub fn new(args: &Args, lines: Vec<Line>) -> Report {
        let kernel = rustix::system::uname()
            .release()
            .to_string_lossy()
            .into_owned();
        Report {
            kernel,
            rounds: args.rounds(),
            cpus: args.cpus.clone(),
            stream_cpus: args.stream_cpus.clone(),
            lines,
        }
    }

    pub fn takes_part(&self, peer: Peer) -> bool {
        self.lines.iter().any(|line| line.of(peer).is_some())
    }

    pub fn load(path: &Path) -> Result<Report> {
        let text = fs::read_to_string(path).with_context(|| format!("{}", path.display()))?;
        serde_json::from_str(&text).with_context(|| format!("{} is no report", path.display()))
    }

    pub fn save(&self, path: &Path) -> Result<()> {
        let file = File::create(path).with_context(|| format!("{}", path.display()))?;
        Ok(serde_json::to_writer(file, self)?)
    }
}

impl Line {
    pub fn new(metric: Metric, wire: Option<Wire>, mut series: Vec<Series>) -> Line {
        let values_of = |peer| {
            let of = series.iter().find(|series: &&Series| series.peer == peer);
            of.map(|series| series.values.clone())
        };
        let (kernel, bare) = (values_of(Peer::Kernel), values_of(Peer::Bare));
        for series in &mut series {
            series.of_kernel = ratios(&series.values, kernel.as_deref());
            series.of_bare = ratios(&series.values, bare.as_deref());
        }
        Line {
            metric,
            wire: wire.map_or("", Wire::name).to_owned(),
            unit: metric.unit().to_owned(),
            series,
        }
    }

    /// `TCP stream, wire mtu`
    pub fn name(&self) -> String {
        Line::name_of(self.metric, self.wire.parse().ok())
    }

    pub fn name_of(metric: Metric, wire: Option<Wire>) -> String {
        match wire {
            Some(wire) => format!("{metric}, wire {wire}"),
            None => metric.to_string(),
        }
    }

    pub fn of(&self, peer: Peer) -> Option<&Series> {
        self.series.iter().find(|series| series.peer == peer)
    }

    /// The ratios of one peer to another within the rounds, if both took part.
    pub fn ratio(&self, of: Peer, to: Peer) -> Option<Summary> {
        ratios(&self.of(of)?.values, Some(&self.of(to)?.values))
    }
}

impl Series {
    pub fn new(peer: Peer, values: Vec<f64>, histogram: Option<&Histogram<u64>>) -> Series {
        let buckets = histogram.map(|histogram| {
            // Steps of about 4 %.
            let steps = histogram.iter_log(1000, 1.04);
            steps
                .map(|step| (step.value_iterated_to(), step.count_since_last_iteration()))
                .filter(|(_, count)| *count > 0)
                .collect()
        });
        Series {
            peer,
            summary: Summary::of(&values),
            of_kernel: None,
            of_bare: None,
            values,
            histogram: buckets.unwrap_or_default(),
        }
    }
}

/// Ratios of each round; `None` if the other peer has a value of 0.
fn ratios(values: &[f64], others: Option<&[f64]>) -> Option<Summary> {
    let pairs = values.iter().zip(others?);
    Summary::of(
        &pairs
            .map(|(value, other)| value / other)
            .collect::<Vec<_>>(),
    )
}
