//! Measures the peers, which take turns.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hdrhistogram::Histogram;
use overlay_bench::test_mode;
use overlay_bench::verdict::confirm;
use overlay_lab::bpf::Sender;
use overlay_lab::{Wire, check_signals};

use crate::args::Args;
use crate::bed::{Bed, Counted};
use crate::http::Http;
use crate::judge;
use crate::live::{ToSink, ToSocket};
use crate::loaded::Loaded;
use crate::lookups::{ByName, Lookups};
use crate::metric::Case;
use crate::peer::Peer;
use crate::report::{Line, Series};
use crate::request_cost::RequestCost;
use crate::round_trip::{Protocol, RoundTrips};
use crate::stream::Stream;
use crate::udp_rate::UdpRate;

/// A measurement between a lab's containers that runs in slices.
pub trait Probe {
    /// Runs for about this length. Returns the values of the case's metrics, in their order.
    fn slice(&mut self, length: Duration) -> Result<Vec<f64>>;

    /// Runs slices that don't count; the first one shows how much fits into a slice.
    fn warm_up(&mut self) -> Result<()> {
        for _ in 0..2 {
            self.slice(Duration::from_millis(10))?;
        }
        Ok(())
    }

    /// What overlay-dp's programs must have counted for all slices together if they carried them.
    fn carried(&self) -> Carried;

    /// Histogram of all its round trips, in nanoseconds.
    fn histogram(&self) -> Option<&Histogram<u64>> {
        None
    }
}

/// Minimum number of frames that host1 has sent, or host2 has received.
pub enum Carried {
    Encapsulated(u64),
    Decapsulated(u64),
    /// The measured packets stay in their container, so all counted frames are somebody else's.
    Nothing,
}

/// Measures everything that was asked for.
pub fn all(beds: &[Bed], args: &Args) -> Result<Vec<Line>> {
    let mut lines = Vec::new();
    for &wire in args.wires() {
        measure_all(&Case::ON_ANY_WIRE, Some(wire), beds, args, &mut lines)?;
    }
    if let Some(&first) = args.wires().first() {
        measure_all(&Case::on_one_wire(), Some(first), beds, args, &mut lines)?;
        let others = args.named_wires.iter().skip(1);
        for &wire in others.filter(|wire| **wire != Wire::Tun) {
            measure_all(&[Case::FORWARDED_GSO], Some(wire), beds, args, &mut lines)?;
        }
    }
    // These come last, as they turn GRO on where it is off otherwise.
    measure_all(&Case::LIVE, None, beds, args, &mut lines)?;
    ensure!(
        !lines.is_empty(),
        "nothing of such a name can be measured here"
    );
    Ok(lines)
}

/// Measures those of the cases that were asked for.
fn measure_all(
    cases: &[Case],
    wire: Option<Wire>,
    beds: &[Bed],
    args: &Args,
    lines: &mut Vec<Line>,
) -> Result<()> {
    let name = |case: Case| Line::name_of(case.metrics()[0], wire);
    let wanted = |case: &&Case| {
        let mut metrics = case.metrics().into_iter();
        metrics.any(|metric| args.wants(&Line::name_of(metric, wire)))
    };
    let mut cases: Vec<Case> = cases.iter().filter(wanted).copied().collect();
    cases.retain(|case| beds.iter().any(|bed| case.is_for(bed.peer)));
    if cases.is_empty() {
        return Ok(());
    }
    if wire.is_none() && !Sender::is_allowed()? {
        eprintln!("LIVE FRAMES ARE NOT MEASURED: the kernel doesn't allow them here");
        return Ok(());
    }
    // A TUN device between the two hosts would bypass their NATs, and has no XDP.
    let has_wire = |bed: &&Bed| {
        wire != Some(Wire::Tun)
            || !(bed.peer.is_through_nat() || bed.peer.xdp_port_hook().is_some())
    };
    let beds: Vec<&Bed> = beds.iter().filter(has_wire).collect();
    for bed in &beds {
        bed.lab.set_wire(wire.unwrap_or(Wire::Gso))?;
    }
    for case in cases {
        let mut beds = beds.clone();
        // On this wire, the router merges TCP segments outside a tunnel, and XDP can't deliver the result.
        if wire == Some(Wire::Gso) && matches!(case, Case::Stream | Case::Loaded) {
            beds.retain(|bed| !matches!(bed.peer, Peer::Redirect | Peer::RedirectUplink));
        }
        if !beds.iter().any(|bed| case.is_for(bed.peer)) {
            continue;
        }
        if case.is_http() && !Http::is_installed() {
            eprintln!(
                "{} IS NOT MEASURED: 'apt-get install nginx-light wrk'",
                name(case)
            );
            continue;
        }
        eprintln!("{} …", name(case));
        let once = || {
            let mut lines = measure(case, &beds, args)
                .with_context(|| name(case))?
                .into_lines(wire);
            lines.retain(|line| args.wants(&line.name()));
            Ok(lines)
        };
        lines.extend(confirm(once, |lines| judge::checks(lines))?);
    }
    Ok(())
}

/// One case's results.
struct Measured {
    case: Case,
    series: Vec<Slices>,
}

/// One peer's values, slice by slice.
struct Slices {
    peer: Peer,
    values: Vec<Vec<f64>>,
    histogram: Option<Histogram<u64>>,
}

