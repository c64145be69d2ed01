//! Answers ARP requests, neighbour solicitations and other hosts' probes.

use overlay_common::capture::Place;
use overlay_common::counters::{DropReason, Stat};
use overlay_common::echo;
use overlay_common::verdict::neighbour::{arp_reply, nd_reply};
use overlay_common::wire::{ETH_LEN, Family, OUTER_V4_LEN, OUTER_V6_LEN, UDP_LEN, VXLAN_LEN};

use super::{capture, discard};
use crate::maps::counted;
use crate::packet::{Buffer, Packet};
use crate::verifier::{global_function, mac_of};

global_function!(
    /// Answers an ARP request. `mac` is the MAC of the requested address, as a [number](crate::verifier::number).
    pub fn answer_arp<P: Hook>(packet: &mut P, mac: u64) -> i32 {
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
    pub fn answer_nd<P: Hook>(packet: &mut P, mac: u64) -> i32 {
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
    pub fn answer_echo<P: Hook>(packet: &mut P, family: Family, unsound: bool) -> i32 {
        let mut answered = turn_echo(packet, family);
        if answered.is_ok() && unsound {
            answered = say_unsound(packet, family);
        }
        reply(packet, answered, Place::Left, Stat::EchoReplies)
    }
);

/// Sends an answer back on the interface on which the request came in.
#[inline(always)]
fn reply<P: Packet>(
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
        counted(packet.redirect(ifindex), stat)
    });
    discard::on_error(packet, sent)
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
