//! One VTEP that is probed.

use std::time::Duration;

use overlay_api::DataPath;
use overlay_common::echo::Says;

use super::agenda::Rank;
use super::checksums::ChecksumProbes;
use super::pmtu::Pmtu;
use super::window::Window;

/// Time after which a probe counts as lost.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The minimum and maximum of that time for an MTU search. In between, it is four round trips.
const SIZE_TIMEOUT: [Duration; 2] = [Duration::from_millis(100), PROBE_TIMEOUT];
/// The same while no round-trip time is known.
const INITIAL_SIZE_TIMEOUT: Duration = Duration::from_millis(300);
/// Number of lost probes in a row that make a data path silent.
const MISSES: u8 = 3;
/// Number of probes in a quick check of a VTEP whose host is reported down.
const QUICK: u8 = 5;
/// Time between two of these.
const QUICK_PAUSE: Duration = Duration::from_millis(60);
/// How long after the last of these an answer to any of them counts. This isn't measured from the
/// first one: an agent that gets no CPU time sends them late, and must not mistake that for
/// silence.
const QUICK_TIMEOUT: Duration = Duration::from_millis(160);
/// Number of probes that are remembered. An answer to an older one counts as unknown.
const REMEMBERED: usize = 16;

/// Why a probe was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeKind {
    /// Measures latency and loss, and shows whether the VTEP answers. Some are as large
    /// as packets may be.
    Regular,
    /// Tries a size for the MTU search.
    Size,
    /// A small one that is sent with it.
    Control,
    /// Part of a quick check of a VTEP whose host is reported down.
    Quick,
    /// Has an offloaded checksum.
    Checksum,
}

#[derive(Clone, Copy, Debug)]
struct Sent {
    nonce: u64,
    size: u32,
    kind: ProbeKind,
    at: Duration,
    lost_at: Duration,
    lost: bool,
}

/// How an answer relates to the probes that were sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplyStatus {
    /// In time.
    Good,
    /// After its probe had been counted as lost.
    Late,
    /// To none of our probes.
    Unknown,
}

/// A VTEP, and what is known about it.
#[derive(Debug)]
pub struct ProbeTarget {
    sent: Vec<Sent>,
    /// When the next regular probe is due.
    pub due: Duration,
    large_next: bool,
    large_due: Option<Duration>,
    misses: u8,
    quick: Option<Quick>,
    /// Whether its host is reported down.
    pub suspect: bool,
    /// Whether its host is reported down, and it doesn't answer either.
    pub dead: bool,
    /// When it last answered a probe.
    pub last_reply: Option<Duration>,
    /// Whether too many probes have been lost since then.
    is_silent: bool,
    /// What the last probes have shown.
    pub window: Window,
    /// The search for the path's MTU.
    pub mtu: Pmtu,
    /// Whether offloaded checksums have been computed on arrival.
    pub checksums: ChecksumProbes,
}

#[derive(Debug)]
struct Quick {
    /// Number of probes left to send.
    left: u8,
    /// When the next one is due, or the result if none is left.
    next: Duration,
}

impl ProbeTarget {
    /// Starts to probe a VTEP at the time `due`, over a link with an MTU of `limit` bytes. `checksums`
    /// says whether to send checksum probes.
    pub fn new(limit: u32, due: Duration, checksums: bool) -> ProbeTarget {
        ProbeTarget {
            sent: Vec::with_capacity(REMEMBERED),
            due,
            large_next: false,
            large_due: None,
            misses: 0,
            quick: None,
            suspect: false,
            dead: false,
            last_reply: None,
            is_silent: false,
            window: Window::default(),
            mtu: Pmtu::new(limit),
            checksums: ChecksumProbes::new(checksums),
        }
    }

    /// Whether it answers.
    pub fn path(&self) -> DataPath {
        match self.last_reply {
            None => DataPath::Unknown,
            Some(_) if self.is_silent => DataPath::Silent,
            Some(_) => DataPath::Answers,
        }
    }

