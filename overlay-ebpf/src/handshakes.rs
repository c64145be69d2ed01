//! The maps of [redispatch](overlay_common::redispatch).
//!
//! None of them is pinned. A handshake that is lost with its programs stays with its first task.

use core::hint::assert_unchecked;
use core::mem::offset_of;

use aya_ebpf::Global;
use aya_ebpf::bindings::BPF_NOEXIST;
use aya_ebpf::helpers::bpf_ktime_get_coarse_ns;
use aya_ebpf::macros::map;
use aya_ebpf::maps::LruHashMap;
use overlay_common::conntrack::{Conntrack, Key, Scratch};
use overlay_common::redispatch::tasks::{self, Avoid, Search};
use overlay_common::redispatch::{
    self, Answer, Event, Handshake, Handshakes, RefusalKey, Syn, UNDECIDED, hold,
};
use overlay_common::{service, sizes};

use crate::atomic::{add, compare_exchange, fetch_add};
use crate::maps::Maps;
use crate::verifier::global_methods;

/// See [`names::REDISPATCH`](overlay_common::layout::names::REDISPATCH).
// SAFETY: nothing else has this name.
#[unsafe(no_mangle)]
static OVL_REDISPATCH: Global<u8> = Global::new(1);

#[map]
static OVL_HANDSHAKES: LruHashMap<Key, Handshake> =
    LruHashMap::with_max_entries(sizes::HANDSHAKES, 0);
/// A client whose turn is displaced goes on with any task.
#[map]
static OVL_TURNS: LruHashMap<u64, u64> = LruHashMap::with_max_entries(1 << 14, 0);
/// There is room for more services than can exist, so those that are gone make way for new ones.
#[map]
static OVL_OUTCOMES: LruHashMap<u32, [i64; Event::COUNT]> =
    LruHashMap::with_max_entries(1 << 14, 0);
#[map]
static OVL_REFUSALS: LruHashMap<RefusalKey, u32> = LruHashMap::with_max_entries(1 << 12, 0);
/// See [`Handshakes::outage`].
#[map]
static OVL_OUTAGES: LruHashMap<u64, u32> = LruHashMap::with_max_entries(1 << 14, 0);
/// See [`Handshakes::is_served`].
#[map]
static OVL_SERVED: LruHashMap<u64, u8> = LruHashMap::with_max_entries(1 << 14, 0);

/// The handshake with this key.
#[inline(always)]
pub fn get(key: &Key) -> Option<*mut Handshake> {
    let handshake = OVL_HANDSHAKES.get_ptr_mut(key)?;
    // SAFETY: a hash map's values are aligned to eight bytes.
    unsafe { assert_unchecked(handshake.is_aligned()) };
    Some(handshake)
}

impl Handshakes for Maps {
    #[inline(always)]
    fn may_redispatch(&self) -> bool {
        OVL_REDISPATCH.load() != 0
    }

    #[inline(always)]
    fn now_ms(&self) -> u32 {
        // SAFETY: the helper takes no arguments.
        (unsafe { bpf_ktime_get_coarse_ns() } / 1_000_000) as u32
    }

    #[inline(always)]
    fn find_handshake(&self, scratch: &mut Scratch) -> bool {
        let Some(found) = get(&scratch.key) else {
            return false;
        };
        // SAFETY: an element's memory outlives the program's run, and any bytes are a valid handshake.
        unsafe { copy_state(found, &raw mut scratch.handshake, 0) };
        true
    }

    #[inline(always)]
    fn add_handshake(&self, scratch: &Scratch) {
        let _ = OVL_HANDSHAKES.insert(&scratch.key, &scratch.handshake, 0);
    }

    #[inline(always)]
    fn remove_handshake(&self, scratch: &Scratch) {
        let _ = OVL_HANDSHAKES.remove(&scratch.key);
    }

    #[inline(always)]
    fn take_turn(&self, key: u64, first: u32) -> u32 {
        if OVL_TURNS.get_ptr(&key).is_none() {
            let _ = OVL_TURNS.insert(&key, &u64::from(first >> 1), BPF_NOEXIST.into());
        }
        // SAFETY: an aligned number in a map.
        let take = |turn| unsafe { fetch_add(turn, 1) } as u32;
        OVL_TURNS.get_ptr_mut(&key).map_or(first, take)
    }

    #[inline(always)]
    fn count_event(&self, service: u32, event: Event) {
        ovl_hs_count(service, event as usize);
    }

