//! Sends what [redispatch](overlay_common::redispatch) needs: a client's SYN in place of a task's refusal,
//! a reset for a task that has lost or in place of one that is missing, and the denial of a SYN.
//!
//! Any program may see a reason for that. It sends the frame over the punt link and back, which needs no
//! agent. So only the program for the agent's frames has the code here, and the frame comes there with
//! a finished checksum, whichever hook has seen it.

use aya_ebpf::bindings::{__sk_buff, TC_ACT_STOLEN};
use aya_ebpf::helpers::bpf_clone_redirect;
use overlay_common::capture::Place;
use overlay_common::conntrack::{Kind, Scratch, tcp};
use overlay_common::counters::{DropReason, Stat};
use overlay_common::layout::PortEntry;
use overlay_common::redispatch::{Handshakes as _, TRACED_SEQUENCE, UNDECIDED};
use overlay_common::source_port::Socket;
use overlay_common::verdict::{Tables, Verdict, resend_then};
use overlay_common::wire::{
    ETH_LEN, ETH_P_IP, ETH_P_IPV6, Family, IPV4_LEN, IPV6_LEN, OUTER_V4_LEN, mac_eq, put_word, word,
};
use overlay_common::{ingress, punt};

use crate::conntrack::with_parsed;
use crate::internal_error::internal_error;
use crate::maps::{Maps, counted};
use crate::packet::{Packet, Skb};
use crate::segment::{self, ACKNOWLEDGEMENT_AT, SEQUENCE_AT};
use crate::stages::balance::{self, Answered, Balanced};
use crate::stages::decapsulate::Decap as _;
use crate::stages::punt::detour;
use crate::stages::{capture, discard, encapsulate, policy};
use crate::verifier::{Decided, Decision, Vacant, global_function};
use crate::{handshakes, sockets};

/// The offset of the byte before the flags in a TCP header.
const BEFORE_FLAGS_AT: usize = 12;
/// What `dev_queue_xmit` returns on a link without carrier.
const NET_XMIT_CN: i32 = 2;
const EINVAL: i32 = 22;
const ENETDOWN: i32 = 100;

/// What has become of a frame that came back over the punt link.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
enum Turned {
    /// The task has it.
    Delivered,
    /// It is a segment from the port now.
    Segment,
    /// It is a SYN to a service now.
    Syn,
    /// It is a reset for the port now.
    Refused,
    /// Its connection has ended or gone on meanwhile.
    Late,
    /// The kernel refused to change it.
    Failed,
}

/// Whether the frame may be a SYN. Every frame for a task comes here, so this only reads two fields.
#[inline(always)]
pub fn may_be_syn<P: Packet>(packet: &P) -> bool {
    let flags = match packet.load(ETH_LEN - 2).map(u16::from_be_bytes) {
        Some(ETH_P_IP) => packet.load(ETH_LEN + IPV4_LEN + BEFORE_FLAGS_AT),
        Some(ETH_P_IPV6) => packet.load(ETH_LEN + IPV6_LEN + BEFORE_FLAGS_AT),
        _ => return false,
    };
    flags.is_some_and(|[_, flags]| flags & (tcp::SYN | tcp::ACK | tcp::RST) == tcp::SYN)
}

global_function!(
    /// Whether the frame is a SYN for the task behind `port`, and finds no socket in its namespace.
    pub fn lacks_listener<P: Hook>(packet: &mut P, vni: u32, port: u32) -> bool {
        let lacks = with_parsed(packet, vni, |packet, scratch| {
            scratch.select(port, Kind::INGRESS);
            is_syn_for_task(scratch)
                && Maps.may_redispatch()
                && sockets::find_socket(packet, scratch) == Socket::None
                && sockets::has_namespace(port)
        });
        lacks == Some(true)
    }

    /// Drops a frame that the filter of `port` has parsed and refused. It has `at` bytes of outer headers. If a policy
    /// has denied a SYN to a task, the client's host gets a [denial](tcp::DENIAL), and counts no failure.
    pub fn deny<P: Hook>(packet: &mut P, reason: DropReason, at: u32, port: u32) -> i32 {
        let dropped = discard::drop_frame(packet, reason, false);
        let is_told = Maps.with_scratch(|scratch| is_syn_for_task(scratch));
        if reason != DropReason::Policy || is_told != Some(true) {
            return dropped;
        }
        let family = if at == OUTER_V4_LEN as u32 {
            Family::V4
        } else {
            Family::V6
        };
        match packet.decap(family) {
            Ok(()) => detour(packet, punt::Kind::ToRedispatch, port),
            Err(_) => dropped,
        }
    }
);

