//! Keeps an offloaded checksum from overwriting what the programs have checked.
//!
//! The kernel or a NIC stores such a checksum later, at a place that the sender has chosen and that programs can't
//! read. With a packet socket, that can be an address or a port. So such a frame first goes over the punt link,
//! which has no offloads, and then arrives at its port again.

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::helpers::bpf_l4_csum_replace;
use overlay_common::counters::DropReason;
use overlay_common::punt::Kind;
use overlay_common::verdict::Frame as _;
use overlay_common::wire::{ETH_LEN, Family, OUTER_V4_LEN};

use super::decapsulate::Decap as _;
use super::discard;
use super::punt::{detour, fits};
use crate::packet::{Packet as _, Skb};
use crate::verifier::UNTOUCHED;

const AF_INET: u32 = 2;
const AF_INET6: u32 = 10;
const AF_PACKET: u32 = 17;
const AF_XDP: u32 = 44;
const ETHERTYPE_AT: usize = ETH_LEN - 2;

/// Sends a frame from a port over the punt link, if its checksum may be forged. Then returns the hook's return value.
#[inline(always)]
pub fn complete(packet: &Skb) -> Option<i32> {
    Some(ovl_complete_checksum(packet.ctx)).filter(|action| *action != UNTOUCHED)
}

/// This is a [global function](crate::verifier::global_function).
// SAFETY: nothing else has this name.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn ovl_complete_checksum(ctx: *mut __sk_buff) -> i32 {
    let mut packet = Skb::new(ctx);
    // SAFETY: `ctx` is the program's own context, and a socket lives as long as its frame.
    let family = unsafe { (*ctx).__bindgen_anon_2.sk.as_ref() }.map(|socket| socket.family);
    // The kernel chooses the place for IP sockets, and verifies it in GSO packets. Only the router's frames have marks.
    if matches!(family, Some(AF_INET | AF_INET6)) || packet.gso_size() != 0 || packet.mark() != 0 {
        return UNTOUCHED;
    }
    match (is_offloaded(&mut packet), fits(&packet, OUTER_V4_LEN)) {
        (Ok(false), _) => UNTOUCHED,
        (Ok(true), Ok(())) => detour(&packet, Kind::ToCheck, packet.ifindex()),
        // A router or a virtual machine must be able to send jumbo frames. Forging one takes CAP_NET_ADMIN.
        (Ok(true), Err(_)) if !matches!(family, Some(AF_PACKET | AF_XDP)) => UNTOUCHED,
        (Err(reason), _) | (_, Err(reason)) => discard::on_error(&packet, Err(reason)),
    }
}

/// Lets a frame from the punt link arrive at its port again.
#[inline(always)]
pub fn resume(packet: &mut Skb, port: u32) -> Result<i32, DropReason> {
    packet.decap(Family::V4)?;
    packet.enter(port)
}

/// The kernel only updates a checksum in frames that have no offloaded one. Any field can stand in for it.
#[inline(always)]
fn is_offloaded(packet: &mut Skb) -> Result<bool, DropReason> {
    let before: [u8; 2] = packet.load(ETHERTYPE_AT).ok_or(DropReason::Truncated)?;
    // SAFETY: `ctx` is the program's own context; no packet pointer is held.
    if unsafe { bpf_l4_csum_replace(packet.ctx, ETHERTYPE_AT as u32, 0, 1, 0) } != 0 {
        return Err(DropReason::Helper);
    }
    let after: [u8; 2] = packet.load(ETHERTYPE_AT).ok_or(DropReason::Truncated)?;
    packet.store(ETHERTYPE_AT, &before)?;
    Ok(u16::from_ne_bytes(after) == u16::from_ne_bytes(before))
}
