//! The maps, and how the verdict functions read them. Only the agent writes them, except for
//! counters and for what the programs remember themselves.
//!
//! They are pinned by name, so that the next agent's programs see what the last agent has written.
//! The hash maps aren't preallocated, so an idle host only pays for their buckets.

use core::hint::assert_unchecked;

use aya_ebpf::bindings::BPF_F_NO_PREALLOC;
use aya_ebpf::helpers::{bpf_ktime_get_ns, bpf_redirect_map};
use aya_ebpf::macros::map;
use aya_ebpf::maps::lpm_trie::Key;
use aya_ebpf::maps::{Array, HashMap, LpmTrie, LruHashMap, PerCpuArray, XskMap};
use overlay_common::bulk::Bulk;
use overlay_common::conntrack::{Conntrack, Scratch};
use overlay_common::counters::{DropReason, Stat};
use overlay_common::layout::{
    Config, FdbEntry, FdbKey, FloatingKey, NeighbourEntry, NeighbourKey, NetworkEntry, PortEntry,
    VtepEntry,
};
use overlay_common::policy::{Direction, Filter, Passage};
use overlay_common::prefix::{self, PrefixKey};
use overlay_common::punt::CRYPT_QUEUES;
use overlay_common::rate;
use overlay_common::sizes;
use overlay_common::verdict::Tables;
use overlay_common::wire::{Ip16, words};

use crate::atomic::compare_exchange;
use crate::cache::{
    self, OVL_CPU_FDB, OVL_CPU_NETS, OVL_CPU_PORTS, OVL_CPU_SENDERS, OVL_CPU_VTEPS,
};
use crate::stages::policy;

#[map]
static OVL_CONFIG: Array<Config> = Array::pinned(1, 0);
#[map]
static OVL_PORTS: HashMap<u32, PortEntry> = HashMap::pinned(4096, BPF_F_NO_PREALLOC);
#[map]
static OVL_NETWORKS: HashMap<u32, NetworkEntry> = HashMap::pinned(1 << 16, BPF_F_NO_PREALLOC);
#[map]
static OVL_FDB: HashMap<FdbKey, FdbEntry> = HashMap::pinned(sizes::FDB, BPF_F_NO_PREALLOC);
#[map]
static OVL_NEIGHBOURS: HashMap<NeighbourKey, NeighbourEntry> =
    HashMap::pinned(sizes::NEIGHBOURS, BPF_F_NO_PREALLOC);
#[map]
static OVL_FLOATING: HashMap<FloatingKey, u32> = HashMap::pinned(1 << 16, BPF_F_NO_PREALLOC);
/// The key that the helper takes is a [`PrefixKey`].
#[map]
static OVL_PREFIXES: LpmTrie<[u32; 5], u32> = LpmTrie::pinned(1 << 18, BPF_F_NO_PREALLOC);
#[map]
static OVL_VTEPS: HashMap<Ip16, VtepEntry> = HashMap::pinned(1 << 16, BPF_F_NO_PREALLOC);
#[map]
static OVL_SPIS: HashMap<u32, u32> = HashMap::pinned(1 << 16, BPF_F_NO_PREALLOC);
/// Written by the programs: for each port and direction, until when its traffic so far has used up
/// its rate. There is room for more ports than can exist, so that none is dropped for another.
#[map]
static OVL_BUCKETS: LruHashMap<u32, u64> = LruHashMap::pinned(1 << 14, 0);
#[map]
static OVL_DROPS: PerCpuArray<u64> = PerCpuArray::pinned(DropReason::COUNT as u32, 0);
#[map]
static OVL_STATS: PerCpuArray<u64> = PerCpuArray::pinned(Stat::COUNT as u32, 0);
#[map]
static OVL_XSKS: XskMap = XskMap::pinned(1 + CRYPT_QUEUES, 0);
/// See [`names::PUNT_PASSES`](overlay_common::layout::names::PUNT_PASSES).
#[map]
pub static OVL_PUNT_PASSES: Array<u32> = Array::with_max_entries(1, 0);

/// What conntrack and policies work on. It is here because the stack has no room for it.
#[map]
static OVL_SCRATCH: PerCpuArray<Scratch> = PerCpuArray::with_max_entries(1, 0);

/// Indexed by ifindex. Ports may share a slot, which does no harm, but makes some take the longer
/// way.
#[map]
pub static OVL_BULK: PerCpuArray<Bulk> = PerCpuArray::with_max_entries(BULK_SLOTS, 0);
/// See [`OVL_BULK`].
pub const BULK_SLOTS: u32 = 256;

