//! Decides when to probe which VTEP, without a socket or a clock. `now` is the time since some
//! fixed moment.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::time::Duration;

use overlay_api::{ChecksumState, DataPath, ProbeCounters};
use overlay_common::echo;
use overlay_common::wire::{IPV4_LEN, IPV6_LEN, UDP_LEN};
use overlay_core::model::{MAX_MESH, is_path_addr};

use super::agenda::Agenda;
use super::checksums::ChecksumProbes;
use super::pmtu::PmtuProbe;
use super::target::{ProbeKind, ProbeTarget, ReplyStatus};
use super::window::Latency;

/// Time between two regular probes to the same VTEP.
const INTERVAL: Duration = Duration::from_secs(1);
/// The same for an idle VTEP that answers.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);
/// With many idle VTEPs, the time between two regular probes to any of them.
const IDLE_COST: Duration = Duration::from_millis(200);
/// With more than [`MAX_MESH`] VTEPs, the time between two large regular probes to any of the idle
/// ones, and likewise to any of the others. These would be nearly all that an idle host sends.
const LARGE_COST: Duration = Duration::from_secs(3);
/// When one path has become narrower, all are checked, but not more often than this.
const RECHECK: Duration = Duration::from_secs(600);
/// Time that each probe uses up, so that all of them together are at most 100 per second. Quick
/// checks of hosts that are reported down don't wait for this.
const COST: Duration = Duration::from_millis(10);
/// Number of probes that may be sent at once after a pause.
const BURST: u32 = 10;

/// A probe to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Probe {
    /// The VTEP.
    pub to: IpAddr,
    /// The nonce that the answer must have.
    pub nonce: u64,
    /// Size of the whole IP packet, in bytes.
    pub size: u32,
    /// Whether this is a checksum probe: [`echo::checksum_request`].
    pub checksum: bool,
}

/// What is known about a VTEP.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Report {
    /// Whether frames arrive there.
    pub path: DataPath,
    /// Whether its host is reported down, and it doesn't answer either.
    pub dead: bool,
    /// When it last answered.
    pub last_reply: Option<Duration>,
    /// Round-trip times.
    pub latency: Option<Latency>,
    /// How many of the last probes were lost.
    pub lost: usize,
    /// Number of these probes, at most 100.
    pub probes: usize,
    /// Whether probes are lost again and again, and not only in an outage.
    pub is_lossy: bool,
    /// The largest IP packet that arrives, in bytes.
    pub mtu: Option<u32>,
    /// Whether offloaded checksums have been computed on arrival.
    pub checksums: ChecksumState,
}

/// All VTEPs that are probed.
#[derive(Debug, Default)]
pub struct ProbeSchedule {
    /// Whether checksum probes are sent.
    checksums: bool,
    targets: HashMap<IpAddr, ProbeTarget>,
    /// VTEPs of hosts with which this one needs no connection: most in a large cluster.
    idle: HashSet<IpAddr>,
    /// From when on all paths may be checked again.
    recheck_at: Duration,
    agenda: Agenda,
    /// VTEPs with changes that have not been taken yet.
    changed: BTreeSet<IpAddr>,
    /// Until when the probes sent so far have used up the rate.
    spent: Duration,
    counters: ProbeCounters,
}

impl ProbeSchedule {
    /// `checksums` says whether to send checksum probes.
    pub fn new(checksums: bool) -> ProbeSchedule {
        ProbeSchedule {
            checksums,
            ..ProbeSchedule::default()
        }
    }

    /// Sets whether VTEPs get checksum probes. A change discards the earlier results.
    pub fn set_checksums(&mut self, checksums: bool, now: Duration) {
        if std::mem::replace(&mut self.checksums, checksums) == checksums {
            return;
        }
        for (vtep, target) in &mut self.targets {
            target.checksums = ChecksumProbes::new(checksums && !is_path_addr(*vtep));
            if target.path() == DataPath::Answers {
                target.checksums.contact(now);
            }
            self.agenda.changed(*vtep);
        }
    }

