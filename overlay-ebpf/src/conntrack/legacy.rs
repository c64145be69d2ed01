//! Takes over the connections that releases up to 0.2.0 have recorded, when conntrack misses.
//!
//! Nothing is added to their maps any more, so no entry is displaced before its connection's next
//! packet. An entry stays after it was taken over, for a rollback, until a new connection replaces
//! it.

use aya_ebpf::macros::map;
use aya_ebpf::maps::LruHashMap;
use overlay_common::conntrack::{Certainty, Conntrack, FlowKey, Key, Kind, Peer, Scratch, State};
use overlay_common::layout::{EntranceEntry, EntranceKey};
use overlay_common::policy::EPHEMERAL;
use overlay_common::wire::{be16, copy_ip};

use super::spare;
use crate::maps::{Maps, aligned};

/// See [`names::CT_LEGACY`](overlay_common::layout::names::CT_LEGACY).
// SAFETY: nothing else has this name.
#[unsafe(no_mangle)]
static OVL_CT_LEGACY: u8 = 0;

// The agent replaces these with the pinned maps, if there are any.
#[map]
static OVL_FLOWS: LruHashMap<FlowKey, Peer> = LruHashMap::with_max_entries(1, 0);
#[map]
static OVL_ENTRANCES: LruHashMap<EntranceKey, EntranceEntry> = LruHashMap::with_max_entries(1, 0);
#[map]
static OVL_BEGUN: LruHashMap<FlowKey, u32> = LruHashMap::with_max_entries(1, 0);

/// Makes `scratch.entry` from the old entry for `scratch.key`, if there is one. Old entries have no
/// state, so they count as established.
#[inline(always)]
pub fn read(scratch: &mut Scratch) -> bool {
    if !is_present() {
        return false;
    }
    let Scratch { key, entry, .. } = scratch;
    // SAFETY: an element's memory outlives the program's run, and any bytes are a valid value.
    let found = unsafe {
        match key.kind {
            Kind::OPENED => OVL_BEGUN.get(&key.flow).is_some(),
            Kind::ACCEPTED => false,
            Kind::INGRESS => match entrance(key).and_then(|key| OVL_ENTRANCES.get(key)) {
                Some(router) => {
                    entry.peer.set_router(&router.mac);
                    true
                }
                None => false,
            },
            _ => match OVL_FLOWS.get(&key.flow) {
                Some(peer) => {
                    entry.peer.set(aligned(peer));
                    true
                }
                None => false,
            },
        }
    };
    if found {
        entry.state = State::ESTABLISHED.with(certainty(&key.flow));
        // A time in the past, so that the entry is stored with this packet.
        entry.last_seen = Maps.now().wrapping_sub(1);
    }
    found
}

/// Those releases pick up a TCP connection halfway only if it goes from a high port to a low one.
/// So they have seen the SYN of any other.
#[inline(always)]
fn certainty(flow: &FlowKey) -> Certainty {
    let [s0, s1, d0, d1] = flow.ports;
    match flow.is_tcp() && (be16(s0, s1) < EPHEMERAL || be16(d0, d1) >= EPHEMERAL) {
        true => Certainty::CERTAIN,
        false => Certainty::UNRECORDED,
    }
}

/// Removes the old entry for a key.
#[inline(always)]
pub fn remove(key: &Key) {
    if is_present() {
        let _ = match key.kind {
            Kind::OPENED => OVL_BEGUN.remove(&key.flow),
            Kind::ACCEPTED => Ok(()),
            Kind::INGRESS => entrance(key).map_or(Ok(()), |key| OVL_ENTRANCES.remove(key)),
            _ => OVL_FLOWS.remove(&key.flow),
        };
    }
}

#[inline(always)]
fn is_present() -> bool {
    // SAFETY: this constant is set before the program is loaded. The read is volatile, because the
    // compiler must not assume the value from above.
    unsafe { (&raw const OVL_CT_LEGACY).read_volatile() != 0 }
}

#[inline(always)]
fn entrance(Key { flow, .. }: &Key) -> Option<&'static EntranceKey> {
    // SAFETY: this CPU's own memory, and only this function writes this field.
    let key = unsafe { &mut (*spare()?).entrance };
    key.vni = flow.vni;
    copy_ip(&mut key.inside, &flow.src);
    copy_ip(&mut key.outside, &flow.dst);
    key.ports = flow.ports;
    key.protocol = match u32::from_ne_bytes(flow.ports) {
        0 => 0,
        _ => flow.protocol as u8,
    };
    Some(key)
}
