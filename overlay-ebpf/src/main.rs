//! The programs that the agent attaches: their entry points, and the one place that carries out a
//! verdict.

#![no_std]
#![no_main]
#![feature(asm_experimental_arch)]

mod aside;
mod atomic;
mod cache;
mod capture;
mod conntrack;
mod crypt;
mod decap;
mod encap;
mod handshakes;
mod held;
mod ingress;
mod internal_error;
mod ipsec;
mod log;
mod maps;
mod monitor;
mod nat;
mod offload;
#[allow(
    clippy::pointers_in_nomem_asm_block,
    clippy::undocumented_unsafe_blocks
)]
mod packet;
mod policy;
mod redispatch;
mod segment;
mod service;
mod sockets;
mod time_wait;
mod underlay;

use core::hint::black_box;
use core::mem::MaybeUninit;

use aya_ebpf::bindings::xdp_action::{XDP_DROP, XDP_PASS, XDP_REDIRECT};
use aya_ebpf::macros::{classifier, xdp};
use aya_ebpf::programs::{TcContext, XdpContext};
use overlay_common::capture::Place;
use overlay_common::checksum;
use overlay_common::conntrack::Conntrack as _;
use overlay_common::counters::{DropReason, Stat};
use overlay_common::layout::{Config, MARK_UNFILTERED, VtepEntry};
use overlay_common::outer::{Meta, OuterV4, OuterV6};
use overlay_common::punt::{self, Kind, Reason};
use overlay_common::redispatch::published::Mark;
use overlay_common::verdict::{
    EcnRewrite, Frame, Leaving, Tables, Verdict, Way, from_agent_then, from_port_then,
    from_uplink_then, leave_then,
};
use overlay_common::wire::{ETH_LEN, ETH_P_IP, Family, IPV4_LEN, IPV6_LEN, Ip16, be16};

use crate::aside::{Aside, Balanced, number};
use crate::decap::{Decap, rewrite_ecn};
use crate::encap::{Encap, EncapError, Headers};
use crate::internal_error::internal_error;
use crate::maps::{Maps, OVL_PUNT_PASSES, count, count_drop, redirect_to_socket};
use crate::packet::{Call, Packet, Skb, UNTOUCHED, Xdp};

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
        Err(reason) => ended(&packet, Err(reason)) as u32,
    }
}

/// tcx ingress on a port: frames from a container.
#[classifier]
pub fn ovl_port_tc(ctx: TcContext) -> i32 {
    match offload::ovl_complete_checksum(ctx.skb.skb) {
        UNTOUCHED => port(Skb::new(ctx.skb.skb)),
        action => action,
    }
}

/// tcx ingress on the uplink, and on the device for [`ipsec`]: frames from the underlay.
#[classifier]
pub fn ovl_uplink_tc(ctx: TcContext) -> i32 {
    let packet = Skb::new(ctx.skb.skb);
    if packet.ifindex() == ipsec::device() {
        let action = ipsec::ovl_ipsec_receive(packet.ctx);
        if action != UNTOUCHED {
            return action;
        }
    }
    match underlay::has_ethernet(&packet) {
        true => uplink(packet),
        false => Skb::PASS,
    }
}

/// tcx ingress on the near ends of the punt link and the crypt link: frames from the agent.
#[classifier]
pub fn ovl_agent_tc(ctx: TcContext) -> i32 {
    agent(Skb::new(ctx.skb.skb))
}

/// tcx egress on the far end of the crypt link: moves frames from the crypt workers to the near
/// end.
///
/// They don't travel over the link itself. On that way, the kernel would look for the flow of a
/// decrypted super-packet in its outer headers, and drop it.
#[classifier]
pub fn ovl_crypt_tc(ctx: TcContext) -> i32 {
    let packet = Skb::new(ctx.skb.skb);
    let config = Maps.config().ok_or(DropReason::NoAgent);
    let entered = config.and_then(|config| packet.enter(config.crypt_ifindex));
    ended(&packet, entered)
}

