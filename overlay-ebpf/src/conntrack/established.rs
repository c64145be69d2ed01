//! Established TCP connections. No other connection displaces them, so they are counted, limited,
//! and reclaimed.
//!
//! Programs can't iterate over a hash map a little at a time, and a BPF timer would keep a replaced
//! program and its maps alive for days. So each connection has a ticket in a queue. Tracked traffic
//! takes tickets from the front, removes connections that have expired or lost their port, and puts
//! the tickets of the others back.
//!
//! When room runs out, the agent lists the connections that have lost their sockets in a second
//! queue. It can't remove them itself, because it can't change the counters atomically.

use aya_ebpf::Global;
use aya_ebpf::bindings::{BPF_F_NO_PREALLOC, BPF_NOEXIST};
use aya_ebpf::helpers::{bpf_get_prandom_u32, bpf_map_pop_elem};
use aya_ebpf::macros::map;
use aya_ebpf::maps::{Array, HashMap, LruHashMap, Queue};
use overlay_common::conntrack::{
    Conntrack, Entry, Key, Kind, QUOTA_DIVISOR, ROUTER_QUOTAS, Ticket,
};
use overlay_common::counters::DropReason;
use overlay_common::layout::PORT_ROUTER;
use overlay_common::sizes::{self, CONNECTIONS};

use super::{refresh, spare, with_reply};
use crate::atomic::add;
use crate::maps::{Maps, aligned, port_flags};
use crate::verifier::Admission;

/// Tickets to check for each new one. With two, those of closed connections take up at most half of
/// the queue. A table that is an eighth full checks twice as many, which leaves them a quarter.
const SWEEP_PER_TICKET: u32 = 2;
/// Tickets to check before a connection is refused.
const SWEEP_WHEN_FULL: u32 = 32;

/// See [`names::CT_CAPACITY`](overlay_common::layout::names::CT_CAPACITY).
// SAFETY: nothing else has this name.
#[unsafe(no_mangle)]
static OVL_CT_CAPACITY: Global<u32> = Global::new(CONNECTIONS);

#[map]
static OVL_CT_TCP: HashMap<Key, Entry> =
    HashMap::pinned(sizes::established(CONNECTIONS), BPF_F_NO_PREALLOC);
#[map]
static OVL_CT_SWEEP: Queue<Ticket> = Queue::pinned(sizes::sweep_queue(CONNECTIONS), 0);
#[map]
static OVL_CT_ORPHANS: Queue<Ticket> = Queue::with_max_entries(CONNECTIONS / QUOTA_DIVISOR, 0);
#[map]
static OVL_CT_COUNT: Array<i64> = Array::pinned(1, 0);
/// There is room for more ports than can exist, so those that are gone make way for new ones.
#[map]
static OVL_CT_QUOTAS: LruHashMap<u32, [i64; Kind::QUOTAS]> = LruHashMap::pinned(1 << 14, 0);

/// The entry for a key.
///
/// # Safety
/// The kernel may reuse the element for another entry at any time.
#[inline(always)]
pub unsafe fn get(key: &Key) -> Option<&'static Entry> {
    // SAFETY: the element's memory outlives the program's run, and any bytes are a valid entry.
    unsafe { OVL_CT_TCP.get(key) }
}

/// Checks that there is room for another connection with this key.
#[inline(always)]
pub fn admit(key: &Key) -> Result<(), DropReason> {
    if room(key).is_ok() {
        return Ok(());
    }
    for _ in 0..SWEEP_WHEN_FULL {
        if !ovl_ct_reclaim_one() {
            break;
        }
    }
    room(key)
}

/// Updates a connection. Returns false if it isn't there.
#[inline(always)]
pub fn update(key: &Key, entry: &Entry) -> bool {
    let Some(known) = OVL_CT_TCP.get_ptr_mut(key) else {
        return false;
    };
    // SAFETY: the entry is in a map.
    unsafe { refresh(known, entry) };
    // The queue also moves while no connections are opened.
    if !entry.state.has_fin() {
        sweep(1);
    }
    true
}

/// Adds a connection. Returns false if there is no room.
#[inline(always)]
pub fn insert(key: &Key, entry: &mut Entry) -> bool {
    sweep(SWEEP_PER_TICKET);
    let is_crowded = |count: &i64| *count >= i64::from(OVL_CT_CAPACITY.load() / 8);
    if OVL_CT_COUNT.get(0).is_some_and(is_crowded) {
        sweep(SWEEP_PER_TICKET);
    }
    if room(key).is_err() {
        return false;
    }
    // SAFETY: the helper takes no arguments.
    entry.serial = unsafe { bpf_get_prandom_u32() }.max(Entry::UNCOUNTED + 1);
    if OVL_CT_TCP.insert(key, &*entry, BPF_NOEXIST.into()).is_err() {
        return false;
    }
    count(key, 1);
    let complete = with_reply(key, entry, |key, entry| {
        OVL_CT_TCP.insert(key, entry, 0).is_ok()
    }) && enqueue(key, entry.serial);
    if !complete {
        remove(key);
    }
    complete
}

/// Removes a connection, if it is there. Its ticket stays until its turn comes.
#[inline(always)]
pub fn remove(key: &Key) {
    if let Some(ticket) = ticket() {
        ticket.key.set(key);
        ovl_ct_release();
    }
}

/// Like [`remove`], for the end of the longest call chains: Linux 6.1 counts 32 bytes of stack for each call.
#[inline(always)]
pub fn remove_without_call(key: &Key) {
    if let Some(ticket) = ticket() {
        ticket.key.set(key);
        release();
    }
}

