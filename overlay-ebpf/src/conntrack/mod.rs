//! The conntrack table. An entry's state decides which map holds it:
//!
//! | state | map | when the map is full |
//! |---|---|---|
//! | unanswered or closed | `OVL_CT_TRANSIENT` | the least recently used entry goes |
//! | answered, not TCP | `OVL_CT_ANSWERED` | the least recently used entry goes |
//! | established TCP | [`established`] | new connections are refused |
//!
//! Lookups try `OVL_CT_TRANSIENT` last. An entry that leaves that map stays there as a hidden copy,
//! and one that returns is written there first. So no CPU misses an entry while another moves it.
//!
//! The functions named `ovl_ct_*` are global: see
//! [`global_function`](crate::verifier::global_function).

mod established;

use aya_ebpf::helpers::bpf_ktime_get_coarse_ns;
use aya_ebpf::macros::map;
use aya_ebpf::maps::{Array, LruHashMap, PerCpuArray};
use overlay_common::conntrack::{self, Conntrack, Entry, FragmentKey, Key, Kind, Scratch, Ticket};
use overlay_common::counters::DropReason;
use overlay_common::sizes;
use overlay_common::verdict::Tables as _;
use overlay_common::wire::copy_mac;

use crate::maps::{Maps, aligned};
use crate::packet::Hook;
use crate::verifier::{global_function, lent};

#[map]
static OVL_CT_ANSWERED: LruHashMap<Key, Entry> = LruHashMap::pinned(sizes::ANSWERED, 0);
#[map]
static OVL_CT_TRANSIENT: LruHashMap<Key, Entry> = LruHashMap::pinned(sizes::TRANSIENT, 0);
/// A datagram's fragments follow each other closely, and the first one overwrites the entry of an
/// earlier datagram with the same identification. So this map is small, and has no timeouts.
#[map]
static OVL_CT_FRAGMENTS: LruHashMap<FragmentKey, [u8; 4]> = LruHashMap::pinned(1 << 13, 0);
/// See [`names::CT_DIRECT`](overlay_common::layout::names::CT_DIRECT). Ports that share an element
/// only cost each other lookups, and a later port has a higher ifindex.
#[map]
static OVL_CT_DIRECT: Array<u32> = Array::pinned(DIRECT_SLOTS, 0);
const DIRECT_SLOTS: u32 = 4096;
#[map]
static OVL_CT_SPARE: PerCpuArray<Spare> = PerCpuArray::with_max_entries(1, 0);

/// Further keys and values for which the stack has no room.
#[repr(C)]
struct Spare {
    /// The key of the replies to a connection through a VIP.
    reply_key: Key,
    /// The entry for that key. Only its peer has a meaning.
    reply: Entry,
    ticket: Ticket,
}

/// This CPU's [`Spare`], as a pointer, because callers and callees use different parts of it.
#[inline(always)]
fn spare() -> Option<*mut Spare> {
    let spare = OVL_CT_SPARE.get_ptr_mut(0)?;
    // SAFETY: an array's values are aligned to eight bytes.
    unsafe { core::hint::assert_unchecked(spare.is_aligned()) };
    Some(spare)
}

global_function!(
    /// See [`conntrack::parse`].
    pub fn parse_flow<P: Hook>(packet: &mut P, scratch: *mut Scratch, at: u32, vni: u32) -> u32 {
        if let Some(scratch) = lent(scratch) {
            conntrack::parse(packet, &Maps, scratch, at as usize, vni);
        }
        0
    }
);

/// Calls `then` with the frame parsed as one of the network `vni`.
#[inline(always)]
pub fn with_parsed<P: Hook, R>(
    packet: &mut P,
    vni: u32,
    then: impl FnOnce(&mut P, &mut Scratch) -> R,
) -> Option<R> {
    Maps.with_scratch(|scratch| {
        parse_flow(packet, scratch, 0, vni);
        then(packet, scratch)
    })
}