/// XDP on the far end of the punt link: passes frames to the agent, and sends those back that only
/// had to be segmented.
#[xdp]
pub fn ovl_punt_xdp(ctx: XdpContext) -> u32 {
    let mut frame = Xdp::new(ctx.ctx);
    // This comes first, so that the verifier doesn't follow it for each kind of frame.
    let Some(passes) = OVL_PUNT_PASSES.get(0) else {
        return XDP_DROP;
    };
    let eth = frame.load::<ETH_LEN>(0);
    let marker = eth.and_then(|eth| punt::decode(&eth));
    let kind = marker.map(|marker| marker.kind);
    match kind {
        Some(Kind::ToVtep | Kind::ToSeal | Kind::ToOpen) => {
            let returned = give_back(&mut frame).map_err(count_drop);
            return returned.map_or(XDP_DROP, |action| action as u32);
        }
        Some(Kind::ToReopen | Kind::ToRedispatch | Kind::ToOffer | Kind::ToCheck) => {
            let returned = frame.redirect(frame.ifindex());
            return returned.map_or(XDP_DROP, |action| action as u32);
        }
        Some(Kind::FromPort | Kind::FromUplink | Kind::FromOpened) => {}
        _ => {
            count_drop(DropReason::NotPunted);
            return XDP_DROP;
        }
    }
    match redirect_to_socket() {
        XDP_REDIRECT => XDP_REDIRECT,
        _ if *passes != 0 => {
            // With this EtherType, neither GRO nor the host's IP stack touches the frame.
            let hidden = frame.store(ETH_LEN - 2, &punt::ETH_P_TO_CRYPT.to_be_bytes());
            hidden.map_or(XDP_DROP, |()| XDP_PASS)
        }
        _ if matches!(kind, Some(Kind::FromPort)) && held::hold(&frame) => XDP_DROP,
        _ => {
            count_drop(DropReason::NoAgent);
            XDP_DROP
        }
    }
}

/// Sends a frame back over the punt link that only came to be segmented. It has outer headers for a
/// VTEP, whose lengths are corrected here.
#[inline(always)]
fn give_back(frame: &mut Xdp) -> Result<i32, DropReason> {
    let behind_eth = frame.total_len().wrapping_sub(ETH_LEN as u32) as u16;
    let h: [u8; ETH_LEN + IPV4_LEN] = frame.load(0).ok_or(DropReason::Truncated)?;
    let udp_at = if be16(h[12], h[13]) == ETH_P_IP {
        let sum = checksum::update(be16(h[24], h[25]), be16(h[16], h[17]), behind_eth);
        frame.store(ETH_LEN + 2, &behind_eth.to_be_bytes())?;
        frame.store(ETH_LEN + 10, &sum.to_be_bytes())?;
        ETH_LEN + IPV4_LEN
    } else {
        let payload = behind_eth.wrapping_sub(IPV6_LEN as u16);
        frame.store(ETH_LEN + 4, &payload.to_be_bytes())?;
        ETH_LEN + IPV6_LEN
    };
    let udp_len = behind_eth.wrapping_sub((udp_at - ETH_LEN) as u16);
    frame.store(udp_at + 4, &udp_len.to_be_bytes())?;
    frame.redirect(frame.ifindex())
}

/// Where a frame came from.
#[derive(Clone, Copy)]
enum Origin {
    Port,
    /// From a port, and it has been readdressed to a task.
    Balanced,
    Uplink,
    Agent,
    /// From a crypt worker, which has decrypted it.
    Opened,
}

/// Where a decision writes its verdict.
type Slot = MaybeUninit<Verdict<'static>>;

/// Clears a slot before its next decision, which Linux 6.1's verifier would otherwise check again for each
/// earlier verdict.
#[inline(always)]
fn forget(slot: &mut Slot) {
    for index in 0..size_of::<Slot>() / size_of::<usize>() {
        // SAFETY: an aligned word of the slot. Volatile, so that the compiler doesn't clear single bytes.
        unsafe {
            slot.as_mut_ptr()
                .cast::<usize>()
                .add(index)
                .write_volatile(0)
        };
    }
}