    /// Starts a quick check, because the VTEP's host is reported down.
    pub fn suspect(&mut self, now: Duration) {
        if self.suspect {
            return;
        }
        self.suspect = true;
        self.misses = 0;
        self.due = now + PROBE_TIMEOUT;
        self.quick = Some(Quick {
            left: QUICK,
            next: now,
        });
    }

    /// The VTEP's host is up.
    pub fn trust(&mut self) {
        self.suspect = false;
        self.dead = false;
        self.quick = None;
    }

    /// Whether a probe of the quick check is due.
    fn quick_due(&self, now: Duration) -> bool {
        let quick = self.quick.as_ref();
        quick.is_some_and(|quick| quick.left > 0 && now >= quick.next)
    }

    /// A probe of the quick check was sent.
    pub fn quick_sent(&mut self, now: Duration) {
        if let Some(quick) = &mut self.quick {
            quick.left = quick.left.saturating_sub(1);
            quick.next = now
                + if quick.left > 0 {
                    QUICK_PAUSE
                } else {
                    QUICK_TIMEOUT
                };
        }
    }

    /// The size of the next regular probe; `None` stands for a small one. Every second one is large,
    /// but only one in `large_interval`. `random` spreads those to different VTEPs over that time.
    pub fn regular(&mut self, now: Duration, large_interval: Duration, random: u64) -> Option<u32> {
        let first = || now + large_interval * (random % 1000) as u32 / 1000;
        let due = self.large_due.get_or_insert_with(first);
        // The interval may have been longer before.
        *due = (*due).min(now + large_interval);
        let is_large = self.large_next && now >= *due;
        self.large_next = !is_large;
        if is_large {
            *due = now + large_interval;
        }
        is_large.then(|| self.mtu.size())
    }

    /// Makes a large probe due.
    pub fn check_size(&mut self, now: Duration) {
        self.due = self.due.min(now);
        (self.large_next, self.large_due) = (true, Some(now));
    }

    /// Remembers a probe that was sent.
    pub fn sent(&mut self, nonce: u64, size: u32, kind: ProbeKind, now: Duration) {
        let timeout = match (kind, self.window.average()) {
            (ProbeKind::Regular | ProbeKind::Quick | ProbeKind::Checksum, _) => PROBE_TIMEOUT,
            (ProbeKind::Size | ProbeKind::Control, None) => INITIAL_SIZE_TIMEOUT,
            (ProbeKind::Size | ProbeKind::Control, Some(rtt)) => {
                (rtt * 4).clamp(SIZE_TIMEOUT[0], SIZE_TIMEOUT[1])
            }
        };
        if self.sent.len() == REMEMBERED {
            // A probe that is still under way must get its chance to count as lost.
            let oldest_lost = self.sent.iter().position(|sent| sent.lost);
            self.sent.remove(oldest_lost.unwrap_or(0));
        }
        self.sent.push(Sent {
            nonce,
            size,
            kind,
            at: now,
            lost_at: now + timeout,
            lost: false,
        });
    }

    /// Whether a checksum probe is due, and has been for longer than the next regular one.
    fn checksums_due(&self, now: Duration) -> bool {
        let due = self.checksums.due();
        due.is_some_and(|due| now >= due && due <= self.due)
    }