    /// Makes a VTEP's checksum probe due, because its host has another hook.
    pub fn recheck_checksums(&mut self, vtep: IpAddr, now: Duration) {
        self.update(vtep, |target| target.checksums.path_changed(now));
    }

    /// Starts to probe a VTEP over a link with an MTU of `limit` bytes. If it is probed already,
    /// its path has changed.
    pub(in crate::reachability) fn watch(&mut self, vtep: IpAddr, limit: u32, now: Duration) {
        match self.targets.get_mut(&vtep) {
            Some(target) => {
                target.mtu.path_changed(limit);
                target.checksums.path_changed(now);
            }
            None => drop(self.targets.insert(
                vtep,
                ProbeTarget::new(limit, now, self.checksums && !is_path_addr(vtep)),
            )),
        }
        self.agenda.changed(vtep);
        self.changed.insert(vtep);
    }

    /// Probes a VTEP now, and searches for its MTU again, because the path behind its address is
    /// another one.
    pub fn path_changed(&mut self, vtep: IpAddr, now: Duration) {
        self.update(vtep, |target| {
            target.mtu.path_silent();
            target.due = target.due.min(now);
        });
    }

    /// Stops probing a VTEP.
    pub(in crate::reachability) fn forget(&mut self, vtep: IpAddr) {
        self.targets.remove(&vtep);
        self.agenda.forget(vtep);
        self.changed.remove(&vtep);
    }

    /// Sets which VTEPs are probed seldom. Others may be among them.
    pub fn set_idle(&mut self, idle: HashSet<IpAddr>, now: Duration) {
        let before = std::mem::replace(&mut self.idle, idle);
        for vtep in before.difference(&self.idle) {
            if let Some(target) = self.targets.get_mut(vtep) {
                target.due = target.due.min(now);
                target.checksums.path_changed(now);
                self.agenda.changed(*vtep);
            }
        }
    }

    /// Starts a quick check of a VTEP, because its host is reported down.
    pub(in crate::reachability) fn suspect(&mut self, vtep: IpAddr, now: Duration) {
        self.update(vtep, |target| target.suspect(now));
    }

    /// Notes that a VTEP's host is up.
    pub(in crate::reachability) fn trust(&mut self, vtep: IpAddr) {
        self.update(vtep, ProbeTarget::trust);
    }

    /// Discards the result of a quick check, and starts another.
    pub(in crate::reachability) fn recheck(&mut self, vtep: IpAddr, now: Duration) {
        self.trust(vtep);
        self.suspect(vtep, now);
    }

    /// Whether a VTEP answers.
    pub fn data_path(&self, vtep: IpAddr) -> DataPath {
        self.targets
            .get(&vtep)
            .map_or(DataPath::Unknown, ProbeTarget::path)
    }

    /// See [`Report::mtu`].
    pub fn mtu(&self, vtep: IpAddr) -> Option<u32> {
        self.targets.get(&vtep)?.mtu.mtu()
    }

    /// What is known about a VTEP. Returns `None` if it isn't probed.
    pub fn report(&self, vtep: IpAddr) -> Option<Report> {
        let target = self.targets.get(&vtep)?;
        let (lost, probes) = target.window.loss();
        Some(Report {
            path: target.path(),
            dead: target.dead,
            last_reply: target.last_reply,
            latency: target.window.latency(),
            lost,
            probes,
            is_lossy: target.window.is_lossy(),
            mtu: target.mtu.mtu(),
            checksums: target.checksums.state(),
        })
    }

    /// The VTEPs that answer, but where offloaded checksums arrive without having been computed.
    pub fn with_broken_checksums(&self) -> Vec<IpAddr> {
        let broken = |target: &ProbeTarget| {
            target.path() == DataPath::Answers && target.checksums.state() == ChecksumState::Broken
        };
        let targets = self.targets.iter();
        targets
            .filter_map(|(vtep, target)| broken(target).then_some(*vtep))
            .collect()
    }