/// Returns `XDP_REDIRECT` if the agent has an AF_XDP socket. `XskMap::redirect` takes more instructions.
#[inline(always)]
pub fn redirect_to_socket() -> u32 {
    // SAFETY: an `XskMap` is its map's definition, and the other arguments are numbers.
    unsafe { bpf_redirect_map((&raw const OVL_XSKS).cast_mut().cast(), 0, 0) as u32 }
}

/// Counts an event.
#[inline(always)]
pub fn count(stat: Stat) {
    add_one(&OVL_STATS, stat as u32);
}

/// Counts an action if it has succeeded.
#[inline(always)]
pub fn counted(action: Result<i32, DropReason>, stat: Stat) -> Result<i32, DropReason> {
    if action.is_ok() {
        count(stat);
    }
    action
}

/// Counts a drop.
#[inline(always)]
pub fn count_drop(reason: DropReason) {
    add_one(&OVL_DROPS, reason as u32);
}

#[inline(always)]
fn add_one(counters: &PerCpuArray<u64>, index: u32) {
    if let Some(counter) = counters.get_ptr_mut(index) {
        // SAFETY: an aligned u64 that lives as long as the map, which outlives the program's run.
        // The slot is this CPU's, and softirqs, in which these programs run, do not interrupt
        // one another, so nobody else writes it; the agent only reads.
        unsafe { *counter += 1 };
    }
}

/// Tells the compiler that an entry is aligned, which it doesn't know after the lookup. So it can
/// read addresses in the entry as words.
#[inline(always)]
pub fn aligned<T>(entry: &T) -> &T {
    // SAFETY: a reference's address is a multiple of its type's alignment.
    unsafe { assert_unchecked((&raw const *entry).is_aligned()) };
    entry
}

/// This CPU's [`Scratch`].
#[inline(always)]
pub fn own_scratch<'s>() -> Option<&'s mut Scratch> {
    let scratch = OVL_SCRATCH.get_ptr_mut(0)?;
    // SAFETY: this is the CPU's own element, which is aligned and outlives the program's run. It
    // contains zeros or what was written here, which is a valid `Scratch`. Nothing else uses it
    // meanwhile: programs run one after the other, with bottom halves disabled, calls of
    // `with_scratch` are never nested, and a caller doesn't use what it has lent.
    unsafe {
        assert_unchecked(scratch.is_aligned());
        Some(&mut *scratch)
    }
}

/// A port's flags, if it exists. Unlike [`Tables::port`], this leaves the cache as it is.
#[inline(always)]
pub fn port_flags(ifindex: u32) -> Option<u32> {
    // SAFETY: as for the lookups in `Maps`.
    unsafe { OVL_PORTS.get(&ifindex) }.map(|port| aligned(port).flags)
}

/// The maps, as the verdict functions see them.
pub struct Maps;

impl Tables for Maps {
    #[inline(always)]
    fn config(&self) -> Option<&Config> {
        // An array's elements exist before they are written. They are zero then.
        OVL_CONFIG
            .get(0)
            .map(aligned)
            .filter(|config| config.punt_ifindex != 0)
    }

    // SAFETY of the lookups: a program runs inside an RCU read section, so an element's memory
    // outlives all references to it. An update puts a new element in, and doesn't change the old
    // one. But since Linux 6.1, the kernel may reuse the memory of a replaced or deleted element at
    // once for another one of the same map. A program that still looks at it then sees the other
    // entry, or parts of both, for this one frame. Keys and values are plain bytes without padding,
    // so any bytes are valid.

    #[inline(always)]
    fn port(&self, ifindex: u32) -> Option<&PortEntry> {
        // SAFETY: as above.
        cache::find(&OVL_CPU_PORTS, &ifindex, || unsafe {
            OVL_PORTS.get(&ifindex)
        })
    }

    #[inline(always)]
    fn network(&self, vni: u32) -> Option<&NetworkEntry> {
        // SAFETY: as above.
        unsafe { OVL_NETWORKS.get(&vni) }
    }

    #[inline(always)]
    fn cached_network(&self, vni: u32) -> Option<&NetworkEntry> {
        // SAFETY: as above.
        cache::find(&OVL_CPU_NETS, &vni, || unsafe { OVL_NETWORKS.get(&vni) })
    }

    #[inline(always)]
    fn fdb(&self, key: &FdbKey) -> Option<&FdbEntry> {
        // SAFETY: as above.
        cache::find(&OVL_CPU_FDB, key, || unsafe { OVL_FDB.get(key) })
    }

    #[inline(always)]
    fn sender(&self, key: &FdbKey) -> Option<&FdbEntry> {
        // SAFETY: as above.
        cache::find(&OVL_CPU_SENDERS, key, || unsafe { OVL_FDB.get(key) })
    }

