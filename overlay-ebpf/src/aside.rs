//! Actions that most frames don't need. They are global functions, so that the verifier has less to
//! check: see [`global_functions`].

use overlay_common::capture::Place;
use overlay_common::conntrack::{self, Scratch};
use overlay_common::counters::{DropReason, Stat};
use overlay_common::echo;
use overlay_common::ingress::Entrance;
use overlay_common::layout::{Config, MARK_UNFILTERED};
use overlay_common::outer::OuterV4;
use overlay_common::policy::{self, Direction, Passage};
use overlay_common::punt::{self, Kind, Reason};
use overlay_common::source_port::{self, Socket};
use overlay_common::verdict::neighbour::{arp_reply, nd_reply};
use overlay_common::verdict::{self, Tables};
use overlay_common::wire::{
    ETH_LEN, ETH_P_IP, Family, Mac, OUTER_V4_LEN, OUTER_V6_LEN, PROTO_TCP, UDP_LEN, VXLAN_LEN,
};

use crate::capture::{self, Mirror};
use crate::conntrack::Admission;
use crate::crypt::{self, Crypt};
use crate::decap::Decap;
use crate::encap::{Encap, Kept};
use crate::internal_error::internal_error;
use crate::maps::{Maps, lent};
use crate::nat::{self, End, Rewrite};
use crate::packet::{Buffer, Packet, global_functions};
use crate::sockets::Kernel;
use crate::time_wait::{self, Refusal};
use crate::underlay::{self, Underlaid};
use crate::{
    done, drop_frame, ended, ingress, ipsec, log, monitor, redispatch, segment, service, sockets,
};

/// See [`names::SINGLE_UDP`](overlay_common::layout::names::SINGLE_UDP).
// SAFETY: nothing else has this name.
#[unsafe(no_mangle)]
static OVL_SINGLE_UDP: u8 = 0;

/// Everything that hooks can do with a frame.
pub trait Hook: Encap + Decap + Rewrite + Mirror + Crypt + Underlaid + Refusal {}
impl<P: Encap + Decap + Rewrite + Mirror + Crypt + Underlaid + Refusal> Hook for P {}

/// What has become of a frame to a VIP.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum Balanced {
    /// It is addressed to a backend now.
    Sent,
    /// It goes back to its sender, which is the backend itself.
    Back,
    /// It is unchanged, because there is no backend, or because it isn't part of a connection.
    No,
    /// It is the sender's refusal of its own connection, which goes to another backend.
    Refused,
    /// See [`DropReason::LateAnswer`].
    Late,
    /// It is a SYN whose task is gone, and which no other may have.
    Gone,
    /// The kernel refused to change it.
    Failed,
    /// See [`DropReason::ConntrackFull`].
    Full,
    /// See [`DropReason::ConntrackQuota`].
    OverQuota,
}

impl Balanced {
    /// Converts the result of balancing a frame.
    #[inline(always)]
    fn of(result: Result<Balanced, DropReason>) -> Balanced {
        match result {
            Ok(balanced) => balanced,
            Err(DropReason::ConntrackFull) => Balanced::Full,
            Err(DropReason::ConntrackQuota) => Balanced::OverQuota,
            Err(DropReason::UnknownDestination) => Balanced::Gone,
            Err(_) => Balanced::Failed,
        }
    }

    /// The reason, if the frame must be dropped.
    #[inline(always)]
    pub fn result(self) -> Result<(), DropReason> {
        match self {
            Balanced::Sent | Balanced::Back | Balanced::No | Balanced::Refused => Ok(()),
            Balanced::Late => Err(DropReason::LateAnswer),
            Balanced::Gone => Err(DropReason::UnknownDestination),
            Balanced::Failed => Err(DropReason::Helper),
            Balanced::Full => Err(DropReason::ConntrackFull),
            Balanced::OverQuota => Err(DropReason::ConntrackQuota),
        }
    }
}

