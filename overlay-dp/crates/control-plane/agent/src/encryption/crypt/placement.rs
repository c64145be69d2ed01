//! Keeps a worker on the CPU that its frames come from, as long as they come one at a time.
//!
//! That CPU is awake, and whoever has sent a request mostly waits for the answer. The kernel would rather wake an idle CPU,
//! which takes longer than all the work for a packet, above all in a virtual machine.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::time::{Duration, Instant};

use overlay_common::punt::Kind;
use rustix::process::getpid;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// By how many votes a CPU must lead all others together.
const LEAD: u32 = 32;
/// How often a pinned worker looks how long it has waited for its CPU.
const CHECK: Duration = Duration::from_millis(1);
/// If it was longer than this, others keep that CPU busy.
const LATE: Duration = Duration::from_micros(700);
/// How many frames then don't vote. So on a busy CPU, only one in as many is late.
const BACKOFF: u32 = 500;

/// The kind of a frame, and the CPU on which a program has handed it over.
pub type Origin = (Kind, u32);

/// Where the thread that has made this runs.
pub struct Placement {
    election: Election,
    pinned: Option<Pinned>,
    /// Without it, a busy CPU would go unnoticed, so the thread is never pinned.
    schedstat: Option<File>,
}

struct Pinned {
    checked: Instant,
    /// How long the thread had waited for CPUs by then.
    waited: Duration,
}

impl Placement {
    /// Leaves the choice to the kernel at first.
    pub fn new() -> Placement {
        Placement {
            election: Election::default(),
            pinned: None,
            schedstat: File::open("/proc/thread-self/schedstat").ok(),
        }
    }

    /// Notes that a packet of this origin came alone, or, with `None`, that there was more to do. Pins or frees the thread.
    pub fn follow(&mut self, lone: Option<Origin>) {
        self.election.vote(lone);
        if self.was_late() {
            self.election.back_off();
        }
        match (self.election.winner, &self.pinned) {
            (Some(cpu), None) => {
                self.pinned = self.pin(cpu as usize);
                if self.pinned.is_none() {
                    self.election.back_off();
                }
            }
            // If this fails, the next call tries again.
            (None, Some(_)) if unpin() => self.pinned = None,
            _ => {}
        }
    }

    fn pin(&self, cpu: usize) -> Option<Pinned> {
        if cpu >= CpuSet::MAX_CPU || !allowed()?.is_set(cpu) {
            return None;
        }
        let pinned = self.check()?;
        let mut only = CpuSet::new();
        only.set(cpu);
        sched_setaffinity(None, &only).ok()?;
        Some(pinned)
    }

    fn was_late(&mut self) -> bool {
        let before = match &self.pinned {
            Some(pinned) if pinned.checked.elapsed() >= CHECK => pinned.waited,
            _ => return false,
        };
        self.check()
            .is_none_or(|now| self.pinned.insert(now).waited > before + LATE)
    }

    fn check(&self) -> Option<Pinned> {
        let mut line = [0; 64];
        let len = self.schedstat.as_ref()?.read_at(&mut line, 0).ok()?;
        let mut fields = str::from_utf8(&line[..len]).ok()?.split_whitespace();
        let waited = fields.nth(1)?.parse().ok()?;
        // A kernel that doesn't count says that the thread has never run.
        fields.next().filter(|runs| *runs != "0")?;
        Some(Pinned {
            checked: Instant::now(),
            waited: Duration::from_nanos(waited),
        })
    }
}

/// The CPUs that the agent may use: those of its main thread.
fn allowed() -> Option<CpuSet> {
    sched_getaffinity(Some(getpid())).ok()
}

/// Lets this thread run on all of them. Returns whether it has worked.
fn unpin() -> bool {
    allowed().is_some_and(|all| sched_setaffinity(None, &all).is_ok())
}

/// Finds the CPU that most frames come from (Boyer and Moore's majority vote).
#[derive(Default)]
struct Election {
    candidate: u32,
    lead: u32,
    /// The candidate, from when it has [`LEAD`] until it has none.
    winner: Option<u32>,
    ignored: u32,
}

impl Election {
    fn vote(&mut self, lone: Option<Origin>) {
        self.ignored = self.ignored.saturating_sub(1);
        let Some((kind, cpu)) = lone.filter(|_| self.ignored == 0) else {
            (self.lead, self.winner) = (0, None);
            return;
        };
        // Between the CPU of a container and that of the uplink, which brings as many answers, the container's wins.
        if kind == Kind::ToSeal {
            self.count(cpu);
        }
        self.count(cpu);
    }

    fn count(&mut self, cpu: u32) {
        if self.lead == 0 {
            self.candidate = cpu;
        }
        self.lead = match cpu == self.candidate {
            true => LEAD.min(self.lead + 1),
            false => self.lead - 1,
        };
        match self.lead {
            0 => self.winner = None,
            LEAD => self.winner = Some(self.candidate),
            _ => {}
        }
    }

    fn back_off(&mut self) {
        *self = Election {
            ignored: BACKOFF,
            ..Election::default()
        };
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    fn winner(election: &mut Election, count: u32, turns: &[(Kind, u32)]) -> Option<u32> {
        for (kind, cpu) in turns.iter().cycle().take(count as usize) {
            election.vote(Some((*kind, *cpu)));
        }
        election.winner
    }

    #[test]
    fn a_container_is_followed_until_a_stream_begins() {
        let mut election = Election::default();
        for cpu in [3, 5] {
            let turns = [(Kind::ToOpen, 1), (Kind::ToSeal, cpu)];
            assert_eq!(winner(&mut election, 200, &turns), Some(cpu));
        }
        election.vote(None);
        assert_eq!(election.winner, None);
    }

    #[test]
    fn nobody_wins_without_a_majority_or_soon_after_a_late_frame() {
        let mut election = Election::default();
        let turns = [0, 1, 2].map(|cpu| (Kind::ToSeal, cpu));
        assert_eq!(winner(&mut election, 1000, &turns), None);
        election.back_off();
        assert_eq!(winner(&mut election, BACKOFF, &turns[..1]), None);
        assert_eq!(winner(&mut election, LEAD, &turns[..1]), Some(0));
    }

    #[test]
    fn a_thread_is_pinned_and_leaves_a_busy_cpu() {
        let worker = std::thread::spawn(|| {
            let mut placement = Placement::new();
            let own = || sched_getaffinity(None).unwrap();
            let (all, cpu) = (own(), rustix::thread::sched_getcpu());
            (0..LEAD).for_each(|_| placement.follow(Some((Kind::ToOpen, u32::MAX))));
            assert!(own() == all, "there is no such CPU");

            let (mut placement, frame) = (Placement::new(), (Kind::ToOpen, cpu as u32));
            (0..LEAD).for_each(|_| placement.follow(Some(frame)));
            assert!(own().count() == 1 && own().is_set(cpu));
            let (over, began) = (AtomicBool::new(false), Instant::now());
            std::thread::scope(|scope| {
                // It inherits the CPU.
                scope.spawn(|| {
                    while !over.load(Ordering::Relaxed) {
                        std::hint::spin_loop()
                    }
                });
                while own() != all && began.elapsed() < Duration::from_secs(10) {
                    placement.follow(Some(frame));
                }
                over.store(true, Ordering::Relaxed);
            });
            assert!(own() == all);
        });
        worker.join().unwrap();
    }
}
