//! The programs that the agent attaches. Each entry point is a list of [`stages`].
//!
//! ```text
//!   container ─► port ─► uplink ══ VXLAN ══► uplink ─► container
//!                 │                            │
//!                 └─► punt link ─► AF_XDP ◄────┘        what the maps can't decide
//! ```
//!
//! The first stage comes to a [`Verdict`], later ones may revise it, and the last one carries it out. The same
//! code runs in XDP and in tc: a [`Hook`] is a frame in either.

#![no_std]
#![no_main]
#![feature(asm_experimental_arch)]

mod atomic;
mod cache;
mod conntrack;
mod handshakes;
mod held;
mod ingress;
mod internal_error;
mod ipsec;
mod log;
mod maps;
mod nat;
#[allow(
    clippy::pointers_in_nomem_asm_block,
    clippy::undocumented_unsafe_blocks
)]
mod packet;
mod redispatch;
mod segment;
mod sockets;
mod stages;
mod time_wait;
mod underlay;
mod verifier;

use aya_ebpf::EbpfContext as _;
use aya_ebpf::macros::{classifier, xdp};
use aya_ebpf::programs::{TcContext, XdpContext};
use overlay_common::capture::Place;
use overlay_common::counters::{DropReason, Stat};
use overlay_common::punt::Kind;
use overlay_common::verdict::{Tables, Verdict};

use crate::maps::{Maps, count};
use crate::packet::{Hook, Packet, Skb, Xdp};
use crate::stages::{
    Origin, balance, capture, checksum, classify, decapsulate, discard, encapsulate, forward,
    policy, punt, unwrap,
};
use crate::verifier::Slot;

/// A frame from a container, or from the host's router interface.
#[inline(always)]
fn port<P: Hook>(mut packet: P) -> i32 {
    count(Stat::PortFrames);
    let mut slot = Slot::new();
    let mut decision = slot.decide(|slot| classify::from_port(&packet, slot));
    capture::decided(&packet, Place::Sent, decision.verdict());
    let origin = balance::choose_task(&packet, &mut decision);
    classify::choose_router(&packet, &mut decision);
    let action = decision.verdict().and_then(|verdict| {
        balance::avoid_collision(&packet, verdict, origin)?;
        policy::admit(&packet, verdict)?;
        match verdict {
            Verdict::Encap { .. } => encapsulate::send(&mut packet, verdict),
            _ => forward::from_port(&mut packet, verdict),
        }
    });
    if let (Origin::Balanced, Err(DropReason::Policy)) = (origin, action) {
        balance::count_denial(&packet);
    }
    discard::on_error(&packet, action)
}

/// A packet from the underlay. All but our tunnel packets pass to the host.
#[inline(always)]
fn uplink<P: Hook>(mut packet: P) -> i32 {
    if underlay::awaits_ipsec(&packet) {
        return P::PASS;
    }
    let mut slot = Slot::new();
    let decision = slot.decide(|slot| classify::from_uplink(&packet, slot));
    if let Ok(Verdict::Pass) = decision.verdict() {
        return P::PASS;
    }
    count(Stat::UplinkFrames);
    let verdict = decision
        .verdict()
        .and_then(|verdict| underlay::accept(&mut packet).map(|()| verdict));
    capture::decided(&packet, Place::Arrived, verdict);
    let action = verdict.and_then(|verdict| tunnelled(&mut packet, verdict, Origin::Uplink));
    discard::on_error(&packet, action)
}

/// A frame from the slow path or a crypt worker, or one that has returned over the punt link.
#[inline(always)]
fn agent(mut packet: Skb) -> i32 {
    let mut slot = Slot::new();
    let origin = match punt::marker(&packet) {
        Some(marker) if matches!(marker.kind, Kind::Opened) => Origin::Opened,
        Some(marker) if matches!(marker.kind, Kind::ToCheck) => {
            let action = checksum::resume(&mut packet, marker.ifindex);
            return discard::on_error(&packet, action);
        }
        _ => Origin::Agent,
    };
    let mut decision = slot.decide(|slot| {
        if matches!(origin, Origin::Opened) {
            count(Stat::Opened);
            classify::decrypted(&packet, slot)
        } else {
            classify::from_agent(&packet, slot)
        }
    });
    let returned = match decision.verdict() {
        Ok(&Verdict::Redispatch { ifindex }) => (ifindex, false),
        Ok(&Verdict::Offer { ifindex }) => (ifindex, true),
        verdict => {
            let action = verdict.and_then(|verdict| tunnelled(&mut packet, verdict, origin));
            return discard::on_error(&packet, action);
        }
    };
    let action = redispatch::resend(&mut packet, returned, &mut decision);
    discard::on_error(&packet, action)
}

