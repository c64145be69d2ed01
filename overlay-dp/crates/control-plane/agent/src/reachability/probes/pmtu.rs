//! Searches for a path's MTU with probes alone, similar to RFC 8899. ICMP errors are neither needed
//! nor trusted. Sizes are those of whole IP packets, in bytes.
//!
//! A size is too big if it was lost three times while small probes, sent at the same time, were
//! answered. If those are lost as well, the path is dead, which says nothing about its MTU.

use std::time::Duration;

/// The size that every path is assumed to carry: IPv6's minimum MTU, which QUIC between the hosts
/// needs too.
pub const FLOOR: u32 = 1280;
/// How often a size is tried before it counts as too big.
const TRIES: u8 = 3;
/// The same on a path that also loses small probes. At 30 % loss, all fail once in two million times.
const LOSSY_TRIES: u8 = 12;
/// How long a path counts as such after a lost small probe.
const LOSSY_TIME: Duration = Duration::from_secs(120);
/// How often to check whether larger packets pass by now.
const RAISE: Duration = Duration::from_secs(60);
/// How long packets may get lost while the exact MTU is searched for. After that, the largest size
/// that has passed is used for the time being.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub struct Pmtu {
    /// The MTU of this host's interface and route.
    limit: u32,
    /// The path's MTU, as far as it is known.
    current: u32,
    /// Whether a probe of that size, or a search, has confirmed it.
    confirmed: bool,
    /// Whether a search starts once the path answers.
    pending: bool,
    search: Option<Search>,
    raise_at: Duration,
    lossy_until: Duration,
}

#[derive(Debug)]
struct Search {
    /// The largest size that is known or assumed to pass.
    low: u32,
    /// The smallest size that is known to be too big, or above the limit.
    high: u32,
    /// The size that is being tried.
    size: u32,
    /// How often it has been sent.
    tries: u8,
    /// Whether a probe of this size is to be sent now.
    due: bool,
    /// Whether a small probe is to be sent with it.
    control_due: bool,
    /// Whether a small probe has been answered since `size` was first tried.
    control_answered: bool,
    /// Since when `current` is known to be too big.
    lowering: Option<Duration>,
}

/// A probe to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PmtuProbe {
    /// A packet of this size.
    Size(u32),
    /// A small packet.
    Control,
}

impl Pmtu {
    /// For a path over a link with an MTU of `limit`.
    pub fn new(limit: u32) -> Pmtu {
        Pmtu {
            limit,
            current: limit,
            confirmed: false,
            pending: true,
            search: None,
            raise_at: Duration::ZERO,
            lossy_until: Duration::ZERO,
        }
    }

    /// The path's MTU. Returns `None` while it isn't known.
    pub fn mtu(&self) -> Option<u32> {
        self.confirmed.then_some(self.current)
    }

    /// The size of a packet that should pass.
    pub fn size(&self) -> u32 {
        self.current
    }

    /// The path has changed, and its first link now has an MTU of `limit`.
    pub fn path_changed(&mut self, limit: u32) {
        self.limit = limit;
        // The old MTU is the best guess until the search has ended.
        self.current = match self.confirmed {
            true => self.current.min(limit),
            false => limit,
        };
        self.search = None;
        self.pending = true;
    }

    /// The path hasn't answered for some time. When it does again, it may be another one.
    pub fn path_silent(&mut self) {
        self.search = None;
        self.pending = true;
    }

    /// A probe was answered. This starts a search if one is pending, or if it is time to try larger
    /// packets.
    pub fn path_answers(&mut self, now: Duration) {
        if self.search.is_some() {
            return;
        }
        if std::mem::take(&mut self.pending) {
            self.begin(FLOOR.min(self.limit), self.limit + 1, self.limit);
        } else if now >= self.raise_at && self.current < self.limit {
            self.begin(self.current, self.limit + 1, self.current + 1);
        }
    }