    #[inline(always)]
    fn set_refusing(&self, key: &RefusalKey, is_refusing: bool) {
        match (OVL_REFUSALS.get_ptr_mut(key), is_refusing) {
            // SAFETY: an aligned number in a map, whose memory outlives the program's run.
            (Some(time), true) => unsafe { time.write_volatile(self.now()) },
            (None, true) => drop(OVL_REFUSALS.insert(key, &self.now(), 0)),
            (Some(_), false) => drop(OVL_REFUSALS.remove(key)),
            (None, false) => {}
        }
    }

    #[inline(always)]
    fn outage(&self, key: u64) -> Option<u32> {
        // SAFETY: an aligned number in a map, whose memory outlives the program's run.
        let read = |since: *const u32| unsafe { since.read_volatile() };
        OVL_OUTAGES.get_ptr(&key).map(read)
    }

    #[inline(always)]
    fn set_outage(&self, key: u64, since: Option<u32>) {
        match since {
            Some(since) => drop(OVL_OUTAGES.insert(&key, &since, 0)),
            // A lookup takes no lock, and a removal does.
            None if self.outage(key).is_some() => drop(OVL_OUTAGES.remove(&key)),
            None => {}
        }
    }

    #[inline(always)]
    fn is_served(&self, key: u64) -> bool {
        OVL_SERVED.get_ptr(&key).is_some()
    }

    #[inline(always)]
    fn set_served(&self, key: u64, is_served: bool) {
        match (self.is_served(key), is_served) {
            (false, true) => drop(OVL_SERVED.insert(&key, &1, 0)),
            (true, false) => drop(OVL_SERVED.remove(&key)),
            _ => {}
        }
    }

    global_methods! {
        fn try_next(scratch, step: u32, avoid: Avoid) -> Search {
            tasks::try_next(&Maps, scratch, step, avoid)
        } else Search::Ended;

        fn dispatch(scratch, mark: u32, has_entry: bool) -> Syn {
            redispatch::dispatch(&Maps, scratch, mark, has_entry)
        } else Syn::Late;

        fn settle(scratch, is_current: bool) -> Answer {
            redispatch::settle(&Maps, scratch, is_current)
        } else Answer::Late;

        fn hold(scratch) -> bool {
            hold::hold(&Maps, scratch)
        } else false;

        fn hold_or_refuse(scratch, mark: u32) -> Syn {
            redispatch::hold_or_refuse(&Maps, scratch, mark)
        } else Syn::Late;

        fn has_task(scratch, mark: u32, may_wait: bool) -> bool {
            service::has_task(&Maps, scratch, mark, may_wait)
        } else false;

        fn pick(scratch, mark: u32, is_new: bool) -> bool {
            service::pick(&Maps, scratch, mark, is_new)
        } else false;

        fn update_handshake(scratch) -> bool {
            let (Some(stored), handshake) = (get(&scratch.key), &scratch.handshake) else {
                return false;
            };
            // SAFETY: an aligned element, whose memory outlives the program's run.
            unsafe {
                let winner = &raw mut (*stored).winner;
                if compare_exchange(winner, UNDECIDED, handshake.winner) != UNDECIDED {
                    return false;
                }
                copy_state(handshake, stored, offset_of!(Handshake, task));
            }
            true
        } else false;
    }
}

/// This is a [global function](crate::verifier::global_function).
// SAFETY: nothing else has this name.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn ovl_hs_count(service: u32, event: usize) -> bool {
    static NONE: [i64; Event::COUNT] = [0; Event::COUNT];
    let mut counters = OVL_OUTCOMES.get_ptr_mut(&service);
    if counters.is_none() {
        let _ = OVL_OUTCOMES.insert(&service, &NONE, BPF_NOEXIST.into());
        counters = OVL_OUTCOMES.get_ptr_mut(&service);
    }
    let Some(counters) = counters.filter(|_| event < Event::COUNT) else {
        return false;
    };
    // SAFETY: an aligned number in a map, within the value as just seen.
    unsafe { add(counters.cast::<i64>().add(event), 1) };
    true
}

/// Copies a handshake in words, from the offset `first` up to its SYN.
///
/// # Safety
/// Both must point to handshakes.
#[inline(always)]
unsafe fn copy_state(from: *const Handshake, to: *mut Handshake, first: usize) {
    let (from, to) = (from.cast::<u32>(), to.cast::<u32>());
    for index in first / 4..offset_of!(Handshake, syn) / 4 {
        // SAFETY: aligned words within both. Volatile, so that the compiler doesn't replace this loop.
        unsafe {
            to.add(index)
                .write_volatile(from.add(index).read_volatile())
        };
    }
}
