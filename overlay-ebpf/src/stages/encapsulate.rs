//! Adds outer headers, and sends the frame to its VTEP.

use core::hint::black_box;

use aya_ebpf::bindings::{
    BPF_F_ADJ_ROOM_ENCAP_L2_ETH, BPF_F_ADJ_ROOM_ENCAP_L3_IPV4, BPF_F_ADJ_ROOM_ENCAP_L3_IPV6,
    BPF_F_ADJ_ROOM_ENCAP_L4_UDP, BPF_F_ADJ_ROOM_FIXED_GSO, bpf_adj_room_mode::BPF_ADJ_ROOM_MAC,
};
use aya_ebpf::bpf_f_adj_room_encap_l2;
use aya_ebpf::helpers::{bpf_skb_adjust_room, bpf_skb_change_head, bpf_xdp_adjust_head};
use overlay_common::capture::Place;
use overlay_common::counters::{DropReason, Stat};
use overlay_common::layout::{Config, VtepEntry};
use overlay_common::outer::{Meta, OuterV4, OuterV6};
use overlay_common::punt::Kind;
use overlay_common::verdict::{Frame, Tables as _, Verdict};
use overlay_common::wire::{
    ETH_LEN, ETH_P_IP, ETH_P_IPV6, Family, IPV6_LEN, Ip16, OUTER_V4_LEN, OUTER_V6_LEN,
};

use super::{capture, encrypt, punt};
use crate::internal_error::internal_error;
use crate::maps::{Maps, counted};
use crate::packet::{Buffer, Hook, Packet, Skb, Xdp};
use crate::verifier::{Call, UNTOUCHED};
use crate::{ipsec, underlay};

/// Sends a frame to a VTEP, for [`Verdict::Encap`] or [`Verdict::Return`].
#[inline(always)]
pub fn send<P: Hook>(packet: &mut P, verdict: &Verdict<'static>) -> Result<i32, DropReason> {
    Call::with(verdict, |call| send_in(packet, verdict, call))
}

/// The same within a [`Call`].
#[inline(never)]
pub fn send_in<P: Hook>(
    packet: &mut P,
    verdict: &Verdict<'static>,
    call: Call,
) -> Result<i32, DropReason> {
    call.tell_apart();
    let (vtep, dst, meta, vni): (&VtepEntry, &Ip16, Meta, u32) = match *verdict {
        Verdict::Encap {
            vtep,
            dst,
            meta,
            vni,
            ..
        }
        | Verdict::Return {
            vtep,
            dst,
            meta,
            vni,
            ..
        } => (vtep, dst, meta, vni),
        _ => return Err(internal_error!()),
    };
    // After encapsulation, the kernel's device could no longer segment the frame.
    if ipsec::device() != 0
        && let Verdict::Encap { seal: false, .. } | Verdict::Return { seal: false, .. } = verdict
        && let action = packet.send_by_stack(dst, vni, meta.tos)
        && action != UNTOUCHED
    {
        return Ok(action);
    }

    let config = Maps.config().ok_or(DropReason::UnknownPort)?;
    let encapsulated = match Family::of(&vtep.src_ip) {
        Family::V4 => encap(packet, &OuterV4::to_vtep(config, vtep, dst, meta, vni)),
        Family::V6 => encap_v6(packet, config, verdict),
    };
    // Read the verdict again, so that nothing of it is on the stack while `encap` needs the space.
    let (Verdict::Encap { vtep, seal, .. } | Verdict::Return { vtep, seal, .. }) =
        *black_box(verdict)
    else {
        return Err(internal_error!());
    };
    match encapsulated {
        Ok(()) if seal => Ok(encrypt::to_crypt(packet, Kind::ToSeal)),
        Ok(()) => {
            capture::goes(packet, Place::Left, vtep.ifindex);
            counted(underlay::send(packet, vtep.ifindex), Stat::Encapsulated)
        }
        Err(EncapError::Unable) => Ok(punt::segment_and_send(packet)),
        Err(EncapError::Failed(reason)) => Err(reason),
    }
}

/// Adds outer headers. If the kernel can't treat them as a tunnel ([`EncapError::Unable`]), they
/// are mere bytes to it, and the frame must be [segmented](punt::segment_and_send).
#[inline(never)]
fn encap<P: Encap, H: Headers>(packet: &mut P, outer: &H) -> Result<(), EncapError> {
    let encapsulated = packet.encap(outer);
    if matches!(encapsulated, Err(EncapError::Unable)) {
        punt::fits(packet, H::LEN)?;
        packet.prepend(outer)?;
    }
    encapsulated
}

/// The same over IPv6. The data for these headers needs stack space of its own, hence a separate
/// function.
#[inline(never)]
fn encap_v6<P: Encap>(
    packet: &mut P,
    config: &Config,
    verdict: &Verdict<'static>,
) -> Result<(), EncapError> {
    let (Verdict::Encap {
        vtep,
        dst,
        meta,
        vni,
        ..
    }
    | Verdict::Return {
        vtep,
        dst,
        meta,
        vni,
        ..
    }) = *verdict
    else {
        return Err(EncapError::Failed(internal_error!()));
    };
    encap(packet, &OuterV6::to_vtep(config, vtep, dst, meta, vni))
}

/// Why a frame got no outer headers.
pub enum EncapError {
    /// The kernel can't tunnel this frame. It hasn't changed.
    Unable,
    /// A later step failed, and the frame may have changed.
    Failed(DropReason),
}

impl From<DropReason> for EncapError {
    #[inline(always)]
    fn from(reason: DropReason) -> Self {
        EncapError::Failed(reason)
    }
}

/// Outer headers.
pub trait Headers {
    /// Their length in bytes.
    const LEN: usize;
    /// The flag that tells the kernel their IP version.
    const L3: u32;

