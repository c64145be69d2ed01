//! Removes outer headers, and delivers the frame to a local port.

use aya_ebpf::bindings::{
    BPF_F_ADJ_ROOM_DECAP_L3_IPV4, BPF_F_ADJ_ROOM_DECAP_L3_IPV6, BPF_F_ADJ_ROOM_FIXED_GSO,
    bpf_adj_room_mode::BPF_ADJ_ROOM_MAC,
};
use aya_ebpf::helpers::{
    bpf_skb_adjust_room, bpf_skb_change_proto, bpf_skb_change_tail, bpf_xdp_adjust_head,
};
use overlay_common::capture::Place;
use overlay_common::counters::{DropReason, Stat};
use overlay_common::verdict::{EcnRewrite, Frame, Verdict};
use overlay_common::wire::{ETH_LEN, ETH_P_IP, ETH_P_IPV6, Family, IPV4_LEN, IPV6_LEN, be16};

use super::balance::{self, Answered};
use super::{Origin, capture, forward, unwrap};
use crate::ingress;
use crate::internal_error::internal_error;
use crate::maps::counted;
use crate::packet::{Buffer, Hook, Packet, Skb, Xdp};
use crate::verifier::Call;

/// Clears the tunnel's GSO type, which would make a NIC misread the packet if it is forwarded. Older
/// kernels lack the flag: see [`unwrap`].
const BPF_F_ADJ_ROOM_DECAP_L4_UDP: u32 = 1 << 10;

/// A frame whose outer headers can be removed.
pub trait Decap: Packet {
    fn decap(&mut self, family: Family) -> Result<(), DropReason>;
}

/// Carries out [`Verdict::Decap`].
#[inline(always)]
pub fn deliver<P: Hook>(
    packet: &mut P,
    verdict: &Verdict<'static>,
    origin: Origin,
) -> Result<i32, DropReason> {
    Call::with(verdict, |call| deliver_in(packet, verdict, origin, call))
}

#[inline(never)]
fn deliver_in<P: Hook>(
    packet: &mut P,
    verdict: &Verdict<'static>,
    origin: Origin,
    call: Call,
) -> Result<i32, DropReason> {
    call.tell_apart();
    let Verdict::Decap {
        ifindex,
        family,
        ecn,
        answer,
        router,
        entered,
        task,
        ..
    } = *verdict
    else {
        return Err(internal_error!());
    };
    match family {
        Family::V4 => decap(packet, Family::V4, ecn)?,
        Family::V6 => decap_v6(packet, ecn)?,
    }
    if entered != 0 {
        ingress::track_ingress(packet, entered, ifindex, false).result()?;
    }
    let port = match balance::restore_vip(packet, answer, ifindex)? {
        Answered::To(port) => port,
        Answered::Done(action) => return Ok(action),
    };
    capture::goes(packet, Place::Delivered, port);
    match origin {
        // Frames from the agent have come over a veth of its own. The port's normal receive
        // path is right for every protocol.
        Origin::Agent => counted(packet.redirect(port), Stat::AgentToPort),
        _ if !router && port == ifindex => counted(
            forward::to_container(packet, task, ifindex),
            Stat::Decapsulated,
        ),
        Origin::Uplink => counted(unwrap::to_host(packet, port), Stat::Routed),
        _ => counted(packet.redirect(port), Stat::Routed),
    }
}

/// Removes the outer headers. Updates the inner ECN field before.
#[inline(always)]
fn decap<P: Decap>(
    packet: &mut P,
    family: Family,
    ecn: Option<EcnRewrite>,
) -> Result<(), DropReason> {
    if let Some(ecn) = ecn {
        rewrite_ecn(packet, family, ecn)?;
    }
    packet.decap(family)
}

/// The same over IPv6.
#[inline(never)]
fn decap_v6<P: Decap>(packet: &mut P, ecn: Option<EcnRewrite>) -> Result<(), DropReason> {
    decap(packet, Family::V6, ecn)
}

/// Updates the inner header's ECN field, while the outer headers are still there.
#[inline(always)]
fn rewrite_ecn<P: Packet>(
    packet: &mut P,
    family: Family,
    ecn: EcnRewrite,
) -> Result<(), DropReason> {
    let inner_ip = family.outer_len() + ETH_LEN;
    packet.store_summed(inner_ip + 1, &[ecn.byte1])?;
    match ecn.checksum {
        Some(checksum) => packet.store_summed(inner_ip + 10, &checksum),
        None => Ok(()),
    }
}