#[inline(always)]
fn port<P: Aside>(mut packet: P) -> i32 {
    count(Stat::PortFrames);
    let mut slot = Slot::uninit();
    let mut origin = Origin::Port;
    let mut decided = decide_port(&packet, &mut slot);
    // SAFETY: `decide_port` has written it when it returned Ok.
    let verdict = decided.map(|()| unsafe { slot.assume_init_ref() });
    capture::decided(&packet, Place::Sent, verdict);
    if let Ok(verdict) = verdict {
        let (ifindex, mark) = (packet.ifindex(), packet.mark());
        let balanced = match *verdict {
            Verdict::Balance { vni } => packet.balance(vni, ifindex),
            // Only the router's frames have marks.
            _ if mark != 0 && (Mark::parse(mark).is_some() || Maps.tracks_direct(ifindex)) => {
                packet.steer(ifindex)
            }
            _ => Balanced::No,
        };
        match balanced {
            Balanced::Sent => {
                count(Stat::Balanced);
                origin = Origin::Balanced;
                forget(&mut slot);
                decided = decide_port(&packet, &mut slot);
            }
            Balanced::Back => {
                count(Stat::Balanced);
                slot.write(Verdict::Switch {
                    ifindex,
                    task: 0,
                    answer: 0,
                    policed: 0,
                });
            }
            Balanced::Refused => return packet.detour(Kind::ToRedispatch, ifindex),
            Balanced::No => {}
            other => decided = other.result(),
        }
    }
    // SAFETY: whatever has set `decided` to Ok has written it.
    if let Ok(Verdict::Leave(leaving)) = decided.map(|()| unsafe { slot.assume_init_ref() }) {
        let leaving = *leaving;
        forget(&mut slot);
        decided = decide_leaving(&packet, &leaving, &mut slot);
    }
    // SAFETY: whatever has set `decided` to Ok has written it.
    let verdict = decided.map(|()| unsafe { slot.assume_init_ref() });
    finish::<P, true>(&mut packet, verdict, origin)
}

#[inline(always)]
fn uplink<P: Aside>(mut packet: P) -> i32 {
    if ipsec::device() != 0 && packet.needs_ipsec(false) {
        return P::PASS;
    }
    let mut slot = Slot::uninit();
    let decided = decide_uplink(&packet, &mut slot);
    // SAFETY: `decide_uplink` has written it when it returned Ok.
    let verdict = decided.map(|()| unsafe { slot.assume_init_ref() });
    if let Ok(Verdict::Pass) = verdict {
        return P::PASS;
    }
    count(Stat::UplinkFrames);
    let verdict = verdict.and_then(|verdict| underlay::accept(&mut packet).map(|()| verdict));
    capture::decided(&packet, Place::Arrived, verdict);
    finish::<P, false>(&mut packet, verdict, Origin::Uplink)
}

#[inline(always)]
fn agent(mut packet: Skb) -> i32 {
    let mut slot = Slot::uninit();
    let origin = match marker(&packet) {
        Some(marker) if matches!(marker.kind, Kind::Opened) => Origin::Opened,
        Some(marker) if matches!(marker.kind, Kind::ToCheck) => {
            let resumed = offload::resume(&mut packet, marker.ifindex);
            return ended(&packet, resumed);
        }
        _ => Origin::Agent,
    };
    let decided = if matches!(origin, Origin::Opened) {
        count(Stat::Opened);
        decide_opened(&packet, &mut slot)
    } else {
        decide_agent(&packet, &mut slot)
    };
    // SAFETY: both functions write it before they return Ok.
    let verdict = decided.map(|()| unsafe { slot.assume_init_ref() });
    let returned = match verdict {
        Ok(&Verdict::Redispatch { ifindex }) => (ifindex, false),
        Ok(&Verdict::Offer { ifindex }) => (ifindex, true),
        _ => return finish::<Skb, false>(&mut packet, verdict, origin),
    };
    let sent = redispatch::resend(&mut packet, returned, &mut slot);
    ended(&packet, sent)
}

#[inline(always)]
fn marker<P: Packet>(packet: &P) -> Option<punt::Marker> {
    punt::decode(&packet.load::<ETH_LEN>(0)?)
}