#[inline(always)]
fn is_syn_for_task(scratch: &Scratch) -> bool {
    let is_real = scratch.packet.is_syn() && scratch.packet.tcp_sequence() != TRACED_SEQUENCE;
    is_real && ingress::is_for_task(&Maps, scratch)
}

/// Carries out [`Verdict::Redispatch`], or with `is_offer` [`Verdict::Offer`]. The steps are separate
/// functions that the program calls itself, because the stack has no room for a frame in between.
#[inline(always)]
pub fn resend(
    packet: &mut Skb,
    (port, is_offer): (u32, bool),
    decision: &mut Decision<'_>,
) -> Result<i32, DropReason> {
    let vni = Maps.port(port).ok_or(DropReason::UnknownPort)?.vni;
    let turned = match is_offer {
        true => ovl_offer(packet.ctx, vni, port),
        false => ovl_redispatch(packet.ctx, vni, port),
    };
    match turned {
        Turned::Delivered => return Ok(TC_ACT_STOLEN),
        Turned::Refused => return packet.redirect(port),
        Turned::Late => return Err(DropReason::LateAnswer),
        Turned::Failed => return Err(DropReason::Helper),
        Turned::Segment => {
            let aliased = crate::ingress::entrance(packet, vni, port)
                .is_some_and(|entrance| entrance.aliased);
            crate::ingress::restore_port(packet, port, aliased)?;
        }
        Turned::Syn => {
            let balanced = balance::balance(packet, vni, port);
            balanced.result()?;
            if balanced == Balanced::Back {
                return packet.redirect(port);
            } else if balanced == Balanced::Turned {
                return Ok(detour(packet, punt::Kind::ToRedispatch, port));
            }
            if Maps.port(port).is_some_and(|entry| entry.is_policed()) {
                policy::filter_from(packet, vni, port).result()?;
            }
        }
    }
    decision.revise(|slot| decide(packet, port, slot));
    let verdict = decision.verdict()?;
    let (ifindex, policed, is_entering) = match *verdict {
        Verdict::Switch {
            ifindex, policed, ..
        } => (ifindex, policed, false),
        Verdict::Enter {
            ifindex, policed, ..
        } => (ifindex, policed, true),
        _ => return encapsulate::send(packet, verdict),
    };
    if policed != 0 {
        policy::filter_to(packet, 0, vni, ifindex).result()?;
    }
    if is_entering {
        crate::ingress::track_ingress(packet, vni, ifindex, true).result()?;
    }
    // Linux 6.1's verifier would lose `is_offer` during the decision: see `Call`.
    if may_be_syn(packet) {
        capture::goes(packet, Place::Delivered, ifindex);
        return Ok(detour(packet, punt::Kind::ToOffer, ifindex));
    }
    match balance::restore_vip(packet, vni, ifindex)? {
        Answered::To(port) => counted(packet.redirect(port), Stat::Switched),
        Answered::Done(action) => Ok(action),
    }
}

#[inline(never)]
fn decide<'s>(packet: &Skb, port: u32, slot: Vacant<'s>) -> Decided<'s> {
    let hash = Maps.with_scratch(|scratch| word(&scratch.flow.ports, 0));
    resend_then(packet, &Maps, (port, hash.unwrap_or(0)), |verdict| {
        slot.write(verdict)
    })
}