    /// Handles a packet of this size that looks like an answer.
    pub fn answered(&mut self, nonce: u64, size: u32, says: Says, now: Duration) -> ReplyStatus {
        let same = |sent: &Sent| {
            let of_kind = (sent.kind == ProbeKind::Checksum) == (says != Says::Here);
            sent.nonce == nonce && sent.size == size && of_kind
        };
        let Some(index) = self.sent.iter().position(same) else {
            return ReplyStatus::Unknown;
        };
        let sent = self.sent.remove(index);
        self.quick = None;
        self.misses = 0;
        self.dead = false;
        if self.path() != DataPath::Answers {
            self.checksums.contact(now);
        }
        if self.path() == DataPath::Unknown {
            // Nobody was there to answer the earlier probes, so their loss doesn't count.
            self.window = Window::default();
        }
        (self.last_reply, self.is_silent) = (Some(now), false);
        self.mtu.path_answers(now);
        match sent.kind {
            ProbeKind::Size => self.mtu.passed(size, now),
            ProbeKind::Control => self.mtu.control_passed(),
            // Small probes say nothing about the MTU.
            ProbeKind::Regular if size >= super::pmtu::FLOOR => self.mtu.passed(size, now),
            ProbeKind::Regular | ProbeKind::Quick => {}
            ProbeKind::Checksum => self.checksums.answered(says == Says::Sound, now),
        }
        if sent.lost {
            return ReplyStatus::Late;
        }
        if sent.kind == ProbeKind::Regular {
            self.window.answered(now.saturating_sub(sent.at));
        }
        ReplyStatus::Good
    }

    /// Handles the passing of time.
    pub fn tick(&mut self, now: Duration) {
        while let Some(index) = self
            .sent
            .iter()
            .position(|sent| !sent.lost && now >= sent.lost_at)
        {
            self.sent[index].lost = true;
            self.lost(self.sent[index], now);
        }
        let over = |quick: &Quick| quick.left == 0 && now >= quick.next;
        if self.quick.as_ref().is_some_and(over) {
            self.quick = None;
            self.silent();
        }
        self.mtu.tick(now);
    }

    fn lost(&mut self, sent: Sent, now: Duration) {
        // An outage says nothing about the loss on a path that works.
        let is_small = sent.size < super::pmtu::FLOOR && sent.kind != ProbeKind::Checksum;
        if is_small && self.path() == DataPath::Answers {
            self.mtu.small_lost(now);
        }
        match sent.kind {
            ProbeKind::Size => self.mtu.lost(sent.size, now),
            ProbeKind::Control | ProbeKind::Quick => {}
            // This doesn't count as loss: a path may drop only these, because of their checksums.
            ProbeKind::Checksum => self.checksums.lost(now),
            ProbeKind::Regular => {
                self.window.lost();
                self.mtu.large_lost(sent.size);
                self.misses = self.misses.saturating_add(1);
                if self.misses >= MISSES {
                    self.silent();
                }
            }
        }
    }

    fn silent(&mut self) {
        if self.path() == DataPath::Answers {
            self.is_silent = true;
            self.mtu.path_silent();
            self.checksums.silent();
        }
        self.dead |= self.suspect;
    }

    /// When to call [`ProbeTarget::tick`] and this again, and the probe that can be sent until then:
    /// quick checks come first, then suspects, then MTU searches, then what has waited longest.
    pub fn plan(&self, now: Duration) -> (Option<Duration>, Option<(Rank, ProbeKind)>) {
        let quick = self.quick.as_ref().map(|quick| quick.next);
        let lost = self.sent.iter().filter(|sent| !sent.lost);
        let times = [
            Some(self.due),
            self.checksums.due(),
            quick,
            self.mtu.deadline(),
        ];
        let times = times
            .into_iter()
            .flatten()
            .chain(lost.map(|sent| sent.lost_at));
        let timeout = times.filter(|at| *at > now).min();
        let (class, since, kind) = match () {
            () if self.quick_due(now) => (0, Duration::ZERO, ProbeKind::Quick),
            () if self.suspect && now >= self.due => (1, self.due, ProbeKind::Regular),
            () if self.mtu.is_due() => (2, Duration::ZERO, ProbeKind::Size),
            () if self.checksums_due(now) => {
                let since = self.checksums.due().unwrap_or(now);
                (3, since, ProbeKind::Checksum)
            }
            () if now >= self.due => (3, self.due, ProbeKind::Regular),
            () => return (timeout, None),
        };
        (timeout, Some((Rank { class, since }, kind)))
    }
}