impl Conntrack for Maps {
    #[inline(always)]
    fn now(&self) -> u32 {
        // SAFETY: the helper takes no arguments.
        (unsafe { bpf_ktime_get_coarse_ns() } / 1_000_000_000) as u32
    }

    #[inline(always)]
    fn find(&self, scratch: &mut Scratch) -> bool {
        ovl_ct_find(scratch)
    }

    #[inline(always)]
    fn store(&self, scratch: &mut Scratch) {
        ovl_ct_store(scratch);
    }

    #[inline(always)]
    fn remove(&self, scratch: &mut Scratch) {
        ovl_ct_remove(scratch);
    }

    #[inline(always)]
    fn admit(&self, scratch: &mut Scratch) -> Result<(), DropReason> {
        established::admit(&scratch.key)
    }

    #[inline(always)]
    fn tracks_direct(&self, port: u32) -> bool {
        OVL_CT_DIRECT
            .get(port % DIRECT_SLOTS)
            .is_some_and(|highest| *highest >= port)
    }

    #[inline(always)]
    fn set_tracks_direct(&self, port: u32) {
        if let Some(highest) = OVL_CT_DIRECT.get_ptr_mut(port % DIRECT_SLOTS) {
            // SAFETY: an aligned number in an array, which outlives the program's run.
            unsafe { highest.write_volatile(highest.read_volatile().max(port)) };
        }
    }

    #[inline(always)]
    fn refuses_saved_syn(&self, scratch: &Scratch) -> bool {
        crate::time_wait::refuses_saved_syn(scratch)
    }

    #[inline(always)]
    fn fragment_ports(&self, key: &FragmentKey) -> Option<[u8; 4]> {
        // SAFETY: as in `read`.
        unsafe { OVL_CT_FRAGMENTS.get(key) }.copied()
    }

    #[inline(always)]
    fn set_fragment_ports(&self, key: &FragmentKey, ports: &[u8; 4]) {
        let _ = OVL_CT_FRAGMENTS.insert(key, ports, 0);
    }
}

// SAFETY: nothing else has this name.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn ovl_ct_find(scratch: *mut Scratch) -> bool {
    let Some(scratch) = lent(scratch) else {
        return false;
    };
    if !ovl_ct_read(scratch) {
        return false;
    }
    if scratch.key.kind == Kind::REPLY && !scratch.entry.peer.is_router() {
        let Some(spare) = spare() else {
            return false;
        };
        // SAFETY: this CPU's own memory. `ovl_ct_read` doesn't use these two fields.
        let (replies, vip) = unsafe { (&mut (*spare).reply_key, &mut (*spare).reply.peer) };
        replies.set(&scratch.key);
        vip.set(&scratch.entry.peer);
        scratch.key.set_service(replies.port, &replies.flow, vip);
        if !ovl_ct_read(scratch) || !scratch.entry.peer.is_source_of(&replies.flow) {
            return false;
        }
    }
    if scratch.entry.has_expired(&scratch.key.flow, Maps.now()) {
        ovl_ct_remove(scratch);
        return false;
    }
    true
}

/// Copies the entry for `scratch.key`, whatever it is.
// SAFETY: nothing else has this name.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn ovl_ct_read(scratch: *mut Scratch) -> bool {
    let Some(scratch) = lent(scratch) else {
        return false;
    };
    let key = &scratch.key;
    // SAFETY: an element's memory outlives the program's run, and any bytes are a valid entry. If
    // the kernel reuses the element while it is copied, this one frame may go astray.
    let found = unsafe {
        let settled = match key.flow.is_tcp() {
            true => established::get(key),
            // Keeps the two lookups apart. The kernel only inlines one that is always for the same map.
            false => core::hint::black_box(OVL_CT_ANSWERED.get(key)),
        };
        settled.or_else(|| OVL_CT_TRANSIENT.get(key))
    };
    let Some(found) = found.map(aligned) else {
        return false;
    };
    scratch.entry.peer.set(&found.peer);
    copy_mac(&mut scratch.entry.vip_mac, &found.vip_mac);
    scratch.entry.state = found.state;
    scratch.entry.last_seen = found.last_seen;
    true
}

