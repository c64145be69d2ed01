//! Tracks whether offloaded checksums have been computed when packets arrive at one VTEP: what
//! checksum probes have shown, and when to send the next one.

use std::time::Duration;

use overlay_api::ChecksumState;

/// Usual time between two probes.
const INTERVAL: Duration = Duration::from_secs(30);
/// The same while checksums are broken. It is shorter because containers do without the offload
/// until they work again.
const BROKEN_INTERVAL: Duration = Duration::from_secs(5);
/// Number of unsound answers in a row that make a path broken. A single probe may have been damaged
/// on the way.
const UNSOUND: u8 = 3;
/// Time from an unsound answer to the next probe. Containers' TCP and UDP may fail meanwhile.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// After this many lost probes in a row, the next one is sent at its usual time.
const TRIES: u8 = 3;
/// Until then, the time from a lost probe to the next.
const RETRY_AFTER_LOSS: Duration = Duration::from_secs(1);

/// What is known about one VTEP's checksums.
#[derive(Debug)]
pub struct ChecksumProbes {
    /// Whether to send checksum probes at all.
    wanted: bool,
    /// When the next probe is due. `None` while the VTEP doesn't answer any probes.
    due: Option<Duration>,
    unsound: u8,
    lost: u8,
    state: ChecksumState,
}

impl ChecksumProbes {
    /// For a VTEP that hasn't answered yet.
    pub fn new(wanted: bool) -> ChecksumProbes {
        ChecksumProbes {
            wanted,
            due: None,
            unsound: 0,
            lost: 0,
            state: ChecksumState::Unknown,
        }
    }

    /// What the probes have shown. This stays the same while they aren't answered.
    pub fn state(&self) -> ChecksumState {
        self.state
    }

    /// When the next probe is due.
    pub fn due(&self) -> Option<Duration> {
        self.due
    }

    /// The VTEP answers, for the first time or again.
    pub fn contact(&mut self, now: Duration) {
        if self.wanted {
            self.due = Some(now);
            self.unsound = 0;
            self.lost = 0;
        }
    }

    /// The VTEP no longer answers.
    pub fn silent(&mut self) {
        self.due = None;
    }

    /// The path to the VTEP has changed.
    pub fn path_changed(&mut self, now: Duration) {
        if self.due.is_some() {
            self.contact(now);
        }
    }

    /// A probe was sent. `spread` adds jitter to the time until the next one.
    pub fn sent(&mut self, now: Duration, spread: impl Fn(Duration) -> Duration) {
        let interval = match self.state {
            ChecksumState::Broken => BROKEN_INTERVAL,
            ChecksumState::Ok | ChecksumState::Unknown => INTERVAL,
        };
        self.due = Some(now + spread(interval));
    }

    /// A probe was answered.
    pub fn answered(&mut self, sound: bool, now: Duration) {
        self.lost = 0;
        if sound {
            self.unsound = 0;
            self.state = ChecksumState::Ok;
            return;
        }
        self.unsound = self.unsound.saturating_add(1);
        if self.unsound < UNSOUND {
            self.sooner(now + RETRY_INTERVAL);
        } else if self.state != ChecksumState::Broken {
            self.state = ChecksumState::Broken;
            self.sooner(now + BROKEN_INTERVAL);
        }
    }

    /// A probe was lost.
    pub fn lost(&mut self, now: Duration) {
        self.lost = self.lost.saturating_add(1);
        if self.lost < TRIES {
            self.sooner(now + RETRY_AFTER_LOSS);
        } else {
            self.lost = 0;
        }
    }

    fn sooner(&mut self, at: Duration) {
        self.due = self.due.map(|due| due.min(at));
    }
}
