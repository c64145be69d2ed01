//! Clears the tunnel's GSO type of packets that the host forwards, on kernels that don't let programs do so.
//!
//! ```text
//!   uplink program ──► ovl-unwrap ═veth═ private namespace: UDP ──► ovl-unwrapped ──► router interface
//! ```
//!
//! A NIC would misread a packet of that type, so the router's port segments it, and each segment passes routing
//! and netfilter by itself. A vxlan device clears the type and segments nothing. So the finished frame is wrapped
//! in constant headers, for a device whose socket is in a namespace of the agent. Without that device, as while no
//! agent runs, the frame goes straight to the port.

use aya_ebpf::Global;
use aya_ebpf::bindings::bpf_adj_room_mode::BPF_ADJ_ROOM_MAC;
use aya_ebpf::bindings::{__sk_buff, BPF_F_ADJ_ROOM_FIXED_GSO};
use aya_ebpf::helpers::bpf_skb_adjust_room;
use aya_ebpf::macros::map;
use aya_ebpf::maps::{DevMap, DevMapHash, PerCpuArray};
use overlay_common::checksum;
use overlay_common::counters::DropReason;
use overlay_common::unwrap::{self, InFlight, Label};
use overlay_common::verdict::{Frame as _, Tables as _};
use overlay_common::wire::{ETH_LEN, ETH_P_IP, ETH_P_IPV6, OUTER_V4_LEN, OUTER_V6_LEN};

use super::discard;
use super::encapsulate::Headers;
use crate::ipsec;
use crate::maps::Maps;
use crate::nat::Rewrite as _;
use crate::packet::{Buffer, Packet, Skb};
use crate::verifier::UNTOUCHED;

/// See [`names::KEEPS_TUNNEL_GSO`](overlay_common::layout::names::KEEPS_TUNNEL_GSO).
// SAFETY: nothing else has this name.
#[unsafe(no_mangle)]
static OVL_KEEPS_TUNNEL_GSO: Global<u8> = Global::new(1);

/// See [`names::UNWRAPPER`](overlay_common::layout::names::UNWRAPPER).
#[map]
static OVL_UNWRAPPER: DevMap = DevMap::with_max_entries(unwrap::ENTRIES, 0);
/// See [`names::ROUTERS`](overlay_common::layout::names::ROUTERS).
#[map]
static OVL_ROUTERS: DevMapHash = DevMapHash::with_max_entries(4096, 0);
#[map]
static OVL_CPU_WRAPPED: PerCpuArray<InFlight> = PerCpuArray::with_max_entries(1, 0);

/// Whether decapsulation leaves the tunnel's GSO type in a packet.
#[inline(always)]
pub fn keeps_tunnel_gso() -> bool {
    OVL_KEEPS_TUNNEL_GSO.load() != 0
}

/// Sends a decapsulated frame from the uplink to the host's router port.
#[inline(always)]
pub fn to_host<P: Packet>(packet: &P, port: u32) -> Result<i32, DropReason> {
    if !P::IS_XDP
        && keeps_tunnel_gso()
        && let action = ovl_wrap(packet.context().cast(), port)
        && action != UNTOUCHED
    {
        return Ok(action);
    }
    packet.redirect(port)
}

/// Gives a frame that the vxlan device has unwrapped to the router behind the port in its [`Label`].
#[inline(always)]
pub fn resume(packet: &mut Skb) -> Result<i32, DropReason> {
    let label = packet
        .read(0, Label::from_mac)
        .ok_or(DropReason::Truncated)?;
    with_in_flight(|in_flight| in_flight.on_return(label.sequence));
    let port = Maps.port(label.port).ok_or(DropReason::UnknownPort)?;
    packet.store(0, &port.mac)?;
    // The device has lost the place of the TCP header, and some kernels refuse to send such a GSO packet on the port.
    packet.enter(
        OVL_ROUTERS
            .get_ifindex(label.port)
            .ok_or(DropReason::UnknownPort)?,
    )
}

/// Sends a frame to the vxlan device, or returns [`UNTOUCHED`]. This is a
/// [global function](crate::verifier::global_function).
// SAFETY: nothing else has this name.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn ovl_wrap(ctx: *mut __sk_buff, port: u32) -> i32 {
    let mut packet = Skb::new(ctx);
    // Other frames only follow a GSO packet, so that they don't overtake it.
    if packet.gso_size() == 0 && with_in_flight(|in_flight| in_flight.is_empty()) != Some(false) {
        return UNTOUCHED;
    }
    // The device for IPsec has cleared the type, and UDP would drop such a packet.
    if packet.ifindex() == ipsec::device() || packet.total_len() > unwrap::MAX_FRAME_LEN {
        return UNTOUCHED;
    }
    // The kernel passes the packet to the IP version that it believes it to have.
    let sent = match packet.protocol() {
        ETH_P_IP => wrap::<OUTER_V4_LEN>(&mut packet, unwrap::LINK_V4, &unwrap::OUTER_V4, port),
        ETH_P_IPV6 => wrap::<OUTER_V6_LEN>(&mut packet, unwrap::LINK_V6, &unwrap::OUTER_V6, port),
        _ => Ok(UNTOUCHED),
    };
    discard::on_error(&packet, sent)
}

/// `LEN` is that of the headers, and `entry` the link's index in the map.
#[inline(always)]
fn wrap<const LEN: usize>(
    packet: &mut Skb,
    entry: u32,
    outer: &impl Headers,
    port: u32,
) -> Result<i32, DropReason> {
    let is_ready = OVL_UNWRAPPER.get_ifindex(unwrap::DEVICE).is_some()
        && OVL_ROUTERS.get_ifindex(port).is_some();
    let Some(link) = OVL_UNWRAPPER.get_ifindex(entry).filter(|_| is_ready) else {
        return Ok(UNTOUCHED);
    };
    let sequence = with_in_flight(InFlight::on_send).unwrap_or(0);
    packet.store(0, &Label { port, sequence }.to_mac())?;
    let (inner_len, mut room) = (packet.total_len(), Buffer::<ETH_LEN>::new());
    let eth = packet.fill(0, &mut room).ok_or(DropReason::Truncated)?;
    let flags = BPF_F_ADJ_ROOM_FIXED_GSO.into();
    // SAFETY: `ctx` is the program's own context; no packet pointer is held.
    if unsafe { bpf_skb_adjust_room(packet.ctx, LEN as i32, BPF_ADJ_ROOM_MAC, flags) } != 0 {
        return Err(DropReason::Helper);
    }
    outer.write_with(packet, inner_len, eth)?;
    let added = packet
        .read(ETH_LEN, checksum::sum::<LEN>)
        .ok_or(DropReason::Truncated)?;
    packet.add_to_complete_sum((added as u16).to_be().into());
    packet.deliver_at_once(link)
}

#[inline(always)]
fn with_in_flight<R>(then: impl FnOnce(&mut InFlight) -> R) -> Option<R> {
    // SAFETY: this CPU's own element, which outlives the program's run, and which no other reference reaches.
    Some(then(unsafe { &mut *OVL_CPU_WRAPPED.get_ptr_mut(0)? }))
}