    /// Numbers of answers received.
    pub fn counters(&self) -> ProbeCounters {
        self.counters
    }

    /// Makes [`ProbeSchedule::take_changed`] return a VTEP.
    pub(in crate::reachability) fn mark_changed(&mut self, vtep: IpAddr) {
        self.changed.insert(vtep);
    }

    /// Whether [`ProbeSchedule::take_changed`] would return any VTEP.
    pub fn has_changed(&self) -> bool {
        !self.changed.is_empty()
    }

    /// The VTEPs whose [`Report::path`], `dead`, `mtu` or `checksums` have changed since the last
    /// call.
    pub(in crate::reachability) fn take_changed(&mut self) -> Vec<IpAddr> {
        std::mem::take(&mut self.changed).into_iter().collect()
    }

    /// Handles an IP packet of `size` bytes that looks like an answer.
    pub fn answer(&mut self, from: IpAddr, answer: echo::Answer, size: u32, now: Duration) {
        let echo::Answer { nonce, says } = answer;
        let Some(target) = self.targets.get_mut(&from) else {
            self.counters.unknown += 1;
            return;
        };
        let before = summarize(target);
        match target.answered(nonce, size, says, now) {
            ReplyStatus::Good => self.counters.answers += 1,
            ReplyStatus::Late => self.counters.late += 1,
            ReplyStatus::Unknown => {
                self.counters.unknown += 1;
                return;
            }
        }
        self.agenda.changed(from);
        let after = summarize(target);
        self.compare(from, before, after, now);
    }

    /// The same for an answer that may be to another component's request.
    pub fn shared_answer(&mut self, from: IpAddr, answer: echo::Answer, size: u32, now: Duration) {
        let unknown = self.counters.unknown;
        self.answer(from, answer, size, now);
        self.counters.unknown = unknown;
    }

    /// Notes what has changed about a VTEP. What makes one path narrower seldom concerns that one
    /// alone, so the others don't wait for their turn.
    fn compare(&mut self, vtep: IpAddr, before: Summary, after: Summary, now: Duration) {
        if before != after {
            self.changed.insert(vtep);
        }
        let ((_, _, was, _), (_, _, mtu, _)) = (before, after);
        if mtu < was && self.targets.len() > MAX_MESH && now >= self.recheck_at {
            self.recheck_at = now + RECHECK;
            for (vtep, target) in &mut self.targets {
                target.check_size(now);
                self.agenda.changed(*vtep);
            }
        }
    }

    /// Counts a packet that can't be an answer.
    pub fn count_invalid(&mut self) {
        self.counters.unknown += 1;
    }

