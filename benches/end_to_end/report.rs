//! What was measured, for people, programs and later runs.

use std::fs::{self, File};
use std::path::Path;

use anyhow::{Context, Result};
use hdrhistogram::Histogram;
use overlay_lab::Wire;
use serde::{Deserialize, Serialize};

use crate::args::Args;
use crate::bed::Peer;
use crate::metric::Metric;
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
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub of_docker: Option<Summary>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub of_auto: Option<Summary>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub of_wireguard: Option<Summary>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub of_previous: Option<Summary>,
    /// To Nebula: through its relay for a relayed peer, and direct for others.
    #[serde(default)]
    pub of_nebula: Option<Summary>,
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
        let (docker, previous) = (values_of(Peer::Docker), values_of(Peer::Previous));
        let (auto, wireguard) = (values_of(Peer::Auto), values_of(Peer::Wireguard));
        let (nebula, nebula_relayed) = (values_of(Peer::Nebula), values_of(Peer::NebulaRelayed));
        for series in &mut series {
            let same_way = if series.peer == Peer::Relayed {
                &nebula_relayed
            } else {
                &nebula
            };
            series.of_nebula = ratios(&series.values, same_way.as_deref());
            series.of_kernel = ratios(&series.values, kernel.as_deref());
            series.of_bare = ratios(&series.values, bare.as_deref());
            series.of_docker = ratios(&series.values, docker.as_deref());
            series.of_auto = ratios(&series.values, auto.as_deref());
            series.of_wireguard = ratios(&series.values, wireguard.as_deref());
            series.of_previous = ratios(&series.values, previous.as_deref());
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
            of_docker: None,
            of_auto: None,
            of_wireguard: None,
            of_previous: None,
            of_nebula: None,
            values,
            histogram: buckets.unwrap_or_default(),
        }
    }

    /// Ratios to another peer.
    pub fn ratio_to(&self, peer: Peer) -> Option<&Summary> {
        match peer {
            Peer::Bare => self.of_bare.as_ref(),
            Peer::Kernel => self.of_kernel.as_ref(),
            Peer::Docker => self.of_docker.as_ref(),
            Peer::Auto => self.of_auto.as_ref(),
            Peer::Wireguard => self.of_wireguard.as_ref(),
            Peer::Previous => self.of_previous.as_ref(),
            Peer::Nebula | Peer::NebulaRelayed => self.of_nebula.as_ref(),
            Peer::Nat | Peer::Relayed => None,
            Peer::Xdp
            | Peer::Tcx
            | Peer::Encrypted
            | Peer::Policies
            | Peer::Vip
            | Peer::Aliased => None,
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