// SAFETY: nothing else has this name.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn ovl_ct_store(scratch: *mut Scratch) -> bool {
    let Some(Scratch { key, entry, .. }) = lent(scratch) else {
        return false;
    };
    let (is_tcp, is_established) = (key.flow.is_tcp(), entry.state.is_established());
    // A closing connection stays where it is, because the acknowledgement of its FIN would bring it back.
    if is_tcp && (is_established || entry.state.is_closing()) && established::update(key, entry) {
        return true;
    }
    if is_tcp && is_established && established::insert(key, entry) {
        return true;
    }
    let map = match is_established && !is_tcp {
        true => &OVL_CT_ANSWERED,
        false => &OVL_CT_TRANSIENT,
    };
    // This only fails if other CPUs hold all elements that could be reused. The next packet tries
    // again.
    put(map, key, entry);
    with_reply(key, entry, |key, entry| put(map, key, entry));
    if is_tcp && !is_established {
        established::remove(key);
    }
    true
}

// SAFETY: nothing else has this name.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn ovl_ct_remove(scratch: *mut Scratch) -> bool {
    let Some(Scratch { key, entry, .. }) = lent(scratch) else {
        return false;
    };
    let remove = |key: &Key| {
        let _ = OVL_CT_TRANSIENT.remove(key);
        !key.flow.is_tcp() && OVL_CT_ANSWERED.remove(key).is_ok()
    };
    remove(key);
    with_reply(key, entry, |key, _| remove(key));
    if key.flow.is_tcp() {
        established::remove_without_call(key);
    }
    true
}

/// Stores an entry. An insertion takes several locks, so one that keeps its peer is changed in place.
#[inline(always)]
fn put(map: &LruHashMap<Key, Entry>, key: &Key, entry: &Entry) -> bool {
    match map.get_ptr_mut(key) {
        // SAFETY: as in `ovl_ct_read`. The reference ends before the write.
        Some(known) if has_same_peer(unsafe { &*known }, entry) => {
            // SAFETY: the entry is in a map.
            unsafe { refresh(known, entry) };
            true
        }
        _ => map.insert(key, entry, 0).is_ok(),
    }
}

/// Compares the fields before the state. The reads are volatile, or the compiler would keep their
/// results on the stack, which has no room for them on Linux 6.1.
#[inline(always)]
fn has_same_peer(one: &Entry, other: &Entry) -> bool {
    // SAFETY: the index is within the entry, which is aligned and has no padding.
    let half = |entry: &Entry, index| unsafe {
        (&raw const *entry).cast::<u16>().add(index).read_volatile()
    };
    (0..core::mem::offset_of!(Entry, state) / 2).all(|index| half(one, index) == half(other, index))
}

/// Copies what changes during a connection.
///
/// # Safety
/// `known` must be the result of a lookup in this run of the program.
#[inline(always)]
unsafe fn refresh(known: *mut Entry, entry: &Entry) {
    // SAFETY: an aligned entry, whose memory outlives the program's run.
    unsafe {
        (&raw mut (*known).state).write_volatile(entry.state);
        (&raw mut (*known).last_seen).write_volatile(entry.last_seen);
    }
}

/// If the connection goes through a VIP, calls `then` with the key and the entry for its replies.
/// Returns false if that fails.
#[inline(always)]
fn with_reply(key: &Key, entry: &Entry, then: impl FnOnce(&Key, &Entry) -> bool) -> bool {
    if key.kind != Kind::SERVICE {
        return true;
    }
    let Some(spare) = spare() else {
        return false;
    };
    // SAFETY: this CPU's own memory, and no caller holds these two fields.
    let (reply_key, reply) = unsafe { (&mut (*spare).reply_key, &mut (*spare).reply) };
    reply_key.set_reply(key.port, &key.flow, &entry.peer);
    reply.peer.set_vip(&key.flow, &entry.vip_mac);
    then(reply_key, reply)
}
