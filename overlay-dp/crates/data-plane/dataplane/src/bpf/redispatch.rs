//! Reads what the programs record about [redispatch](overlay_common::redispatch), from any thread.

use std::collections::{BTreeMap, HashSet};
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Result;
use aya::Pod;
use aya::maps::{HashMap, IterableMap as _, MapData, MapError};
use overlay_common::conntrack::Key;
use overlay_common::layout::names;
use overlay_common::redispatch::hold::Hold;
use overlay_common::redispatch::{Event, Handshake, RefusalKey, UNDECIDED};
use overlay_core::datapath::Outcomes;
use overlay_core::model::ip_addr;
use parking_lot::Mutex;

use super::Bpf;
use crate::clock;

/// For how long a task counts as refusing, unless it accepts a connection.
const REFUSAL_LIFETIME: Duration = Duration::from_secs(30);
/// How far the programs' coarse clock may lag behind ours.
const CLOCK_LAG_MS: u32 = 100;

/// The programs' records of connections to services.
pub struct Redispatch {
    handshakes: HashMap<MapData, Key, Handshake>,
    events: HashMap<MapData, u32, [i64; Event::COUNT]>,
    refusals: HashMap<MapData, RefusalKey, u32>,
    outages: HashMap<MapData, u64, u32>,
    /// The last count of each service's unanswered connections. The next one may miss a few.
    unanswered: Mutex<BTreeMap<u32, u64>>,
}

/// A task's port that has refused its last connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The VNI of the task's network.
    pub vni: u32,
    /// The task's address and port.
    pub at: SocketAddr,
}

impl Bpf {
    /// Opens the records of connections to services.
    ///
    /// # Errors
    /// Fails if the process has too many open files.
    pub fn redispatch(&self) -> Result<Redispatch> {
        Ok(Redispatch {
            handshakes: self.object.map(names::HANDSHAKES)?.try_into()?,
            events: self.object.map(names::OUTCOMES)?.try_into()?,
            refusals: self.object.map(names::REFUSALS)?.try_into()?,
            outages: self.object.map(names::OUTAGES)?.try_into()?,
            unanswered: Mutex::default(),
        })
    }
}

impl Redispatch {
    /// The outcomes of the new connections to the services with these identities. `held` are
    /// [those without a task](crate::tables::Tables::held_services).
    ///
    /// No program runs when a connection stays unanswered. So those are the connections that were opened,
    /// and have neither another outcome nor a recent handshake. These are read in the order in which a
    /// connection passes them, so none is taken for unanswered by mistake.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn outcomes(
        &self,
        services: &[u32],
        mut held: BTreeMap<u32, Hold>,
    ) -> Result<Vec<Outcomes>> {
        let mut last = self.unanswered.lock();
        let read =
            |service: &u32| anyhow::Ok(found(self.events.get(service, 0))?.unwrap_or_default());
        let opened = services.iter().map(read).collect::<Result<Vec<_>>>()?;
        let now_ms = clock::now_ms();
        let handshakes = entries(&self.handshakes)?;
        let (mut pending, mut waiting) = (BTreeMap::<u32, i64>::new(), BTreeMap::new());
        for (_, handshake) in handshakes.iter().flatten() {
            if handshake.is_pending(now_ms.wrapping_sub(CLOCK_LAG_MS)) {
                *pending.entry(handshake.service).or_default() += 1;
                if handshake.is_held != 0 && handshake.winner == UNDECIDED {
                    *waiting.entry(handshake.service).or_default() += 1;
                }
            }
        }
        if !held.is_empty() {
            let now = clock::now();
            for (key, since) in entries(&self.outages)?.into_iter().flatten() {
                held.retain(|service, hold| {
                    u64::from(*service) != key >> 32 || !hold.has_expired(since, now)
                });
            }
        }
        let (mut all, before) = (Vec::new(), std::mem::take(&mut *last));
        for (service, opened) in services.iter().zip(opened) {
            // These are in the order of `Event`.
            let [_, ended @ .., were_held] = read(service)?;
            let [accepted, redispatched, refused, closed, denied] = ended.map(|count| count as u64);
            let known = ended.iter().sum::<i64>() + pending.get(service).unwrap_or(&0);
            let rest = u64::try_from(opened[Event::Opened as usize] - known).ok();
            let rest = rest.filter(|_| handshakes.is_some());
            let unanswered = rest.max(before.get(service).copied()).unwrap_or(0);
            last.insert(*service, unanswered);
            all.push(Outcomes {
                accepted,
                redispatched,
                refused,
                closed,
                denied,
                unanswered,
                held: were_held as u64,
                waiting: waiting.remove(service).or(held.get(service).map(|_| 0)),
            });
        }
        Ok(all)
    }

    /// The tasks that have lately refused this host's clients.
    ///
    /// # Errors
    /// Fails if the kernel refuses, or the records change faster than they can be read.
    pub fn refusals(&self) -> Result<Vec<Refusal>> {
        let all = entries(&self.refusals)?;
        let all = all.ok_or_else(|| anyhow::anyhow!("too many ports are refused: try again"))?;
        let oldest = clock::now().saturating_sub(REFUSAL_LIFETIME.as_secs() as u32);
        let recent = all.into_iter().filter(|(_, time)| *time >= oldest);
        let refusal = |(key, _): (RefusalKey, u32)| Refusal {
            vni: key.vni,
            at: SocketAddr::new(ip_addr(&key.ip), key.port as u16),
        };
        Ok(recent.map(refusal).collect())
    }
}

/// The entries of a map that the programs change. The kernel starts again when the last key that was read
/// is removed, so this gives up after reading twice the map's capacity.
fn entries<K: Pod + Eq + std::hash::Hash, V: Pod>(
    map: &HashMap<MapData, K, V>,
) -> Result<Option<Vec<(K, V)>>> {
    let limit = 2 * map.map().info()?.max_entries() as usize;
    let (mut seen, mut all) = (HashSet::new(), Vec::new());
    for (count, key) in map.keys().enumerate() {
        let key = key?;
        if count > limit {
            return Ok(None);
        }
        if seen.insert(key) {
            all.extend(found(map.get(&key, 0))?.map(|value| (key, value)));
        }
    }
    Ok(Some(all))
}

fn found<V>(lookup: Result<V, MapError>) -> Result<Option<V>, MapError> {
    match lookup {
        Err(MapError::KeyNotFound) => Ok(None),
        other => other.map(Some),
    }
}