global_functions! {
    pub trait Aside: Hook;

    /// Hands the frame to the agent over the punt link, as VXLAN, and marked with where it came
    /// from.
    fn hand_over(packet: &mut P, kind: Kind, reason: Reason, vni: u32) -> i32 {
        let handed = punt(packet, kind, reason, vni);
        ended(packet, handed)
    }

    /// Sends a frame over the punt link and back that has outer headers for a VTEP, but that the
    /// kernel doesn't know to be tunnelled. On this way, super-packets are segmented, and checksums
    /// computed.
    fn have_cut(packet: &mut P) -> i32 {
        let sent = mark(packet, Kind::ToVtep, Some(Reason::CantEncap))
            .and_then(|config| done(packet.redirect(config.punt_ifindex), Stat::Encapsulated));
        ended(packet, sent)
    }

    /// Gives a frame with outer headers to a crypt worker. If no worker runs, the frame is lost,
    /// because it must not be sent in any other way.
    fn to_crypt(packet: &mut P, kind: Kind) -> i32 {
        let given = Maps.config().ok_or(DropReason::NoAgent).and_then(|config| {
            if is_to_be_cut(packet, kind) {
                mark(packet, kind, None)?;
                return packet.redirect(config.punt_ifindex);
            }
            crypt::enqueue(packet, kind)?;
            let stat = if matches!(kind, Kind::ToSeal) { Stat::ToSeal } else { Stat::ToOpen };
            done(packet.to_workers(config), stat)
        });
        given.unwrap_or_else(|reason| drop_frame(packet, reason, true))
    }

    /// See [`Underlaid::route`]. Returns [`Packet::DROP`] if that fails.
    fn route_by_kernel(packet: &mut P, ifindex: u32) -> i32 {
        packet.route(ifindex).unwrap_or(P::DROP)
    }

    /// See [`underlay::needs_lease`].
    fn needs_lease(packet: &mut P) -> bool {
        underlay::needs_lease(packet)
    }

    /// See [`underlay::needs_ipsec`].
    fn needs_ipsec(packet: &mut P, is_sent: bool) -> bool {
        underlay::needs_ipsec(packet, is_sent)
    }

    /// See [`Underlaid::resend_by_stack`].
    fn to_ipsec(packet: &mut P) -> i32 {
        let sent = packet.resend_by_stack();
        ended(packet, sent)
    }

    /// See [`underlay::is_on_path`].
    fn is_on_path(packet: &mut P) -> bool {
        underlay::is_on_path(packet)
    }

    /// Makes the kernel take the outer headers of a decrypted super-packet for mere bytes. As it
    /// doesn't know that the packet is tunnelled, it would look for the flow in them when it
    /// segments the frame on its way to the agent.
    fn hide_outer(packet: &mut P, family: Family) -> bool {
        let hidden = match family {
            Family::V4 => lead_again::<P, OUTER_V4_LEN>(packet, family),
            Family::V6 => lead_again::<P, OUTER_V6_LEN>(packet, family),
        };
        hidden.is_ok()
    }

    /// Answers an ARP request. `mac` is the MAC of the requested address, as a [`number`].
    fn answer_arp(packet: &mut P, mac: u64) -> i32 {
        let mut room = Buffer::new();
        let answered = match packet.fill(0, &mut room) {
            Some(frame) => {
                arp_reply(frame, &mac_of(mac));
                packet.store(0, frame)
            }
            None => Err(DropReason::Truncated),
        };
        reply(packet, answered, Place::Delivered, Stat::ArpReplies)
    }

    /// Answers a neighbour solicitation, likewise.
    fn answer_nd(packet: &mut P, mac: u64) -> i32 {
        let mut room = Buffer::new();
        let answered = match packet.fill(0, &mut room) {
            Some(frame) => {
                nd_reply(frame, &mac_of(mac));
                packet.store(0, frame)
            }
            None => Err(DropReason::Truncated),
        };
        reply(packet, answered, Place::Delivered, Stat::NdReplies)
    }

    /// Answers an echo request. `unsound` means that it is a checksum probe with a wrong checksum,
    /// which the answer must report.
    fn answer_echo(packet: &mut P, family: Family, unsound: bool) -> i32 {
        let mut answered = turn_echo(packet, family);
        if answered.is_ok() && unsound {
            answered = say_unsound(packet, family);
        }
        reply(packet, answered, Place::Left, Stat::EchoReplies)
    }

    /// Applies the filter of `port` to a frame for it. Its Ethernet header is at `at`.
    fn filter_to(packet: &mut P, at: u32, vni: u32, port: u32) -> Admission {
        let passage = policy::filter(packet, at as usize, &Maps, (vni, port), Direction::Ingress);
        Admission::of(passage.map(drop))
    }

    /// Applies the filter of `port` to a frame from it.
    fn filter_from(packet: &mut P, vni: u32, port: u32) -> Admission {
        let passage = policy::filter(packet, 0, &Maps, (vni, port), Direction::Egress);
        if passage == Ok(Passage::ViaHost) {
            packet.set_mark(MARK_UNFILTERED);
        }
        Admission::of(passage.map(drop))
    }

    /// See [`monitor::report`].
    fn report_drop(packet: &mut P, reason: u32, is_encapsulated: bool) -> u32 {
        monitor::report(packet, reason, is_encapsulated);
        0
    }

    /// See [`Frame::audit`](verdict::Frame::audit).
    fn audit_flow(packet: &mut P, scratch: *mut Scratch, at: u32, is_egress: bool) -> u32 {
        if lent(scratch).is_some_and(|scratch| crate::policy::audit(scratch, is_egress)) {
            packet.report_drop(DropReason::PolicyAudit as u32, at != 0);
        }
        0
    }

    /// See [`conntrack::parse`].
    fn parse_flow(packet: &mut P, scratch: *mut Scratch, at: u32, vni: u32) -> u32 {
        if let Some(scratch) = lent(scratch) {
            conntrack::parse(packet, &Maps, scratch, at as usize, vni);
        }
        0
    }

    /// See [`ingress::enter`].
    fn track_ingress(packet: &mut P, vni: u32, port: u32, local: bool) -> Admission {
        Admission::of(ingress::enter(packet, vni, port, local))
    }

    /// See [`verdict::entrance`]. Returns the router's MAC as a [`number`], or 0. [`ALIASED`] and
    /// [`REFUSED`] may be set in it.
    fn find_entrance(packet: &mut P, vni: u32, port: u32) -> u64 {
        let entrance = verdict::entrance(packet, &Maps, vni, port);
        entrance.map_or(0, |Entrance { mac, aliased, refused }| {
            number(mac) | (u64::from(aliased) * ALIASED) | (u64::from(refused) * REFUSED)
        })
    }

    /// See [`time_wait::save_syn`]. Returns whether the SYN was saved.
    fn save_syn(packet: &mut P, scratch: *mut Scratch, port: u32) -> bool {
        lent(scratch).is_some_and(|scratch| time_wait::save_syn(packet, scratch, port).is_some())
    }

    /// See [`Refusal::repeat_syn`].
    fn reopen(packet: &mut P, port: u32) -> i32 {
        let sent = packet.repeat_syn(port);
        ended(packet, sent)
    }

    /// See [`ingress::restore_port`]. Returns false if that fails.
    fn restore_port(packet: &mut P, port: u32) -> bool {
        ingress::restore_port(packet, port).is_ok()
    }

    /// See [`nat::translate`]. Returns false if the kernel refused to change the frame.
    fn translate(packet: &mut P, scratch: *mut Scratch, end: End) -> bool {
        lent(scratch).is_some_and(|scratch| nat::translate(packet, scratch, end).is_ok())
    }

    /// See [`service::balance`].
    fn balance(packet: &mut P, vni: u32, port: u32) -> Balanced {
        Balanced::of(service::balance(packet, vni, port))
    }

    /// See [`service::steer`].
    fn steer(packet: &mut P, router: u32) -> Balanced {
        Balanced::of(service::steer(packet, router))
    }

    /// See [`service::answer`]. Returns 0 if the kernel refused to change the frame.
    fn answer(packet: &mut P, vni: u32, port: u32) -> u32 {
        service::answer(packet, vni, port).unwrap_or(0)
    }

    /// Copies the parsed SYN's header to `scratch.handshake`. Returns false if it is truncated.
    fn copy_syn(packet: &mut P, scratch: *mut Scratch) -> bool {
        lent(scratch).is_some_and(|Scratch { packet: parsed, handshake, .. }| {
            segment::copy_header(packet, parsed, &mut handshake.syn).is_some()
        })
    }

    /// See [`redispatch::lacks_listener`].
    fn lacks_listener(packet: &mut P, vni: u32, port: u32) -> bool {
        redispatch::lacks_listener(packet, vni, port)
    }

    /// See [`redispatch::detour`].
    fn detour(packet: &mut P, kind: Kind, port: u32) -> i32 {
        let sent = redispatch::detour(packet, kind, port);
        ended(packet, sent)
    }

    /// See [`service::note_redirected`].
    fn redirected(packet: &mut P, vni: u32) -> Admission {
        Admission::of(service::note_redirected(packet, vni))
    }

    /// See [`service::translate_direct`].
    fn translate_direct(packet: &mut P, vni: u32) -> Admission {
        Admission::of(service::translate_direct(packet, vni))
    }

    /// See [`sockets::find`].
    fn find_socket(packet: &mut P, scratch: *mut Scratch) -> Socket {
        lent(scratch).map_or(Socket::None, |scratch| sockets::find(packet.context(), scratch))
    }

    /// See [`source_port::find_free`].
    fn find_free_port(packet: &mut P, scratch: *mut Scratch, port: u32) -> bool {
        lent(scratch).is_some_and(|scratch| source_port::find_free(&Maps, &Kernel(packet), scratch, port))
    }

    /// Copies the frame for `overlay-dp capture`, if somebody still captures.
    fn copy(packet: &mut P, place: Place, ifindex: u32, detail: u32) -> u32 {
        capture::copy(packet, place, ifindex, detail);
        0
    }
}

