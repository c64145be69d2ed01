//! Refuses frames whose [offloaded checksum](overlay_common::offload) would overwrite what the
//! programs check. Programs can't read where it goes, but the behaviour of two helpers depends on it.

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::helpers::{bpf_l4_csum_replace, bpf_skb_change_tail};
use overlay_common::offload::first_checksum_offset;
use overlay_common::verdict::Frame as _;
use overlay_common::wire::ETH_LEN;

use crate::packet::{Packet as _, Skb};

const EINVAL: i64 = 22;
const ETHERTYPE_AT: usize = ETH_LEN - 2;

/// Whether the frame has no offloaded checksum, or one in a harmless place. Any other frame may be
/// truncated afterwards. This is a [global function](crate::packet::global_functions).
// SAFETY: nothing else has this name.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn ovl_is_offload_harmless(ctx: *mut __sk_buff) -> bool {
    let mut packet = Skb::new(ctx);
    let Some(ethertype) = packet.load::<2>(ETHERTYPE_AT) else {
        return false;
    };
    // The kernel updates a checksum only in frames that have no offloaded one. Any field can stand
    // in for it.
    // SAFETY: `ctx` is the program's own context; no packet pointer is held.
    if unsafe { bpf_l4_csum_replace(ctx, ETHERTYPE_AT as u32, 0, 1, 0) } != 0 {
        return false;
    }
    let Some(updated) = packet.load::<2>(ETHERTYPE_AT) else {
        return false;
    };
    if u16::from_ne_bytes(updated) != u16::from_ne_bytes(ethertype) {
        return packet.store(ETHERTYPE_AT, &ethertype).is_ok();
    }
    let Some(first) = first_checksum_offset(&packet, u16::from_be_bytes(ethertype)) else {
        return false;
    };
    // The kernel refuses to cut off any byte of an offloaded checksum, and leaves the frame as it is.
    // SAFETY: as above.
    unsafe { bpf_skb_change_tail(ctx, first as u32 + 1, 0) == -EINVAL }
}