    /// Writes them over the frame's first bytes, for an inner frame of `inner_len` bytes.
    fn write<P: Packet>(&self, packet: &mut P, inner_len: u32) -> Result<(), DropReason>;

    /// The same, followed by the inner frame's Ethernet header.
    #[inline(always)]
    fn write_with(
        &self,
        packet: &mut Skb,
        inner_len: u32,
        eth: &[u8; ETH_LEN],
    ) -> Result<(), DropReason> {
        self.write(packet, inner_len)?;
        packet.store(Self::LEN, eth)
    }
}

impl Headers for OuterV4 {
    const LEN: usize = OUTER_V4_LEN;
    const L3: u32 = BPF_F_ADJ_ROOM_ENCAP_L3_IPV4;

    #[inline(always)]
    fn write<P: Packet>(&self, packet: &mut P, inner_len: u32) -> Result<(), DropReason> {
        packet.store(0, &self.to_bytes(inner_len))
    }

    #[inline(always)]
    fn write_with(
        &self,
        packet: &mut Skb,
        inner_len: u32,
        eth: &[u8; ETH_LEN],
    ) -> Result<(), DropReason> {
        packet.store_words(&self.to_words(inner_len, eth))
    }
}

impl Headers for OuterV6<'_> {
    const LEN: usize = OUTER_V6_LEN;
    const L3: u32 = BPF_F_ADJ_ROOM_ENCAP_L3_IPV6;

    // In pieces, and with the addresses straight from the maps, because all bytes together need
    // more space than the stack has (see `Buffer`).
    #[inline(always)]
    fn write<P: Packet>(&self, packet: &mut P, inner_len: u32) -> Result<(), DropReason> {
        packet.store(0, &self.head(inner_len))?;
        packet.store(ETH_LEN + 8, self.src)?;
        packet.store(ETH_LEN + 24, self.dst)?;
        packet.store(ETH_LEN + IPV6_LEN, &self.tail(inner_len))
    }
}

/// Outer headers that the frame had before.
pub struct Kept<'a, const N: usize>(pub &'a [u8; N]);

impl<const N: usize> Headers for Kept<'_, N> {
    const LEN: usize = N;
    /// Unused, because the kernel is never told about these headers.
    const L3: u32 = 0;

    #[inline(always)]
    fn write<P: Packet>(&self, packet: &mut P, _inner_len: u32) -> Result<(), DropReason> {
        packet.store(0, self.0)
    }
}

/// A frame that can get outer headers.
pub trait Encap: Packet {
    /// Adds headers for the wire. The kernel then knows that the frame is tunnelled, and can
    /// segment it and compute its checksums.
    fn encap<H: Headers>(&mut self, outer: &H) -> Result<(), EncapError>;

    /// Adds headers for the punt link. They are mere bytes to the kernel, so this works for every
    /// frame.
    fn prepend<H: Headers>(&mut self, outer: &H) -> Result<(), DropReason>;
}

impl Encap for Xdp {
    #[inline(always)]
    fn encap<H: Headers>(&mut self, outer: &H) -> Result<(), EncapError> {
        Ok(self.prepend(outer)?)
    }

    #[inline(always)]
    fn prepend<H: Headers>(&mut self, outer: &H) -> Result<(), DropReason> {
        let inner_len = self.len;
        // SAFETY: `ctx` is the program's own context; no packet pointer is held.
        if unsafe { bpf_xdp_adjust_head(self.ctx, -(H::LEN as i32)) } != 0 {
            return Err(DropReason::Helper);
        }
        self.len += H::LEN as u32;
        outer.write(self, inner_len)
    }
}

impl Encap for Skb {
    #[inline(always)]
    fn encap<H: Headers>(&mut self, outer: &H) -> Result<(), EncapError> {
        // The room is made after the Ethernet header, and the length of this header is announced as
        // that of the inner layer 2. Segmentation offload depends on this: any other length breaks
        // it. Without FIXED_GSO, the segments would become smaller. UDP checksum offload has a flag
        // of its own, which isn't set, as RFC 7348 asks for no checksum.
        let flags = (H::L3
            | BPF_F_ADJ_ROOM_ENCAP_L4_UDP
            | BPF_F_ADJ_ROOM_ENCAP_L2_ETH
            | BPF_F_ADJ_ROOM_FIXED_GSO) as u64
            | bpf_f_adj_room_encap_l2(ETH_LEN as u64);

        let protocol = self.protocol();
        if protocol != ETH_P_IP && protocol != ETH_P_IPV6 {
            return Err(EncapError::Unable);
        }
        let inner_len = self.total_len();
        let mut room = Buffer::<ETH_LEN>::new();
        let eth = self.fill(0, &mut room).ok_or_else(|| internal_error!())?;
        // SAFETY: `ctx` is the program's own context; no packet pointer is held.
        let result =
            unsafe { bpf_skb_adjust_room(self.ctx, H::LEN as i32, BPF_ADJ_ROOM_MAC, flags) };
        if result != 0 {
            // The frame contains a tunnel, or came out of one, and the kernel still takes it for
            // tunnelled. Or it is a kind of super-packet that the kernel can't tunnel. The kernel
            // checks this before it changes anything.
            return Err(EncapError::Unable);
        }
        Ok(outer.write_with(self, inner_len, eth)?)
    }

    #[inline(always)]
    fn prepend<H: Headers>(&mut self, outer: &H) -> Result<(), DropReason> {
        let inner_len = self.total_len();
        // SAFETY: `ctx` is the program's own context; no packet pointer is held.
        if unsafe { bpf_skb_change_head(self.ctx, H::LEN as u32, 0) } != 0 {
            return Err(DropReason::Helper);
        }
        outer.write(self, inner_len)
    }
}
