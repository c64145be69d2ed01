//! Reports dropped frames while somebody runs `overlay-dp monitor`.

use aya_ebpf::helpers::bpf_ktime_get_coarse_ns;
use aya_ebpf::macros::map;
use aya_ebpf::maps::{Array, RingBuf};
use overlay_common::monitor::{HEAD_LEN, RING_SIZE, Report};

use crate::capture::Mirror;

#[map]
static OVL_MONITOR: Array<u64> = Array::with_max_entries(1, 0);
#[map]
static OVL_DROPPED: RingBuf = RingBuf::with_byte_size(RING_SIZE, 0);

/// The agent polls the ring buffer.
const BPF_RB_NO_WAKEUP: u64 = 1;

/// Reports a frame that is dropped for the reason with this index, unless nobody watches or the
/// ring buffer is full. `is_encapsulated` says that it has outer headers even if it came from a port.
#[inline(always)]
pub fn report<P: Mirror>(packet: &P, reason: u32, is_encapsulated: bool) {
    let until = OVL_MONITOR.get(0).copied().unwrap_or(0);
    // SAFETY: the helper takes no arguments.
    if until == 0 || unsafe { bpf_ktime_get_coarse_ns() } > until {
        return;
    }
    // The verifier must see that the length is at least 1. Linux 6.1 doesn't learn that from a
    // comparison with 0.
    let last = u64::from(packet.len_now().min(HEAD_LEN as u32)).wrapping_sub(1);
    let last = core::hint::black_box(last);
    if last >= HEAD_LEN as u64 {
        return;
    }
    let len = last + 1;
    let Some(mut entry) = OVL_DROPPED.reserve::<Report>(0) else {
        return;
    };
    let report = entry.as_mut_ptr();
    // SAFETY: the entry has room for a report, and `len` is at most the length of its head.
    unsafe {
        (*report).reason = reason;
        (*report).ifindex = if is_encapsulated { 0 } else { packet.ifindex() };
        (*report).len = len as u32;
        packet.copy_head((&raw mut (*report).head).cast(), len as u32);
    }
    entry.submit(BPF_RB_NO_WAKEUP);
}