    /// A packet of [`Pmtu::size`] was lost: the path may have become a black hole for that size.
    pub fn large_lost(&mut self, size: u32) {
        if self.search.is_none() && !self.pending && size == self.current && size > FLOOR {
            self.begin(FLOOR, self.current + 1, self.current);
        }
    }

    fn begin(&mut self, low: u32, high: u32, size: u32) {
        self.search = Some(Search {
            low,
            high,
            size,
            tries: 0,
            due: true,
            control_due: false,
            control_answered: false,
            lowering: None,
        });
    }

    /// The next probe to send.
    pub fn poll(&mut self) -> Option<PmtuProbe> {
        let search = self.search.as_mut()?;
        if std::mem::take(&mut search.control_due) {
            return Some(PmtuProbe::Control);
        }
        if std::mem::take(&mut search.due) {
            search.tries += 1;
            return Some(PmtuProbe::Size(search.size));
        }
        None
    }

    /// Whether there is a probe to send.
    pub fn is_due(&self) -> bool {
        let search = self.search.as_ref();
        search.is_some_and(|search| search.due || search.control_due)
    }

    /// When the search stops waiting for the exact MTU.
    pub fn deadline(&self) -> Option<Duration> {
        let search = self.search.as_ref()?;
        let since = search.lowering.filter(|_| self.current > search.low)?;
        Some(since + SEARCH_TIMEOUT)
    }

    /// Handles the passing of time.
    pub fn tick(&mut self, now: Duration) {
        if self.deadline().is_some_and(|deadline| now >= deadline)
            && let Some(search) = &self.search
        {
            self.current = search.low;
            self.confirmed = true;
        }
    }

    /// A packet of this size was answered, perhaps late.
    pub fn passed(&mut self, size: u32, now: Duration) {
        if size > self.limit {
            return;
        }
        if let Some(search) = &mut self.search {
            if size >= search.high {
                // It wasn't too big after all: earlier packets were lost for another reason.
                search.high = self.limit + 1;
            }
            search.low = search.low.max(size);
            if size >= self.current {
                search.lowering = None;
            }
        }
        if size > self.current || (size == self.current && !self.confirmed) {
            self.current = size;
            self.confirmed = true;
        }
        self.advance(now);
    }

    /// A small packet that was sent with a large one was answered.
    pub fn control_passed(&mut self) {
        if let Some(search) = &mut self.search {
            search.control_answered = true;
        }
    }

    /// A small packet was lost, so large ones may be lost for the same reason.
    pub fn small_lost(&mut self, now: Duration) {
        self.lossy_until = now + LOSSY_TIME;
    }

    /// A packet of this size, sent for the search, wasn't answered in time.
    pub fn lost(&mut self, size: u32, now: Duration) {
        let Some(search) = &mut self.search else {
            return;
        };
        if size != search.size || search.due {
            return;
        }
        let is_lossy = now < self.lossy_until && search.control_answered;
        if search.tries < if is_lossy { LOSSY_TRIES } else { TRIES } {
            search.due = true;
            search.control_due = true;
            return;
        }
        if !search.control_answered {
            self.path_silent();
            return;
        }
        search.high = size;
        if size <= self.current {
            search.lowering.get_or_insert(now);
        }
        self.advance(now);
    }

    /// Chooses the next size to try, unless the current one is still undecided.
    fn advance(&mut self, now: Duration) {
        let Some(search) = &mut self.search else {
            return;
        };
        if search.low < search.size && search.size < search.high {
            return;
        }
        if search.low + 1 >= search.high {
            self.current = search.low;
            self.confirmed = true;
            self.search = None;
            self.raise_at = now + RAISE;
            return;
        }
        search.size = match search.high > self.limit {
            // Nothing has been too big so far. Usually the whole limit passes, so try that.
            true => self.limit,
            false => search.low.midpoint(search.high),
        };
        search.tries = 0;
        search.due = true;
        search.control_due = false;
        search.control_answered = false;
    }
}