#[inline(always)]
fn enqueue(key: &Key, serial: u32) -> bool {
    ticket().is_some_and(|ticket| {
        ticket.key.set(key);
        ticket.serial = serial;
        OVL_CT_SWEEP.push(&*ticket, 0).is_ok()
    })
}

/// The ticket that this CPU works on.
#[inline(always)]
fn ticket() -> Option<&'static mut Ticket> {
    // SAFETY: this CPU's own memory. No caller uses an earlier result after this call.
    Some(unsafe { &mut (*spare()?).ticket })
}

/// Removes the connection of this CPU's [`ticket`].
// SAFETY: nothing else has this name.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn ovl_ct_release() -> bool {
    release()
}

#[inline(always)]
fn release() -> bool {
    let Some(Ticket { key, .. }) = ticket() else {
        return false;
    };
    // SAFETY: the entry is read before it is removed.
    let Some(entry) = (unsafe { get(key) }).map(aligned) else {
        return false;
    };
    with_reply(key, entry, |key, _| OVL_CT_TCP.remove(key).is_ok());
    let is_counted = entry.serial != Entry::UNCOUNTED;
    // If several CPUs get here, only one of them succeeds.
    if OVL_CT_TCP.remove(&*key).is_ok() && is_counted {
        count(key, -1);
    }
    true
}

/// Checks the next tickets in the queue.
#[inline(always)]
fn sweep(tickets: u32) {
    for _ in 0..tickets {
        if !ovl_ct_sweep_one() {
            break;
        }
    }
}

/// Checks one ticket. Returns false if the queue is empty.
// SAFETY: nothing else has this name.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn ovl_ct_sweep_one() -> bool {
    sweep_one()
}

#[inline(always)]
fn sweep_one() -> bool {
    let Some(ticket) = pop(&OVL_CT_SWEEP) else {
        return false;
    };
    if let Some(entry) = entry_of(ticket) {
        if entry.has_expired(&ticket.key.flow, Maps.now()) || port_flags(ticket.key.port).is_none()
        {
            release();
        } else {
            let _ = OVL_CT_SWEEP.push(ticket, 0);
        }
    }
    true
}

/// Removes one connection that the agent has listed, or else checks one ticket. Returns false if there
/// is neither. With two calls in the caller's loop, Linux 6.1's verifier rejects that loop's layout.
// SAFETY: nothing else has this name.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn ovl_ct_reclaim_one() -> bool {
    let Some(ticket) = pop(&OVL_CT_ORPHANS) else {
        return sweep_one();
    };
    if entry_of(ticket).is_some() {
        ovl_ct_release();
    }
    true
}

/// Makes the front of a queue this CPU's [`ticket`]. `Queue::pop` would put it on the stack.
#[inline(always)]
fn pop(queue: &Queue<Ticket>) -> Option<&'static Ticket> {
    let (queue, ticket) = ((&raw const *queue).cast_mut().cast(), ticket()?);
    // SAFETY: a `Queue` is its map's definition, and the destination is one of its values.
    let status = unsafe { bpf_map_pop_elem(queue, (&raw mut *ticket).cast()) } as i32;
    (status == 0).then_some(ticket)
}

/// The entry of a ticket's connection, unless that has ended.
#[inline(always)]
fn entry_of(ticket: &Ticket) -> Option<&'static Entry> {
    // SAFETY: if the element is reused meanwhile, this key's connection is gone already.
    let entry = unsafe { get(&ticket.key) }.map(aligned);
    entry.filter(|entry| entry.serial == ticket.serial)
}

#[inline(always)]
fn room(key: &Key) -> Result<(), DropReason> {
    ovl_ct_room(key.port, key.kind.quota()).result()
}

/// Whether the table and the port's quota have room for another connection.
// SAFETY: nothing else has this name.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn ovl_ct_room(port: u32, quota: usize) -> Admission {
    let capacity = OVL_CT_CAPACITY.load();
    // SAFETY: an aligned number, whose memory outlives the program's run.
    let held = counter(&port, quota).map_or(0, |held| unsafe { held.read_volatile() });
    let quota = i64::from(capacity / QUOTA_DIVISOR);
    let is_router = || port_flags(port).is_some_and(|flags| flags & PORT_ROUTER != 0);
    match OVL_CT_COUNT.get(0) {
        _ if held >= quota && (held >= quota * i64::from(ROUTER_QUOTAS) || !is_router()) => {
            Admission::OverQuota
        }
        Some(count) if *count >= capacity.into() => Admission::Full,
        _ => Admission::Admitted,
    }
}

/// Adds `change` to the number of connections in the table, and in the port's quota.
#[inline(always)]
fn count(key: &Key, change: i64) {
    static NONE: [i64; Kind::QUOTAS] = [0; Kind::QUOTAS];
    if let Some(count) = OVL_CT_COUNT.get_ptr_mut(0) {
        // SAFETY: an aligned number in a map.
        unsafe { add(count, change) };
    }
    let mut held = counter(&key.port, key.kind.quota());
    if change > 0 && held.is_none() {
        let _ = OVL_CT_QUOTAS.insert(&key.port, &NONE, BPF_NOEXIST.into());
        held = counter(&key.port, key.kind.quota());
    }
    if let Some(held) = held {
        // SAFETY: as above.
        unsafe { add(held, change) };
    }
}

/// The number of connections in a port's quota, if it ever had any.
#[inline(always)]
fn counter(port: &u32, quota: usize) -> Option<*mut i64> {
    let counters = OVL_CT_QUOTAS.get_ptr_mut(port)?.cast::<i64>();
    // With the index in a register of its own, the verifier sees that it is within bounds.
    let quota = core::hint::black_box(quota);
    (quota < Kind::QUOTAS).then(|| counters.wrapping_add(quota))
}