// Decisions, actions and the larger parts of actions are separate BPF functions. They run one after
// the other, and so use the same part of the stack, which has only 512 bytes.

#[inline(never)]
fn decide_port<P: Packet>(packet: &P, slot: &mut Slot) -> Result<(), DropReason> {
    from_port_then(packet, &Maps, packet.ifindex(), |verdict| {
        slot.write(verdict);
    })
}

#[inline(never)]
fn decide_leaving<P: Packet>(
    packet: &P,
    leaving: &Leaving,
    slot: &mut Slot,
) -> Result<(), DropReason> {
    leave_then(packet, &Maps, leaving, |verdict| {
        slot.write(verdict);
    })
}

#[inline(never)]
fn decide_uplink<P: Packet>(packet: &P, slot: &mut Slot) -> Result<(), DropReason> {
    from_uplink_then(packet, &Maps, Way::Clear, |verdict| {
        slot.write(verdict);
    })
}

#[inline(never)]
fn decide_opened<P: Packet>(packet: &P, slot: &mut Slot) -> Result<(), DropReason> {
    from_uplink_then(packet, &Maps, Way::Sealed, |verdict| {
        slot.write(verdict);
    })
}

#[inline(never)]
fn decide_agent<P: Packet>(packet: &P, slot: &mut Slot) -> Result<(), DropReason> {
    from_agent_then(packet, &Maps, |verdict| {
        slot.write(verdict);
    })
}

/// Applies policies and carries out the verdict. An error becomes a drop with a reason.
///
/// `PORT` says whether this is a port's program. Each program only contains the actions for the
/// verdicts that it can come to: the kernel spends time on the others, too, at each start.
#[inline(always)]
fn finish<P: Aside, const PORT: bool>(
    packet: &mut P,
    verdict: Result<&Verdict<'static>, DropReason>,
    origin: Origin,
) -> i32 {
    let done = verdict.and_then(|verdict| {
        // This comes first, so that the destination's policies see the port that it replies to.
        if PORT && matches!(origin, Origin::Port) && verdict.task_network() != 0 {
            packet.translate_direct(verdict.task_network()).result()?;
        }
        let (at, vni, port) = verdict.policed();
        if vni != 0 {
            packet.filter_to(at as u32, vni, port).result()?;
        }
        let call = Call::about(verdict);
        let done = match *verdict {
            // Most frames take this path, so there is no further call in between.
            Verdict::Encap { .. } if PORT => send(packet, verdict, call),
            _ => carry_out::<P, PORT>(packet, verdict, origin, call),
        };
        call.tell_apart();
        done
    });
    ended(packet, done)
}

/// The hook's return value. Counts, logs and reports drops.
#[inline(always)]
fn ended<P: Aside>(packet: &P, done: Result<i32, DropReason>) -> i32 {
    match done {
        Ok(action) => action,
        Err(reason) => drop_frame(packet, reason, false),
    }
}

/// Counts, logs and [reports](monitor::report) a drop. Returns the hook's return value.
#[inline(always)]
fn drop_frame<P: Aside>(packet: &P, reason: DropReason, is_encapsulated: bool) -> i32 {
    count_drop(reason);
    log::dropped(reason, packet.ifindex());
    packet.report_drop(reason as u32, is_encapsulated);
    P::DROP
}

