//! The queue of [DNS frames that wait for an agent](overlay_common::held).

use std::time::Duration;

use anyhow::Result;
use aya::maps::{MapData, Queue};
use overlay_common::held::HeldFrame;
use overlay_common::layout::names;
use rustix::time::{ClockId, clock_gettime};

use super::Bpf;

/// Access to the queue, from any thread.
pub struct HeldFrames(Queue<MapData, HeldFrame>);

impl Bpf {
    /// Opens the queue.
    ///
    /// # Errors
    /// Fails if the process has too many open files.
    pub fn held_frames(&self) -> Result<HeldFrames> {
        Ok(HeldFrames(self.object.map(names::HELD)?.try_into()?))
    }
}

impl HeldFrames {
    /// Leaves a frame to the next agent. Returns false if there is no room for it.
    pub fn push(&mut self, frame: &[u8]) -> bool {
        HeldFrame::new(now(), frame).is_some_and(|held| self.0.push(&held, 0).is_ok())
    }

    /// Removes the oldest frame, and returns it with its age.
    pub fn pop(&mut self) -> Option<(HeldFrame, Duration)> {
        let held = self.0.pop(0).ok()?;
        Some((held, Duration::from_nanos(now().saturating_sub(held.at))))
    }
}

fn now() -> u64 {
    let now = Duration::try_from(clock_gettime(ClockId::Monotonic));
    now.map_or(0, |now| now.as_nanos() as u64)
}
