//! Caches of map entries, one for each CPU. A lookup here takes a fraction of the time of one in a
//! hash map.
//!
//! The agent increments [`names::GENERATION`](overlay_common::layout::names::GENERATION) after it
//! has written to a map whose entries may be cached. This invalidates everything that was cached
//! before. Anybody else who writes to such a map must do the same, or frames are judged by old
//! entries. While the counter is 0, nothing is cached.

use aya_ebpf::macros::map;
use aya_ebpf::maps::{Array, PerCpuArray};
use overlay_common::layout::{FdbEntry, FdbKey, NetworkEntry, PortEntry, VtepEntry};
use overlay_common::wire::{Ip16, ip_eq, word};

use crate::atomic::exchange;
use crate::maps::aligned;

#[map]
static OVL_GENERATION: Array<u64> = Array::pinned(1, 0);

#[map]
pub static OVL_CPU_PORTS: CpuCache<u32, PortEntry> = CpuCache::with_max_entries(SLOTS, 0);
#[map]
pub static OVL_CPU_NETS: CpuCache<u32, NetworkEntry> = CpuCache::with_max_entries(SLOTS, 0);
#[map]
pub static OVL_CPU_FDB: CpuCache<FdbKey, FdbEntry> = CpuCache::with_max_entries(SLOTS, 0);
/// FDB entries of senders. They have a cache of their own, because a frame's sender is still in use
/// when [`OVL_CPU_FDB`] is asked for its destination.
#[map]
pub static OVL_CPU_SENDERS: CpuCache<FdbKey, FdbEntry> = CpuCache::with_max_entries(SLOTS, 0);
#[map]
pub static OVL_CPU_VTEPS: CpuCache<Ip16, VtepEntry> = CpuCache::with_max_entries(SLOTS, 0);

/// Copies of elements of a hash map. The key determines the slot. If several keys share one, the
/// last one stays.
pub type CpuCache<K, V> = PerCpuArray<Slot<K, V>>;

/// Number of slots: a power of two, and more than 1.
const SLOTS: u32 = 256;

#[repr(C)]
pub struct Slot<K, V> {
    /// The agent's counter before the map was asked. 0 if the slot is empty.
    generation: u64,
    key: K,
    value: V,
}

/// A key whose entry can be cached.
pub trait Key: Copy {
    /// Hashes the key to 32 bits, of which the upper ones select the slot.
    fn hash(&self) -> u32;

    /// Whether both keys are the same.
    fn is(&self, other: &Self) -> bool;
}

/// 2^32 divided by the golden ratio. Multiplying by this carries all differences to the upper bits.
pub const GOLDEN: u32 = 0x9e37_79b1;

impl Key for u32 {
    #[inline(always)]
    fn hash(&self) -> u32 {
        self.wrapping_mul(GOLDEN)
    }

    #[inline(always)]
    fn is(&self, other: &u32) -> bool {
        self == other
    }
}

impl Key for FdbKey {
    #[inline(always)]
    fn hash(&self) -> u32 {
        let [a, b, c] = self.words();
        (a ^ b ^ c.rotate_left(16)).wrapping_mul(GOLDEN)
    }

    #[inline(always)]
    fn is(&self, other: &FdbKey) -> bool {
        let (ours, theirs) = (self.words(), other.words());
        ours[0] == theirs[0] && ours[1] == theirs[1] && ours[2] == theirs[2]
    }
}

impl Key for Ip16 {
    #[inline(always)]
    fn hash(&self) -> u32 {
        word(self, 12).wrapping_mul(GOLDEN)
    }

    #[inline(always)]
    fn is(&self, other: &Ip16) -> bool {
        ip_eq(self, other)
    }
}

/// The agent's counter.
#[inline(always)]
pub fn generation() -> u64 {
    OVL_GENERATION.get(0).copied().unwrap_or(0)
}

/// Finds an element by its key: in this CPU's cache, or in the map itself with `ask`.
///
/// The result is valid until `cache` is asked again, as no verdict uses two elements of one table
/// at once. Even a new element is returned from `cache`, so that the verifier needn't check twice
/// what follows.
#[inline(always)]
pub fn find<K: Key, V: Copy>(
    cache: &'static CpuCache<K, V>,
    key: &K,
    ask: impl FnOnce() -> Option<&'static V>,
) -> Option<&'static V> {
    // Both exist, because the rest of the hash is less than SLOTS.
    let slot = cache.get_ptr_mut(key.hash() >> (32 - SLOTS.ilog2()))?;
    let generation = generation();
    // SAFETY: the slot is this CPU's own, and outlives the program's run. Nothing else uses it
    // meanwhile, because programs run one after the other, with bottom halves disabled. It contains
    // zeros or what was written here, which is a valid `Slot`. References returned before are no
    // longer in use, as promised above.
    unsafe {
        if generation == 0 || (*slot).generation != generation || !(*slot).key.is(key) {
            // The exchange is a barrier. The map must be read after the generation, so that the
            // element isn't older.
            exchange(&raw mut (*slot).generation, 0);
            let found = ask()?;
            (*slot).key = *key;
            copy_words(found, &raw mut (*slot).value);
            (*slot).generation = generation;
        }
        Some(aligned(&(*slot).value))
    }
}

/// Copies a value in words. The compiler would call a function that copies single bytes, and the
/// verifier would follow it byte by byte.
///
/// # Safety
/// `to` must point to a place for it that nothing else uses.
#[inline(always)]
unsafe fn copy_words<V: Copy>(from: &V, to: *mut V) {
    const { assert!(size_of::<V>().is_multiple_of(4) && align_of::<V>() >= 4) }
    let (from, to) = ((&raw const *from).cast::<u32>(), to.cast::<u32>());
    let mut i = 0;
    while i < size_of::<V>() / 4 {
        // SAFETY: both sides have this many aligned words, as just asserted, and the tables'
        // entries are plain bytes without padding. Volatile, so that the compiler doesn't replace
        // this loop.
        unsafe { to.add(i).write_volatile(from.add(i).read_volatile()) };
        i += 1;
    }
}
