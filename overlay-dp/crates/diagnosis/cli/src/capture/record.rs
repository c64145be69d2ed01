//! Captures packets in the data path, from copies that the eBPF programs make: the kernel's own
//! taps (AF_PACKET) see neither frames that XDP takes nor those passed on by `redirect_peer`.
//!
//! This needs no running agent: the capturing process turns on copying in a map, reads the copies
//! from the kernel's perf buffers, and writes them to the file. If it dies, copying ends by itself.

use std::collections::HashMap;
use std::io::Write;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;
use overlay_api::Instance;
use overlay_common::capture::{Control, INNER, MAX_SNAP, OUTER, Place};
use overlay_common::wire::{OUTER_V4_LEN, OUTER_V6_LEN};
use overlay_core::model::{MacAddr, Vni};

use super::file::PcapngFile;
use super::filter::Filter;
use super::tap::{CapturedFrame, Tap};

/// The longest wait for copies, before it is checked whether the capture is over.
const TURN: Duration = Duration::from_millis(200);

/// Enough bytes for the headers of a tunnel packet and of the packet inside.
const HEADERS: u32 = 256;

/// What to capture.
#[derive(Clone, Debug)]
pub struct Wanted {
    /// Packets as containers send and receive them.
    pub inner: bool,
    /// Packets on the uplink, with outer headers.
    pub outer: bool,
    /// Only packets of this network.
    pub network: Option<Vni>,
    /// Only packets of this container, given by its port's ifindex and its MAC.
    pub container: Option<(u32, MacAddr)>,
    /// Only packets that match this.
    pub filter: Filter,
    /// Maximum number of bytes to keep of each packet.
    pub snap: u32,
    /// Stop after this many packets.
    pub count: Option<u64>,
    /// Stop after this time.
    pub duration: Option<Duration>,
}

/// An interface in the capture file.
#[derive(Clone, Debug)]
pub struct Interface {
    /// The name of the container or uplink.
    pub name: String,
    /// Further information for people.
    pub description: String,
    /// The network it is on; none for the uplink.
    pub network: Option<Vni>,
}

/// The result of a capture.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// Packets in the file.
    pub written: u64,
    /// Packets that were copied, but filtered out.
    pub unwanted: u64,
    /// Packets that were lost because a buffer was full.
    pub lost: u64,
}

/// Captures until `stop` is set or a limit in `wanted` is reached. `begin` creates the file, and is
/// called once nothing else can prevent this capture. `interfaces` describes ports and uplinks by
/// ifindex; it is called again when there is a new one.
///
/// # Errors
/// Returns an error if there is no data path here, if another capture is running, or if the file can't be written.
pub fn record<W: Write>(
    instance: &Instance,
    wanted: &Wanted,
    begin: impl FnOnce() -> Result<PcapngFile<W>>,
    mut interfaces: impl FnMut() -> HashMap<u32, Interface>,
    stop: &AtomicBool,
) -> Result<Summary> {
    let mut tap = Tap::open(instance)?;
    let mut file = begin()?;
    let places = [(wanted.inner, INNER), (wanted.outer, OUTER)];
    let places = places.iter().filter(|(is_wanted, _)| *is_wanted);
    let control = Control {
        places: places.fold(0, |all, (_, some)| all | some),
        // Filters need the headers, even if fewer bytes are kept.
        snap: wanted.snap.clamp(HEADERS, MAX_SNAP),
        ifindex: wanted.container.map_or(0, |(ifindex, _)| ifindex),
        ..Control::default()
    };
    let mut known = interfaces();
    let mut asked = Instant::now();
    let end = wanted.duration.map(|duration| Instant::now() + duration);
    let mut summary = Summary::default();
    let is_over = |summary: &Summary| {
        stop.load(Ordering::Relaxed)
            || end.is_some_and(|end| Instant::now() >= end)
            || is_full(summary, wanted)
    };
    let mut copying = Some(tap.copy(control)?);
    while let Some(running) = &mut copying {
        running.check()?;
        let mut wait = end.map_or(TURN, |end| TURN.min(end - Instant::now().min(end)));
        if is_over(&summary) {
            // One more turn, for what is still in the buffers.
            (copying, wait) = (None, Duration::ZERO);
        }
        let (copies, lost) = tap.read(wait)?;
        summary.lost += lost;
        for copy in copies {
            if is_full(&summary, wanted) {
                break;
            }
            let ifindex = copy.header.ifindex;
            // A new container. Ask for interfaces at most five times a second.
            if !known.contains_key(&ifindex) && asked.elapsed() > TURN {
                known = interfaces();
                asked = Instant::now();
            }
            let interface = known.get(&ifindex);
            if !wants(wanted, &copy, interface) {
                summary.unwanted += 1;
                continue;
            }
            file.write(&copy, interface, tap.to_wall())?;
            summary.written += 1;
        }
        file.flush()?;
    }
    Ok(summary)
}

fn is_full(summary: &Summary, wanted: &Wanted) -> bool {
    wanted.count.is_some_and(|count| summary.written >= count)
}

/// Whether a copy belongs in the file.
fn wants(wanted: &Wanted, copy: &CapturedFrame, interface: Option<&Interface>) -> bool {
    let outer = copy.is(Place::Arrived) || copy.is(Place::Left);
    let (vni, inner) = match outer {
        false => (interface.and_then(|i| i.network), Some(&copy.bytes[..])),
        true => match tunnelled(&copy.bytes) {
            Some((vni, inner)) => (Vni::try_from(vni).ok(), Some(inner)),
            None => (None, None),
        },
    };
    if wanted.network.is_some() && wanted.network != vni {
        return false;
    }
    // For packets inside the tunnel, the programs have already selected the container.
    if let (true, Some((_, mac))) = (outer, wanted.container) {
        let is_its = inner.is_some_and(|frame| {
            frame.get(..6) == Some(&mac.0) || frame.get(6..12) == Some(&mac.0)
        });
        if !is_its {
            return false;
        }
    }
    wanted.filter.is_all() || inner.is_some_and(|frame| wanted.filter.wants(frame))
}

/// The VNI and the inner frame of a VXLAN frame.
fn tunnelled(frame: &[u8]) -> Option<(u32, &[u8])> {
    let outer_len = match frame.get(12..14)? {
        [0x08, 0x00] => OUTER_V4_LEN,
        [0x86, 0xdd] => OUTER_V6_LEN,
        _ => return None,
    };
    let vni = frame.get(outer_len - 4..outer_len - 1)?;
    let vni = u32::from_be_bytes([0, vni[0], vni[1], vni[2]]);
    Some((vni, frame.get(outer_len..)?))
}