/// A bit that no MAC's [`number`] has. It stands for [`Entrance::aliased`].
pub const ALIASED: u64 = u64::from_ne_bytes([0, 0, 0, 0, 0, 0, 1, 0]);
/// Another such bit, for [`Entrance::refused`].
pub const REFUSED: u64 = ALIASED << 1;

/// A MAC as a number, to be an argument of a global function.
#[inline(always)]
pub fn number([a, b, c, d, e, f]: Mac) -> u64 {
    u64::from_ne_bytes([a, b, c, d, e, f, 0, 0])
}

/// The MAC from such a number.
#[inline(always)]
pub fn mac_of(number: u64) -> Mac {
    let [a, b, c, d, e, f, _, _] = number.to_ne_bytes();
    [a, b, c, d, e, f]
}

#[inline(always)]
fn punt<P: Aside>(packet: &mut P, kind: Kind, reason: Reason, vni: u32) -> Result<i32, DropReason> {
    if matches!(reason, Reason::TooBig) && packet.total_len() > punt::TOO_BIG_KEEP {
        packet.resize(punt::TOO_BIG_KEEP)?;
    }
    let has_outer = !matches!(kind, Kind::FromPort);
    let is_decrypted = matches!(kind, Kind::FromOpened) || packet.ifindex() == ipsec::device();
    if is_decrypted && packet.gso_size() != 0 {
        let ethertype = packet.load(ETH_LEN - 2).ok_or(DropReason::Truncated)?;
        let family = match u16::from_be_bytes(ethertype) {
            ETH_P_IP => Family::V4,
            _ => Family::V6,
        };
        if !packet.hide_outer(family) {
            return Err(DropReason::Helper);
        }
    }
    fits(packet, if has_outer { 0 } else { OUTER_V4_LEN })?;
    let config = if has_outer {
        mark(packet, kind, Some(reason))?
    } else {
        let config = Maps.config().ok_or(DropReason::UnknownPort)?;
        let marker = punt::encode(kind, Some(reason), packet.ifindex(), ETH_P_IP);
        packet.prepend(&OuterV4::punted(config, marker, vni))?;
        config
    };
    log::punted(reason, packet.ifindex(), vni);
    done(packet.redirect(config.punt_ifindex), Stat::Punted)
}