    #[inline(always)]
    fn neighbour(&self, key: &NeighbourKey) -> Option<&NeighbourEntry> {
        // SAFETY: as above.
        unsafe { OVL_NEIGHBOURS.get(key) }
    }

    #[inline(always)]
    fn vtep(&self, ip: &Ip16) -> Option<&VtepEntry> {
        // SAFETY: as above.
        cache::find(&OVL_CPU_VTEPS, ip, || unsafe { OVL_VTEPS.get(ip) })
    }

    #[inline(always)]
    fn may_use(&self, port: u32, ip: &Ip16) -> bool {
        let [a, b, c, d] = words(ip);
        ovl_may_use(port, a, b, c, d)
    }

    #[inline(always)]
    fn may_route(&self, port: u32, ip: &Ip16) -> bool {
        let [a, b, c, d] = words(ip);
        ovl_may_route(port, a, b, c, d)
    }

    #[inline(always)]
    fn has_spi(&self, spi: u32) -> bool {
        // SAFETY: nothing is read through it.
        unsafe { OVL_SPIS.get(&spi) }.is_some()
    }

    #[inline(always)]
    fn filter(&self, port: u32) -> Option<&Filter> {
        policy::filter(port)
    }

    #[inline(always)]
    fn recall(&self, scratch: &Scratch, direction: Direction) -> Option<Passage> {
        policy::recall(scratch, direction)
    }

    #[inline(always)]
    fn remember(&self, scratch: &Scratch, direction: Direction, passage: Passage) {
        policy::remember(scratch, direction, passage);
    }

    #[inline(always)]
    fn conntrack(&self) -> &impl Conntrack {
        self
    }

    #[inline(always)]
    fn with_scratch<R>(&self, then: impl FnOnce(&mut Scratch) -> R) -> Option<R> {
        Some(then(own_scratch()?))
    }

    #[inline(always)]
    fn charge(&self, bucket: u32, (rate, burst_ns): (u64, u64), len: u32) -> bool {
        ovl_charge(bucket, rate, burst_ns, len)
    }
}

/// Whether a port may use the floating address with these words. This is a global function: see
/// [`global_function`](crate::verifier::global_function).
// SAFETY: nothing else has this name.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn ovl_may_use(port: u32, a: u32, b: u32, c: u32, d: u32) -> bool {
    let key = FloatingKey::of(port, [a, b, c, d]);
    // SAFETY: nothing is read through it.
    unsafe { OVL_FLOATING.get(&key) }.is_some()
}

/// Whether a port may send from the address with these words as a router. This is a global
/// function: see [`global_function`](crate::verifier::global_function).
// SAFETY: nothing else has this name.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn ovl_may_route(port: u32, a: u32, b: u32, c: u32, d: u32) -> bool {
    let has = |owner| {
        let key = PrefixKey::address(owner, [a, b, c, d]);
        // SAFETY: both types are six words, of which the first is the length.
        let key = unsafe { &*(&raw const key).cast::<Key<[u32; 5]>>() };
        OVL_PREFIXES.get(key).is_some()
    };
    has(port) && !has(prefix::RESERVED)
}

/// Charges a port for a frame of `len` bytes. Returns false if the port has used up its rate. This
/// is a global function: see [`global_function`](crate::verifier::global_function).
// SAFETY: nothing else has this name.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn ovl_charge(port: u32, rate: u64, burst_ns: u64, len: u32) -> bool {
    /// How often to try if other CPUs change the bucket first. Each of them has sent something
    /// then.
    const TRIES: u32 = 8;
    if rate == 0 {
        return true;
    }
    let Some(paid) = OVL_BUCKETS.get_ptr_mut(&port) else {
        // This is the port's first packet. If two CPUs create the bucket at once, one burst is
        // free.
        let _ = OVL_BUCKETS.insert(&port, &0, 0);
        return true;
    };
    // SAFETY: the helper takes no arguments.
    let now = unsafe { bpf_ktime_get_ns() };
    let cost = rate::cost(len, rate);
    // SAFETY: an aligned u64 in the map, which outlives the program's run.
    let mut old = unsafe { paid.read_volatile() };
    let mut tries = 0;
    while tries < TRIES {
        let Some(new) = rate::take(old, now, cost, burst_ns) else {
            return false;
        };
        // SAFETY: as above. Only this function writes the word.
        let found = unsafe { compare_exchange(paid, old, new) };
        if found == old {
            return true;
        }
        old = found;
        tries += 1;
    }
    false
}
