//! Drops a frame that a stage has refused. Counts it, and reports it while somebody runs `overlay-dp monitor`.

use aya_ebpf::helpers::bpf_ktime_get_coarse_ns;
use aya_ebpf::macros::map;
use aya_ebpf::maps::{Array, RingBuf};
use overlay_common::counters::DropReason;
use overlay_common::monitor::{HEAD_LEN, RING_SIZE, Report};

use crate::log;
use crate::maps::count_drop;
use crate::packet::Packet;
use crate::verifier::{bounded_len, global_function};

#[map]
static OVL_MONITOR: Array<u64> = Array::with_max_entries(1, 0);
#[map]
static OVL_DROPPED: RingBuf = RingBuf::with_byte_size(RING_SIZE, 0);

/// The agent polls the ring buffer.
const BPF_RB_NO_WAKEUP: u64 = 1;

/// Returns the hook's return value: the action, or for an error the one that drops the frame.
#[inline(always)]
pub fn on_error<P: Packet>(packet: &P, action: Result<i32, DropReason>) -> i32 {
    match action {
        Ok(action) => action,
        Err(reason) => drop_frame(packet, reason, false),
    }
}

/// Counts, logs and [reports](report_drop) a drop. Returns the hook's return value.
#[inline(always)]
pub fn drop_frame<P: Packet>(packet: &P, reason: DropReason, is_encapsulated: bool) -> i32 {
    count_drop(reason);
    log::dropped(reason, packet.ifindex());
    report_drop(packet, reason as u32, is_encapsulated);
    P::DROP
}

global_function!(
    /// Reports a frame that is dropped for the reason with this index, unless nobody watches or the
    /// ring buffer is full. `is_encapsulated` says that it has outer headers even if it came from a port.
    pub fn report_drop<P: Hook>(packet: &mut P, reason: u32, is_encapsulated: bool) -> bool {
        let until = OVL_MONITOR.get(0).copied().unwrap_or(0);
        // SAFETY: the helper takes no arguments.
        if until == 0 || unsafe { bpf_ktime_get_coarse_ns() } > until {
            return false;
        }
        let Some(len) = bounded_len(packet.len_now().min(HEAD_LEN as u32), HEAD_LEN) else {
            return false;
        };
        let Some(mut entry) = OVL_DROPPED.reserve::<Report>(0) else {
            return false;
        };
        let report = entry.as_mut_ptr();
        // SAFETY: the entry has room for a report, and `len` is at most the length of its head.
        unsafe {
            (*report).reason = reason;
            (*report).ifindex = if is_encapsulated { 0 } else { packet.ifindex() };
            (*report).len = len;
            packet.copy_head((&raw mut (*report).head).cast(), len);
        }
        entry.submit(BPF_RB_NO_WAKEUP);
        true
    }
);