fn measure(case: Case, beds: &[&Bed], args: &Args) -> Result<Measured> {
    let beds = beds.iter().filter(|bed| case.is_for(bed.peer));
    let mut turns = beds
        .map(|bed| Turns::open(case, bed, args).with_context(|| bed.peer.to_string()))
        .collect::<Result<Vec<_>>>()?;
    for round in 0..args.rounds() as usize {
        for turn in 0..turns.len() {
            check_signals()?;
            let which = (round + turn) % turns.len();
            let Turns {
                bed, probe, values, ..
            } = &mut turns[which];
            let slice = probe.slice(length(case));
            values.push(slice.with_context(|| bed.peer.to_string())?);
        }
    }
    let series = turns.into_iter().map(|turns| {
        let peer = turns.bed.peer;
        turns.close().with_context(|| peer.to_string())
    });
    Ok(Measured {
        case,
        series: series.collect::<Result<_>>()?,
    })
}

/// A peer's measurement in progress, which becomes its [`Slices`].
struct Turns<'a> {
    bed: &'a Bed,
    probe: Box<dyn Probe + 'a>,
    before: Option<Counted>,
    values: Vec<Vec<f64>>,
}

impl<'a> Turns<'a> {
    fn open(case: Case, bed: &'a Bed, args: &Args) -> Result<Turns<'a>> {
        let before = bed.counted()?;
        Ok(Turns {
            bed,
            probe: open(case, bed, args)?,
            before,
            values: Vec::new(),
        })
    }

    fn close(self) -> Result<Slices> {
        if let Some((before, after)) = self.before.zip(self.bed.counted()?) {
            check_fast_path(&self.probe.carried(), before, after)?;
        }
        self.bed.ensure_hooks()?;
        Ok(Slices {
            peer: self.bed.peer,
            values: self.values,
            histogram: self.probe.histogram().cloned(),
        })
    }
}

fn open<'a>(case: Case, bed: &'a Bed, args: &Args) -> Result<Box<dyn Probe + 'a>> {
    Ok(match case {
        Case::UdpRoundTrip => Box::new(RoundTrips::open(Protocol::Udp, bed, args.last_cpu())?),
        Case::TcpRoundTrip => Box::new(RoundTrips::open(Protocol::Tcp, bed, args.last_cpu())?),
        Case::UdpRate => Box::new(UdpRate::open(bed)?),
        Case::Stream => Box::new(Stream::open(bed, &args.stream_cpus)?),
        Case::Loaded => Box::new(Loaded::open(bed, args.last_cpu())?),
        Case::Http(requests) => Box::new(Http::open(requests, None, bed)?),
        Case::Published(task, requests) => Box::new(Http::open(requests, Some(task), bed)?),
        Case::Bystander(bystander, requests) => Box::new(Http::beside(requests, bystander, bed)?),
        Case::Lookups(name) => Box::new(Lookups::open(name, bed)?),
        Case::ByName => Box::new(ByName::open(bed)?),
        Case::RequestCost => Box::new(RequestCost::open(bed)?),
        Case::ToSocket => Box::new(ToSocket::open(bed, args.watching_cpu)?),
        Case::Encap => Box::new(ToSink::encap(bed, args.watching_cpu)?),
        Case::Decap => Box::new(ToSink::decap(bed, args.watching_cpu)?),
    })
}

fn length(case: Case) -> Duration {
    let millis = match case {
        Case::Loaded => 250,
        // Idle times have steps of 10 ms, and wrk's start must not count much.
        Case::RequestCost => 585,
        _ if case.is_http() && test_mode() => 250,
        // wrk looks for its end every 100 ms. Many short turns cancel more of the machine's noise than a few long ones.
        _ if case.is_http() => 85,
        _ if test_mode() => 10,
        // The kernel reports idle times in steps of 10 ms.
        Case::Stream => 200,
        _ => 100,
    };
    Duration::from_millis(millis)
}

/// Checks that the fast path was measured, and not the agent.
fn check_fast_path(carried: &Carried, before: Counted, after: Counted) -> Result<()> {
    let (what, least, counted) = match *carried {
        Carried::Nothing => return Ok(()),
        Carried::Encapsulated(least) => {
            let counted = after.encapsulated - before.encapsulated;
            ("encapsulated", least, counted)
        }
        Carried::Decapsulated(least) => {
            let counted = after.decapsulated - before.decapsulated;
            ("decapsulated", least, counted)
        }
    };
    ensure!(
        counted >= least,
        "{least} frames were sent, but only {counted} were {what} by programs"
    );
    let punted = after.punted - before.punted;
    // Allow for ARP and the hosts' own probes.
    ensure!(
        punted <= 100 + counted / 1000,
        "{punted} frames were left to the agent"
    );
    Ok(())
}

impl Measured {
    fn into_lines(self, wire: Option<Wire>) -> Vec<Line> {
        let metrics = self.case.metrics().into_iter().enumerate();
        metrics
            .map(|(index, metric)| {
                let series = self.series.iter().map(|of| {
                    let values = of.values.iter().map(|slice| slice[index]).collect();
                    // Store the histogram only once, with the median.
                    let histogram = of.histogram.as_ref().filter(|_| index == 0);
                    Series::new(of.peer, values, histogram)
                });
                Line::new(metric, wire, series.collect())
            })
            .collect()
    }
}