/// Turns a frame for `port` as [`Verdict::Redispatch`] says. This is a global function: see
/// [`global_function`](crate::verifier::global_function).
// SAFETY: nothing else has this name.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn ovl_redispatch(ctx: *mut __sk_buff, vni: u32, port: u32) -> Turned {
    turn(&mut Skb::new(ctx), vni, |packet, scratch| {
        let parsed = &scratch.packet;
        let is_clients = |entry: &PortEntry| mac_eq(&entry.mac, scratch.src_mac());
        if parsed.is_syn() && Maps.port(port).is_some_and(is_clients) {
            return refuse(packet, scratch).map(|_| Turned::Refused);
        } else if parsed.is_syn() {
            return reply(packet, scratch, tcp::DENIAL, (0, parsed.tcp_sequence()));
        } else if parsed.is_syn_ack() {
            return reply(packet, scratch, tcp::RST, (parsed.tcp_acknowledgement(), 0));
        }
        scratch.select_reversed(port, Kind::SERVICE);
        // SAFETY: an element's memory outlives the program's run, and any bytes are a valid handshake.
        let handshake = handshakes::get(&scratch.key).map(|handshake| unsafe { &mut *handshake });
        let Some(handshake) = handshake.filter(|handshake| handshake.winner == UNDECIDED) else {
            return Ok(Turned::Late);
        };
        // However long the frame was on its way, it must not count as a retransmission.
        handshake.sent_ms = Maps.now_ms();
        segment::answer_with(packet, &scratch.packet, &handshake.syn.0)?;
        packet.store(0, &handshake.macs[0])?;
        packet.store(6, &handshake.macs[1])?;
        packet.set_mark(handshake.mark);
        Ok(Turned::Syn)
    })
}

/// Gives a SYN to the task behind `port`. If the task's link is gone, turns it into the reset that the
/// task would have sent. This is a global function too.
// SAFETY: nothing else has this name.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn ovl_offer(ctx: *mut __sk_buff, vni: u32, port: u32) -> Turned {
    turn(&mut Skb::new(ctx), vni, |packet, scratch| {
        // Only the redirect of a clone reports what became of it.
        // SAFETY: `ctx` is the program's own context; no packet pointer is held.
        let status = unsafe { bpf_clone_redirect(packet.ctx, port, 0) } as i32;
        if status != NET_XMIT_CN && status != -EINVAL && status != -ENETDOWN {
            return Ok(Turned::Delivered);
        }
        refuse(packet, scratch)
    })
}

/// Turns the parsed SYN into the reset that refuses it (RFC 9293 section 3.10.7.1).
#[inline(always)]
fn refuse(packet: &mut Skb, scratch: &Scratch) -> Result<Turned, DropReason> {
    let syn = &scratch.packet;
    let next = syn.tcp_sequence().wrapping_add(syn.tcp_data_len() + 1);
    reply(packet, scratch, tcp::RST | tcp::ACK, (0, next))
}

/// Turns the parsed segment into one for its sender, with these flags, sequence and acknowledgement number.
#[inline(always)]
fn reply(
    packet: &mut Skb,
    scratch: &Scratch,
    flags: u8,
    numbers: (u32, u32),
) -> Result<Turned, DropReason> {
    let header = segment::new_header(flags).ok_or_else(|| internal_error!())?;
    put_word(header, 0, word(&scratch.flow.ports, 0).rotate_left(16));
    put_word(header, SEQUENCE_AT, numbers.0.to_be());
    put_word(header, ACKNOWLEDGEMENT_AT, numbers.1.to_be());
    segment::answer_with(packet, &scratch.packet, header)?;
    packet.store(0, scratch.src_mac())?;
    packet.store(6, scratch.dst_mac())?;
    Ok(Turned::Segment)
}

/// Removes the punt link's headers, and calls `then` with the parsed frame.
#[inline(always)]
fn turn(
    packet: &mut Skb,
    vni: u32,
    then: impl FnOnce(&mut Skb, &mut Scratch) -> Result<Turned, DropReason>,
) -> Turned {
    if packet.decap(Family::V4).is_err() {
        return Turned::Failed;
    }
    match with_parsed(packet, vni, then) {
        Some(Ok(turned)) => turned,
        _ => Turned::Failed,
    }
}
