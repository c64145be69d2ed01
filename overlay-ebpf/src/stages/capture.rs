//! Copies frames for `overlay-dp capture`. Most of the time, nobody captures, and then each of
//! these places only costs a check of one word. They see every frame, while the kernel's own taps
//! (AF_PACKET) miss those that XDP takes, and those that `redirect_peer` delivers.

use core::ptr::NonNull;

use aya_ebpf::helpers::{
    bpf_ktime_get_ns, bpf_skb_load_bytes, bpf_xdp_get_buff_len, bpf_xdp_load_bytes,
};
use aya_ebpf::macros::map;
use aya_ebpf::maps::{Array, PerfEventArray};
use aya_ebpf::programs::{TcContext, XdpContext};
use overlay_common::capture::{Control, Decision, Header, Place};
use overlay_common::counters::DropReason;
use overlay_common::verdict::{Frame as _, Verdict};

use crate::packet::{Packet, Skb, Xdp};
use crate::verifier::global_function;

#[map]
static OVL_CAPTURE: Array<Control> = Array::pinned(1, 0);
#[map]
static OVL_CAPTURED: PerfEventArray<Header> = PerfEventArray::pinned(0);

/// A frame that the kernel can copy.
pub trait Mirror: Packet {
    /// Its current length, after headers have been added or removed.
    fn len_now(&self) -> u32;

    /// Sends `header` and the frame's first `header.copied` bytes to the capturing process.
    fn mirror(&self, header: &Header);

    /// Copies the frame's first `len` bytes, which it must have.
    ///
    /// # Safety
    /// `to` must point to `len` writable bytes.
    unsafe fn copy_head(&self, to: *mut u8, len: u32);
}

impl Mirror for Xdp {
    #[inline(always)]
    fn len_now(&self) -> u32 {
        // SAFETY: `ctx` is the program's own context.
        unsafe { bpf_xdp_get_buff_len(self.ctx) as u32 }
    }

    #[inline(always)]
    fn mirror(&self, header: &Header) {
        OVL_CAPTURED.output(&XdpContext::new(self.ctx), header, header.copied);
    }

    #[inline(always)]
    unsafe fn copy_head(&self, to: *mut u8, len: u32) {
        // SAFETY: `ctx` is the program's own context, and the caller promises the room.
        unsafe { bpf_xdp_load_bytes(self.ctx, 0, to.cast(), len) };
    }
}

impl Mirror for Skb {
    #[inline(always)]
    fn len_now(&self) -> u32 {
        self.total_len()
    }

    #[inline(always)]
    fn mirror(&self, header: &Header) {
        // SAFETY: the kernel never passes a null context.
        let ctx = TcContext::new(unsafe { NonNull::new_unchecked(self.ctx) });
        OVL_CAPTURED.output(&ctx, header, header.copied);
    }

    #[inline(always)]
    unsafe fn copy_head(&self, to: *mut u8, len: u32) {
        // SAFETY: `ctx` is the program's own context, and the caller promises the room.
        unsafe { bpf_skb_load_bytes(self.ctx.cast(), 0, to.cast(), len) };
    }
}

/// Copies a frame and the decision about it, if somebody captures at this place.
#[inline(always)]
pub fn decided<P: Packet>(
    packet: &P,
    place: Place,
    verdict: Result<&Verdict<'static>, DropReason>,
) {
    if is_wanted(place) {
        let decision = match verdict {
            Ok(Verdict::Punt { reason, .. }) => Decision::ToAgent(*reason as u32),
            Ok(_) => Decision::Goes,
            Err(reason) => Decision::Dropped(reason as u32),
        };
        copy(packet, place, packet.ifindex(), decision.encode());
    }
}

/// Copies a frame that leaves on an interface, if somebody captures at this place.
#[inline(always)]
pub fn goes<P: Packet>(packet: &P, place: Place, ifindex: u32) {
    if is_wanted(place) {
        copy(packet, place, ifindex, 0);
    }
}

#[inline(always)]
fn is_wanted(place: Place) -> bool {
    OVL_CAPTURE
        .get(0)
        .is_some_and(|control| control.places & place as u32 != 0)
}

global_function!(
    /// Copies a frame, unless capturing has ended, or is limited to another interface. Returns whether it has.
    fn copy<P: Hook>(packet: &mut P, place: Place, ifindex: u32, detail: u32) -> bool {
        let Some(control) = OVL_CAPTURE.get(0) else {
            return false;
        };
        // SAFETY: the helper only reads a clock.
        let time_ns = unsafe { bpf_ktime_get_ns() };
        let inner = matches!(place, Place::Sent | Place::Delivered);
        let other = inner && control.ifindex != 0 && control.ifindex != ifindex;
        if time_ns > control.until_ns || other {
            return false;
        }
        let len = packet.len_now();
        let copied = if len < control.snap {
            len
        } else {
            control.snap
        };
        packet.mirror(&Header {
            time_ns,
            place: place as u32,
            ifindex,
            detail,
            len,
            copied,
            gso_size: packet.gso_size(),
        });
        true
    }
);