    /// Returns the next probe to send now. `random` provides nonces and jitter.
    pub fn poll(&mut self, now: Duration, random: &mut impl FnMut() -> u64) -> Option<Probe> {
        while let Some(vtep) = self.agenda.due(now) {
            let Some(target) = self.targets.get_mut(&vtep) else {
                self.agenda.forget(vtep);
                continue;
            };
            let before = summarize(target);
            target.tick(now);
            let (after, (timeout, ready)) = (summarize(target), target.plan(now));
            self.agenda.set(vtep, timeout, ready);
            self.compare(vtep, before, after, now);
        }
        let (rank, to, kind) = self.agenda.first()?;
        if rank.class > 0 && now < self.free_at() {
            return None;
        }
        self.agenda.changed(to);
        let (interval, idle) = (self.interval(), self.idle.contains(&to));
        let alike = self.count(idle);
        let large_interval = match self.targets.len() > MAX_MESH {
            true => LARGE_COST * alike,
            false => Duration::ZERO,
        };
        let target = self.targets.get_mut(&to)?;
        let interval = match idle && target.path() == DataPath::Answers {
            true => interval.max(IDLE_INTERVAL).max(IDLE_COST * alike),
            false => interval,
        };
        let smallest = headers(to) + echo::PAYLOAD_LEN as u32;
        let (size, kind) = match kind {
            ProbeKind::Quick => {
                target.quick_sent(now);
                (smallest, kind)
            }
            ProbeKind::Regular => {
                // A suspect is probed at the full rate, however many other VTEPs there are.
                let interval = if target.suspect { INTERVAL } else { interval };
                let random = random();
                target.due = now + jitter(interval, random);
                (
                    target
                        .regular(now, large_interval, random)
                        .unwrap_or(smallest),
                    kind,
                )
            }
            ProbeKind::Size | ProbeKind::Control => match target.mtu.poll()? {
                PmtuProbe::Size(size) => (size, ProbeKind::Size),
                PmtuProbe::Control => (smallest, ProbeKind::Control),
            },
            ProbeKind::Checksum => {
                let spread = random();
                // With many VTEPs, these must not crowd out the probes that show which ones answer.
                let slower = interval.as_millis() / INTERVAL.as_millis();
                let slower = u32::try_from(slower).unwrap_or(u32::MAX).max(1);
                target.checksums.sent(now, |interval| {
                    jitter(interval.saturating_mul(slower), spread)
                });
                (smallest, kind)
            }
        };
        let nonce = random();
        target.sent(nonce, size, kind, now);
        self.spent = self.spent.max(now) + COST;
        Some(Probe {
            to,
            nonce,
            size,
            checksum: kind == ProbeKind::Checksum,
        })
    }

    /// Changes the state of a VTEP, if it is probed, and has it polled again.
    fn update(&mut self, vtep: IpAddr, change: impl FnOnce(&mut ProbeTarget)) {
        if let Some(target) = self.targets.get_mut(&vtep) {
            change(target);
            self.agenda.changed(vtep);
        }
    }

    /// When the rate allows another probe.
    fn free_at(&self) -> Duration {
        self.spent.saturating_sub(COST * BURST)
    }

    fn interval(&self) -> Duration {
        INTERVAL.max(COST * self.count(false))
    }

    /// How many VTEPs are idle, or how many aren't.
    fn count(&self, idle: bool) -> u32 {
        let count = match idle {
            true => self.idle.len(),
            false => self.targets.len().saturating_sub(self.idle.len()),
        };
        u32::try_from(count).unwrap_or(u32::MAX)
    }

    /// When [`ProbeSchedule::poll`] must be called again at the latest.
    pub fn deadline(&self) -> Option<Duration> {
        let send = self.agenda.first().map(|(rank, ..)| match rank.class {
            0 => Duration::ZERO,
            _ => self.free_at(),
        });
        self.agenda.next_timeout().into_iter().chain(send).min()
    }
}

/// Size of the IP and UDP headers in front of a probe's payload, in bytes. For a path address, the
/// most that there may be.
pub fn headers(to: IpAddr) -> u32 {
    if is_path_addr(to) {
        return (IPV6_LEN + UDP_LEN + overlay_path::wire::HEADER_LEN) as u32;
    }
    let ip = if to.to_canonical().is_ipv4() {
        IPV4_LEN
    } else {
        IPV6_LEN
    };
    (ip + UDP_LEN) as u32
}

/// The path's state, whether the host is dead, the MTU, and the checksums' state.
type Summary = (DataPath, bool, Option<u32>, ChecksumState);

fn summarize(target: &ProbeTarget) -> Summary {
    let checksums = target.checksums.state();
    (target.path(), target.dead, target.mtu.mtu(), checksums)
}

/// 90 to 110 per cent of `interval`, so that hosts that start together don't probe together.
fn jitter(interval: Duration, random: u64) -> Duration {
    let percent = 90 + u32::try_from(random % 21).unwrap_or_default();
    interval * percent / 100
}