impl Decap for Xdp {
    #[inline(always)]
    fn decap(&mut self, family: Family) -> Result<(), DropReason> {
        let outer_len = family.outer_len();
        // SAFETY: `ctx` is the program's own context; no packet pointer is held.
        if unsafe { bpf_xdp_adjust_head(self.ctx, outer_len as i32) } != 0 {
            return Err(DropReason::Helper);
        }
        self.len -= outer_len as u32;
        Ok(())
    }
}

impl Decap for Skb {
    #[inline(always)]
    fn decap(&mut self, family: Family) -> Result<(), DropReason> {
        let outer_len = family.outer_len();
        let mut room = Buffer::<ETH_LEN>::new();
        let eth = self
            .fill(outer_len, &mut room)
            .ok_or_else(|| internal_error!())?;
        // The kernel must know the inner protocol. Otherwise, if it differs from the outer one,
        // super-packets are dropped.
        //
        // The kernel only removes bytes after the Ethernet header, and only if a whole IP header
        // remains. A shorter frame isn't IP, and may be padded, as Ethernet would do.
        let (flag, kept) = match (family, be16(eth[12], eth[13])) {
            (Family::V4, ETH_P_IPV6) => (BPF_F_ADJ_ROOM_DECAP_L3_IPV6, IPV4_LEN),
            (Family::V4, _) => (0, IPV4_LEN),
            (Family::V6, ETH_P_IPV6) => (0, IPV6_LEN),
            (Family::V6, _) => (BPF_F_ADJ_ROOM_DECAP_L3_IPV4, IPV4_LEN),
        };
        let inner_ip = outer_len + ETH_LEN;
        pad(self, (inner_ip + kept) as u32)?;
        if !unwrap::keeps_tunnel_gso()
            && self.gso_size() != 0
            && shrink(self, outer_len, flag | BPF_F_ADJ_ROOM_DECAP_L4_UDP).is_ok()
        {
            return self.store(0, eth);
        }
        if flag != 0 && shrink(self, outer_len, flag).is_ok() {
            return self.store(0, eth);
        }
        let outer_len = if flag != 0 {
            translate(self, family, outer_len)
        } else {
            outer_len
        };
        shrink(self, outer_len, 0)?;
        self.store(0, eth)
    }
}

/// Pads the frame to `len` bytes if it is shorter.
#[inline(always)]
fn pad(packet: &mut Skb, len: u32) -> Result<(), DropReason> {
    // SAFETY: `ctx` is the program's own context; no packet pointer is held.
    if packet.total_len() < len && unsafe { bpf_skb_change_tail(packet.ctx, len, 0) } != 0 {
        return Err(DropReason::Helper);
    }
    Ok(())
}

/// Tells the kernel the inner protocol before Linux 6.3, where only a helper for protocol
/// translation can do so. The helper replaces the room for one outer IP header with room for the
/// other. Returns the resulting length of the outer headers. Frames that the helper refuses, such
/// as UDP super-packets, and those without a whole header of the inner protocol stay as they are.
#[inline(always)]
fn translate(packet: &mut Skb, family: Family, outer_len: usize) -> usize {
    let (other, len, left) = match family {
        Family::V4 => (ETH_P_IPV6, outer_len + IPV6_LEN - IPV4_LEN, IPV6_LEN),
        Family::V6 => (ETH_P_IP, outer_len + IPV4_LEN - IPV6_LEN, IPV4_LEN),
    };
    if packet.total_len() < (outer_len + ETH_LEN + left) as u32 {
        return outer_len;
    }
    // SAFETY: `ctx` is the program's own context; no packet pointer is held.
    match unsafe { bpf_skb_change_proto(packet.ctx, other.to_be(), 0) } {
        0 => len,
        _ => outer_len,
    }
}

/// Removes the bytes after the Ethernet header. If this fails, the frame hasn't changed.
#[inline(always)]
fn shrink(packet: &mut Skb, outer_len: usize, flag: u32) -> Result<(), DropReason> {
    let delta = -(outer_len as i32);
    let flags = u64::from(BPF_F_ADJ_ROOM_FIXED_GSO | flag);
    // SAFETY: `ctx` is the program's own context; no packet pointer is held.
    match unsafe { bpf_skb_adjust_room(packet.ctx, delta, BPF_ADJ_ROOM_MAC, flags) } {
        0 => Ok(()),
        _ => Err(DropReason::Helper),
    }
}