#[inline(never)]
fn carry_out<P: Aside, const PORT: bool>(
    packet: &mut P,
    verdict: &Verdict<'static>,
    origin: Origin,
    call: Call,
) -> Result<i32, DropReason> {
    call.tell_apart();
    match *verdict {
        // Decrypted frames must be VXLAN for this host. Its network stack must not get others.
        Verdict::Pass if matches!(origin, Origin::Opened) => Err(DropReason::MalformedEsp),
        Verdict::Pass => Ok(P::PASS),
        Verdict::Drop(reason) => Err(reason),
        Verdict::Punt { reason, vni } => hand_over(packet, origin, reason, vni),
        Verdict::Encap { .. } => Err(internal_error!()), // `finish` sends these
        Verdict::Return { .. }
        | Verdict::Switch { .. }
        | Verdict::Enter { .. }
        | Verdict::Route { .. }
        | Verdict::Balance { .. }
        | Verdict::ArpReply { .. }
        | Verdict::NdReply { .. }
            if !PORT =>
        {
            Err(internal_error!())
        }
        Verdict::Decap { .. } | Verdict::EchoReply { .. } | Verdict::Forward { .. } if PORT => {
            Err(internal_error!())
        }
        Verdict::Return {
            ref mac, aliased, ..
        } => {
            restore_port(packet, aliased)?;
            packet.store(0, mac)?;
            send(packet, verdict, call)
        }
        Verdict::Switch {
            ifindex,
            answer,
            task,
            ..
        } => {
            let Answered::To(port) = answer_from(packet, answer, ifindex)? else {
                return Ok(packet.detour(Kind::ToRedispatch, ifindex));
            };
            capture::goes(packet, Place::Delivered, port);
            if port != ifindex {
                return done(packet.redirect(port), Stat::Routed);
            }
            done(deliver(packet, task, ifindex), Stat::Switched)
        }
        Verdict::Enter {
            ifindex, vni, task, ..
        } => {
            packet.track_ingress(vni, ifindex, true).result()?;
            capture::goes(packet, Place::Delivered, ifindex);
            done(deliver(packet, task, ifindex), Stat::Switched)
        }
        // `redirect_peer` only works into another namespace, but the router is in this one.
        Verdict::Route {
            ifindex,
            ref mac,
            answer,
            aliased,
        } => {
            restore_port(packet, aliased)?;
            if let Answered::Refused = answer_from(packet, answer, ifindex)? {
                return Ok(packet.detour(Kind::ToRedispatch, ifindex));
            }
            packet.store(0, mac)?;
            capture::goes(packet, Place::Delivered, ifindex);
            if packet.mark() == MARK_UNFILTERED {
                // Only the host's table undoes this.
                packet.store(0, &[0xff; 6])?;
            }
            done(packet.redirect(ifindex), Stat::Routed)
        }
        // `port` and `agent` have already replaced these verdicts with others.
        Verdict::Leave(_) | Verdict::Redispatch { .. } | Verdict::Offer { .. } => {
            Err(internal_error!())
        }
        Verdict::Reopen { ifindex } => Ok(packet.reopen(ifindex)),
        // No backend was found.
        Verdict::Balance { vni } => hand_over(packet, origin, Reason::NoBackend, vni),
        Verdict::ArpReply { mac } => Ok(packet.answer_arp(number(mac))),
        Verdict::NdReply { mac } => Ok(packet.answer_nd(number(mac))),
        Verdict::Decap {
            ifindex,
            family,
            ecn,
            answer,
            router,
            entered,
            task,
            ..
        } => {
            match family {
                Family::V4 => decap(packet, Family::V4, ecn)?,
                Family::V6 => decap_v6(packet, ecn)?,
            }
            if entered != 0 {
                packet.track_ingress(entered, ifindex, false).result()?;
            }
            let Answered::To(port) = answer_from(packet, answer, ifindex)? else {
                return Ok(packet.detour(Kind::ToRedispatch, ifindex));
            };
            capture::goes(packet, Place::Delivered, port);
            match origin {
                // Frames from the agent have come over a veth of its own. The port's normal receive
                // path is right for every protocol.
                Origin::Agent => done(packet.redirect(port), Stat::AgentToPort),
                _ if router || port != ifindex => done(packet.redirect(port), Stat::Routed),
                _ => done(deliver(packet, task, ifindex), Stat::Decapsulated),
            }
        }
        Verdict::EchoReply { family, unsound } => Ok(packet.answer_echo(family, unsound)),
        Verdict::Forward {
            ifindex,
            ref dst_mac,
            ref src_mac,
        } => {
            // This is not an `Origin`: Linux 6.1's verifier takes two values from before the decision's
            // call for one, and removes the other's branch. See `Call`.
            let is_cut = marker(packet).is_some_and(|marker| marker.is_cut());
            packet.store(0, dst_mac)?;
            packet.store(6, src_mac)?;
            capture::goes(packet, Place::Left, ifindex);
            let sent = underlay::send(packet, ifindex);
            if is_cut {
                sent // counted when it was encapsulated
            } else {
                done(sent, Stat::AgentToVtep)
            }
        }
        Verdict::Seal => Ok(packet.to_crypt(Kind::ToSeal)),
        // A decrypted packet must not contain another ESP packet.
        Verdict::Open if matches!(origin, Origin::Opened) => Err(DropReason::MalformedEsp),
        Verdict::Open => Ok(packet.to_crypt(Kind::ToOpen)),
    }
}