/// Removes the outer headers and adds them again, which makes them mere bytes to the kernel.
#[inline(always)]
fn lead_again<P: Hook, const N: usize>(packet: &mut P, family: Family) -> Result<(), DropReason> {
    let mut room = Buffer::<N>::new();
    let outer = packet.fill(0, &mut room).ok_or(DropReason::Truncated)?;
    packet.decap(family)?;
    packet.prepend(&Kept(outer))
}

/// Whether a frame with outer headers must be segmented before a crypt worker can have it: if it is
/// a UDP super-packet, and packet sockets don't support these.
#[inline(always)]
fn is_to_be_cut<P: Packet>(packet: &P, kind: Kind) -> bool {
    // SAFETY: this constant is set before the program is loaded. The read is volatile, because the
    // compiler must not assume the value from above.
    let single_udp = unsafe { (&raw const OVL_SINGLE_UDP).read_volatile() } != 0;
    if packet.gso_size() == 0 || !single_udp {
        return false;
    }
    // ESP packets are in UDP.
    !matches!(kind, Kind::ToSeal)
        || match packet.load(ETH_LEN - 2).map(u16::from_be_bytes) {
            Some(ETH_P_IP) => !is_tcp(packet, OUTER_V4_LEN),
            _ => !is_tcp(packet, OUTER_V6_LEN),
        }
}

