//! Lists the established connections of ports that run out of room, and hands those without a
//! socket back to the programs for removal.

use anyhow::Result;
use aya::maps::{HashMap, IterableMap as _, MapData, Queue};
use overlay_common::conntrack::{Entry, Key, ROUTER_QUOTAS, Ticket};
use overlay_common::layout::PORT_ROUTER;

use super::Bpf;
use super::inspector::reopen;
use super::tracker::reopen_queue;
use crate::clock::now;

/// A quota or the table is crowded if less than this fraction of it is free.
const RESERVE_DIVISOR: u32 = 8;
/// A connection with a packet in the last seconds may not have its socket yet.
const MIN_IDLE: i32 = 2;

/// Access to the established connections, from any thread.
pub struct Orphans {
    established: HashMap<MapData, Key, Entry>,
    queue: Queue<MapData, Ticket>,
}

impl Bpf {
    /// The ports with a nearly full quota, or all that have connections if the table is nearly full.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn crowded_ports(&self) -> Result<Vec<u32>> {
        let status = self.conntrack()?;
        let established = self.maps.connections.get(&0, 0)?;
        let nearly = |limit: u32| i64::from(limit - limit / RESERVE_DIVISOR);
        let threshold = match established {
            count if count >= nearly(status.capacity) => 1,
            count if count >= nearly(status.quota) => nearly(status.quota),
            _ => return Ok(Vec::new()),
        };
        let quotas = self.maps.quotas.iter().flatten();
        let crowded = quotas.filter(|(port, held)| {
            let is_router = self
                .maps
                .tables
                .ports
                .get(port, 0)
                .is_ok_and(|it| it.flags & PORT_ROUTER != 0);
            let quotas = if is_router { ROUTER_QUOTAS.into() } else { 1 };
            held.iter().any(|held| *held >= threshold * quotas)
        });
        Ok(crowded.map(|(port, _)| port).collect())
    }

    /// Opens the established connections for another thread.
    ///
    /// # Errors
    /// Fails if the process has too many open files.
    pub fn orphans(&self) -> Result<Orphans> {
        Ok(Orphans {
            established: reopen(&self.maps.conntrack.established)?,
            queue: reopen_queue(&self.maps.orphans)?,
        })
    }
}

impl Orphans {
    /// The entries that have been idle for a moment. This takes about a second for a full table.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn idle_entries(&self) -> Result<Vec<(Key, Entry)>> {
        let now = now();
        let is_idle = |entry: &Entry| now.wrapping_sub(entry.last_seen) as i32 >= MIN_IDLE;
        let mut all = std::collections::HashMap::new();
        // The kernel starts over if the last key was removed meanwhile, so the walk needs a bound.
        let limit = 2 * self.established.map().info()?.max_entries() as usize;
        all.extend(self.established.iter().take(limit).flatten());
        Ok(all
            .into_iter()
            .filter(|(_, entry)| is_idle(entry))
            .collect())
    }

    /// Replaces the connections that the programs remove when they need room. Those that don't fit
    /// into the queue are left out.
    pub fn replace(&mut self, orphans: &[Ticket]) {
        while self.queue.pop(0).is_ok() {}
        let _ = orphans.iter().try_for_each(|it| self.queue.push(it, 0));
    }
}