/// Hands a frame to the agent, marked with where it came from.
#[inline(always)]
fn hand_over<P: Aside>(
    packet: &P,
    origin: Origin,
    reason: Reason,
    vni: u32,
) -> Result<i32, DropReason> {
    let kind = match origin {
        Origin::Port | Origin::Balanced => Kind::FromPort,
        Origin::Uplink => Kind::FromUplink,
        Origin::Opened => Kind::FromOpened,
        // The agent's frames are never punted back to it.
        Origin::Agent => return Err(DropReason::NotPunted),
    };
    Ok(packet.hand_over(kind, reason, vni))
}

/// Where a backend's frame goes.
enum Answered {
    /// To this port.
    To(u32),
    /// It refuses a connection, which another backend gets.
    Refused,
}

/// Restores the VIP as the source of a backend's reply to `port`, if the client's connection goes
/// through one. `vni` is the network, or 0 if the frame can't be such a reply. The host's router port
/// gets the frame if the host has redirected the connection.
#[inline(always)]
fn answer_from<P: Aside>(packet: &P, vni: u32, port: u32) -> Result<Answered, DropReason> {
    if vni == 0 {
        return Ok(Answered::To(port));
    }
    match packet.answer(vni, port) {
        0 => Err(DropReason::Helper),
        service::LATE => Err(DropReason::LateAnswer),
        service::REFUSED => Ok(Answered::Refused),
        port => Ok(Answered::To(port)),
    }
}

/// Gives a frame to the container behind `port`. `task` is the VNI if that may be a task, else 0.
#[inline(always)]
fn deliver<P: Aside>(packet: &P, task: u32, port: u32) -> Result<i32, DropReason> {
    if task != 0 && redispatch::may_be_syn(packet) && packet.lacks_listener(task, port) {
        return Ok(packet.detour(Kind::ToOffer, port));
    }
    packet.deliver(port)
}

/// Restores the client's port if the frame is a reply to an alias.
#[inline(always)]
fn restore_port<P: Aside>(packet: &P, aliased: bool) -> Result<(), DropReason> {
    match aliased && !packet.restore_port(packet.ifindex()) {
        true => Err(DropReason::Helper),
        false => Ok(()),
    }
}

/// Sends a frame to a VTEP, for `Verdict::Encap` or `Verdict::Return`.
#[inline(never)]
fn send<P: Aside>(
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
        Ok(()) if seal => Ok(packet.to_crypt(Kind::ToSeal)),
        Ok(()) => {
            capture::goes(packet, Place::Left, vtep.ifindex);
            done(underlay::send(packet, vtep.ifindex), Stat::Encapsulated)
        }
        Err(EncapError::Unable) => Ok(packet.have_cut()),
        Err(EncapError::Failed(reason)) => Err(reason),
    }
}

/// Adds outer headers. If the kernel can't treat them as a tunnel ([`EncapError::Unable`]), they
/// are mere bytes to it, and the frame must be [segmented](Aside::have_cut).
#[inline(never)]
fn encap<P: Encap, H: Headers>(packet: &mut P, outer: &H) -> Result<(), EncapError> {
    let encapsulated = packet.encap(outer);
    if matches!(encapsulated, Err(EncapError::Unable)) {
        aside::fits(packet, H::LEN)?;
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

/// Counts an action if it has succeeded.
#[inline(always)]
fn done(action: Result<i32, DropReason>, stat: Stat) -> Result<i32, DropReason> {
    if action.is_ok() {
        count(stat);
    }
    action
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