/// Whether the inner frame, which starts at `at`, contains TCP.
#[inline(always)]
fn is_tcp<P: Packet>(packet: &P, at: usize) -> bool {
    match packet.load(at + ETH_LEN - 2).map(u16::from_be_bytes) {
        Some(ETH_P_IP) => matches!(packet.load(at + ETH_LEN + 8), Some([_, PROTO_TCP])),
        _ => matches!(packet.load(at + ETH_LEN + 6), Some([PROTO_TCP, _])),
    }
}

/// Checks that the punt link can carry the frame with `room` more bytes in front. Super-packets are
/// segmented there, so the size of their segments counts.
#[inline(always)]
pub fn fits<P: Packet>(packet: &P, room: usize) -> Result<(), DropReason> {
    /// More than all headers in front of a GSO segment's payload, including those of a tunnel
    /// inside.
    const SEGMENT_HEADERS: u32 = 192;
    const LARGEST: u32 = punt::MTU + ETH_LEN as u32;

    let len = match packet.gso_size() {
        0 => packet.total_len(),
        segment => segment + SEGMENT_HEADERS,
    };
    if len + room as u32 > LARGEST {
        return Err(DropReason::PuntTooBig);
    }
    Ok(())
}

/// Writes a marker over the outer Ethernet addresses. The EtherType remains that of the outer
/// headers.
#[inline(always)]
pub fn mark<P: Packet>(
    packet: &mut P,
    kind: Kind,
    reason: Option<Reason>,
) -> Result<&'static Config, DropReason> {
    let config = Maps.config().ok_or(DropReason::NoAgent)?;
    let marker = punt::encode(kind, reason, packet.ifindex(), ETH_P_IP);
    let addresses: &[u8; 12] = marker.first_chunk().ok_or_else(|| internal_error!())?;
    packet.store(0, addresses)?;
    Ok(config)
}

/// Sends an answer back on the interface on which the request came in.
#[inline(always)]
fn reply<P: Aside>(
    packet: &mut P,
    answered: Result<(), DropReason>,
    place: Place,
    stat: Stat,
) -> i32 {
    let ifindex = packet.ifindex();
    let sent = answered.and_then(|()| {
        capture::goes(packet, place, ifindex);
        // This can't be XDP_TX: on a veth, such frames are stuck in the other end's ring, unless
        // that end has an XDP program of its own.
        done(packet.redirect(ifindex), stat)
    });
    ended(packet, sent)
}

/// Turns an echo request into its answer.
#[inline(always)]
fn turn_echo<P: Packet>(packet: &mut P, family: Family) -> Result<(), DropReason> {
    exchange::<P, 6>(packet, 0)?;
    let outer_len = match family {
        Family::V4 => {
            exchange::<P, 4>(packet, ETH_LEN + 12)?;
            OUTER_V4_LEN
        }
        Family::V6 => {
            exchange::<P, 16>(packet, ETH_LEN + 8)?;
            OUTER_V6_LEN
        }
    };
    exchange::<P, 2>(packet, outer_len - VXLAN_LEN - UDP_LEN)?;
    exchange::<P, 2>(packet, outer_len)
}

/// Makes the answer to a checksum probe say that the checksum was wrong. The answer itself gets
/// none.
#[inline(always)]
fn say_unsound<P: Packet>(packet: &mut P, family: Family) -> Result<(), DropReason> {
    let outer_len = family.outer_len();
    packet.store(outer_len - VXLAN_LEN - 2, &[0; 2])?;
    packet.store(outer_len, &echo::UNSOUND)
}

/// Exchanges two adjacent fields of `N` bytes each. The first one is at `at`.
#[inline(always)]
pub fn exchange<P: Packet, const N: usize>(packet: &mut P, at: usize) -> Result<(), DropReason> {
    let (mut first, mut second) = (Buffer::<N>::new(), Buffer::<N>::new());
    let first = packet.fill(at, &mut first).ok_or(DropReason::Truncated)?;
    let second = packet
        .fill(at + N, &mut second)
        .ok_or(DropReason::Truncated)?;
    packet.store(at, second)?;
    packet.store(at + N, first)
}
