//! Keeps DNS frames while no agent takes them.

use aya_ebpf::bindings::BPF_EXIST;
use aya_ebpf::helpers::bpf_ktime_get_coarse_ns;
use aya_ebpf::macros::map;
use aya_ebpf::maps::{PerCpuArray, Queue};
use overlay_common::held::{CAPACITY, HeldFrame, MAX_LEN, classify};

use crate::packet::Xdp;
use crate::stages::capture::Mirror as _;
use crate::verifier::bounded_len;

#[map]
static OVL_HELD: Queue<HeldFrame> = Queue::pinned(CAPACITY, 0);
/// The stack has no room for an entry.
#[map]
static OVL_HOLDING: PerCpuArray<HeldFrame> = PerCpuArray::with_max_entries(1, 0);

/// Copies a container's frame to the queue if it is DNS. Returns false if a frame is lost: this one,
/// or the oldest.
#[inline(always)]
pub fn hold(frame: &Xdp) -> bool {
    let Some(len) = bounded_len(frame.len_now(), MAX_LEN) else {
        return false;
    };
    let Some(entry) = OVL_HOLDING.get_ptr_mut(0) else {
        return false;
    };
    // SAFETY: the entry belongs to this CPU, on which XDP programs don't nest, and has room for `len`
    // bytes.
    let entry = unsafe {
        frame.copy_head((&raw mut (*entry).bytes).cast(), len);
        (*entry).len = len;
        (*entry).at = bpf_ktime_get_coarse_ns();
        &*entry
    };
    if classify(frame).is_none() {
        return false;
    }
    if OVL_HELD.push(entry, 0).is_ok() {
        return true;
    }
    let _ = OVL_HELD.push(entry, u64::from(BPF_EXIST));
    false
}