/// The last stages of a frame with outer headers.
#[inline(always)]
fn tunnelled<P: Hook>(
    packet: &mut P,
    verdict: &Verdict<'static>,
    origin: Origin,
) -> Result<i32, DropReason> {
    if let Err(reason) = policy::admit(packet, verdict) {
        let (at, _, port) = verdict.policed();
        return Ok(redispatch::deny(packet, reason, at as u32, port));
    }
    match verdict {
        Verdict::Decap { .. } => decapsulate::deliver(packet, verdict, origin),
        _ => forward::tunnelled(packet, verdict, origin),
    }
}

/// XDP on a port: frames from a container.
#[xdp(frags)]
pub fn ovl_port_xdp(ctx: XdpContext) -> u32 {
    port(Xdp::new(ctx.ctx)) as u32
}

/// XDP on the uplink: frames from the underlay.
#[xdp(frags)]
pub fn ovl_uplink_xdp(ctx: XdpContext) -> u32 {
    let mut packet = Xdp::new(ctx.ctx);
    match underlay::strip_priority_tag(&mut packet) {
        Ok(()) => uplink(packet) as u32,
        Err(reason) => discard::on_error(&packet, Err(reason)) as u32,
    }
}

/// tcx ingress on a port: frames from a container.
#[classifier]
pub fn ovl_port_tc(ctx: TcContext) -> i32 {
    let packet = Skb::new(ctx.as_ptr().cast());
    match checksum::complete(&packet) {
        Some(action) => action,
        None => port(packet),
    }
}

/// tcx ingress on the uplink, and on the device for [`ipsec`]: frames from the underlay.
#[classifier]
pub fn ovl_uplink_tc(ctx: TcContext) -> i32 {
    let packet = Skb::new(ctx.as_ptr().cast());
    match ipsec::receive(&packet) {
        Some(action) => action,
        None if underlay::has_ethernet(&packet) => uplink(packet),
        None => Skb::PASS,
    }
}

/// tcx ingress on the near ends of the punt link and the crypt link: frames from the agent.
#[classifier]
pub fn ovl_agent_tc(ctx: TcContext) -> i32 {
    agent(Skb::new(ctx.as_ptr().cast()))
}

/// tcx egress on the far end of the crypt link: moves frames from the crypt workers to the near
/// end.
///
/// They don't travel over the link itself. On that way, the kernel would look for the flow of a
/// decrypted super-packet in its outer headers, and drop it.
#[classifier]
pub fn ovl_crypt_tc(ctx: TcContext) -> i32 {
    let packet = Skb::new(ctx.as_ptr().cast());
    let config = Maps.config().ok_or(DropReason::NoAgent);
    let entered = config.and_then(|config| packet.enter(config.crypt_ifindex));
    discard::on_error(&packet, entered)
}

/// tcx ingress on the vxlan device that clears GSO types: see [`unwrap`].
#[classifier]
pub fn ovl_unwrap_tc(ctx: TcContext) -> i32 {
    let mut packet = Skb::new(ctx.as_ptr().cast());
    let action = unwrap::resume(&mut packet);
    discard::on_error(&packet, action)
}

/// XDP on the far end of the punt link: passes frames to the agent, and sends those back that only
/// had to be segmented.
#[xdp]
pub fn ovl_punt_xdp(ctx: XdpContext) -> u32 {
    punt::receive(&mut Xdp::new(ctx.ctx))
}

#[cfg(not(test))]
#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    // The verifier would refuse any path that leads here.
    loop {}
}

/// The kernel only provides some helpers to GPL-compatible programs.
#[unsafe(no_mangle)]
#[unsafe(link_section = "license")]
pub static LICENSE: [u8; 4] = *b"GPL\0";
