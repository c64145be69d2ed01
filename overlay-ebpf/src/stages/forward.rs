//! Carries out the verdicts that neither add nor remove outer headers. Each program only contains the actions
//! for the verdicts that it can come to, because the kernel would verify the others too, at each start.

use overlay_common::capture::Place;
use overlay_common::counters::{DropReason, Stat};
use overlay_common::layout::MARK_UNFILTERED;
use overlay_common::punt::{Kind, Reason};
use overlay_common::verdict::Verdict;

use super::balance::{self, Answered};
use super::{Origin, capture, encapsulate, encrypt, punt, reply};
use crate::internal_error::internal_error;
use crate::maps::counted;
use crate::packet::Hook;
use crate::verifier::{Call, number};
use crate::{ingress, redispatch, time_wait, underlay};

/// Carries out the verdict about a port's frame.
#[inline(always)]
pub fn from_port<P: Hook>(packet: &mut P, verdict: &Verdict<'static>) -> Result<i32, DropReason> {
    Call::with(verdict, |call| from_port_in(packet, verdict, call))
}

/// Carries out the verdict about a frame that has outer headers.
#[inline(always)]
pub fn tunnelled<P: Hook>(
    packet: &mut P,
    verdict: &Verdict<'static>,
    origin: Origin,
) -> Result<i32, DropReason> {
    Call::with(verdict, |call| tunnelled_in(packet, verdict, origin, call))
}

/// Gives a frame to the container behind `port`. `task` is the VNI if that may be a task, else 0.
#[inline(always)]
pub fn to_container<P: Hook>(packet: &P, task: u32, port: u32) -> Result<i32, DropReason> {
    if task != 0 && redispatch::may_be_syn(packet) && redispatch::lacks_listener(packet, task, port)
    {
        return Ok(punt::detour(packet, Kind::ToOffer, port));
    }
    packet.deliver(port)
}

#[inline(never)]
fn from_port_in<P: Hook>(
    packet: &mut P,
    verdict: &Verdict<'static>,
    call: Call,
) -> Result<i32, DropReason> {
    call.tell_apart();
    match *verdict {
        Verdict::Switch {
            ifindex,
            answer,
            task,
            ..
        } => {
            let port = match balance::restore_vip(packet, answer, ifindex)? {
                Answered::To(port) => port,
                Answered::Done(action) => return Ok(action),
            };
            capture::goes(packet, Place::Delivered, port);
            if port != ifindex {
                return counted(packet.redirect(port), Stat::Routed);
            }
            counted(to_container(packet, task, ifindex), Stat::Switched)
        }
        Verdict::Enter {
            ifindex, vni, task, ..
        } => {
            ingress::track_ingress(packet, vni, ifindex, true).result()?;
            capture::goes(packet, Place::Delivered, ifindex);
            counted(to_container(packet, task, ifindex), Stat::Switched)
        }
        // `redirect_peer` only works into another namespace, but the router is in this one.
        Verdict::Route {
            ifindex,
            ref mac,
            answer,
            aliased,
        } => {
            ingress::restore_port(packet, packet.ifindex(), aliased)?;
            packet.store(0, mac)?;
            if let Answered::Done(action) = balance::restore_vip(packet, answer, ifindex)? {
                return Ok(action);
            }
            capture::goes(packet, Place::Delivered, ifindex);
            if packet.mark() == MARK_UNFILTERED {
                // Only the host's table undoes this.
                packet.store(0, &[0xff; 6])?;
            }
            counted(packet.redirect(ifindex), Stat::Routed)
        }
        Verdict::Return {
            ref mac, aliased, ..
        } => {
            ingress::restore_port(packet, packet.ifindex(), aliased)?;
            packet.store(0, mac)?;
            encapsulate::send_in(packet, verdict, call)
        }
        Verdict::ArpReply { mac } => Ok(reply::answer_arp(packet, number(mac))),
        Verdict::NdReply { mac } => Ok(reply::answer_nd(packet, number(mac))),
        Verdict::Punt { reason, vni } => punt::to_agent(packet, Origin::Port, reason, vni),
        // No task was found.
        Verdict::Balance { vni } => punt::to_agent(packet, Origin::Port, Reason::NoBackend, vni),
        Verdict::Redispatch { ifindex } => Ok(punt::detour(packet, Kind::ToRedispatch, ifindex)),
        Verdict::Reopen { ifindex } => Ok(time_wait::reopen(packet, ifindex)),
        Verdict::Drop(reason) => Err(reason),
        _ => Err(internal_error!()),
    }
}

#[inline(never)]
fn tunnelled_in<P: Hook>(
    packet: &mut P,
    verdict: &Verdict<'static>,
    origin: Origin,
    call: Call,
) -> Result<i32, DropReason> {
    call.tell_apart();
    match *verdict {
        // A decrypted packet must be VXLAN for this host: neither for its network stack, nor ESP again.
        Verdict::Pass | Verdict::Open if matches!(origin, Origin::Opened) => {
            Err(DropReason::MalformedEsp)
        }
        Verdict::Pass => Ok(P::PASS),
        Verdict::Open => Ok(encrypt::to_crypt(packet, Kind::ToOpen)),
        Verdict::Seal => Ok(encrypt::to_crypt(packet, Kind::ToSeal)),
        Verdict::Forward {
            ifindex,
            ref dst_mac,
            ref src_mac,
        } => {
            // This is not an `Origin`: Linux 6.1's verifier takes two values from before the decision's
            // call for one, and removes the other's branch. See `Call`.
            let is_cut = punt::marker(packet).is_some_and(|marker| marker.is_cut());
            packet.store(0, dst_mac)?;
            packet.store(6, src_mac)?;
            capture::goes(packet, Place::Left, ifindex);
            let sent = underlay::send(packet, ifindex);
            if is_cut {
                sent // counted when it was encapsulated
            } else {
                counted(sent, Stat::AgentToVtep)
            }
        }
        Verdict::EchoReply { family, unsound } => Ok(reply::answer_echo(packet, family, unsound)),
        Verdict::Punt { reason, vni } => punt::to_agent(packet, origin, reason, vni),
        Verdict::Reopen { ifindex } => Ok(time_wait::reopen(packet, ifindex)),
        Verdict::Drop(reason) => Err(reason),
        _ => Err(internal_error!()),
    }
}
