//! Tells the packets of the side that has begun a flow, to which rules apply, from the replies.
//!
//! An entry lets the other side's packets pass, so it must not be created by a reply that is
//! mistaken for a first packet. TCP only gets one by its SYN, or from the agent. For other protocols
//! the first packet that is seen counts, unless the flow may be [older](super::template) than the
//! port's filter.

use super::{Direction, Filter, Passage, template};
use crate::conntrack::{self, Certainty, Conntrack, Headers, Kind, Scratch, State};
use crate::counters::DropReason;

/// Whether a packet belongs to a flow, and isn't one that only its client sends.
#[inline(always)]
pub const fn may_be_reply(packet: &Headers) -> bool {
    packet.has_flow() && !packet.is_syn() && !packet.is_ping()
}

/// How sure it is that the parsed frame is a reply. Returns [`Certainty::UNKNOWN`] if the rules
/// must decide about it.
#[inline(always)]
pub fn find_reply<C: Conntrack>(
    table: &C,
    scratch: &mut Scratch,
    direction: Direction,
) -> Certainty {
    if !may_be_reply(&scratch.packet) {
        return Certainty::UNKNOWN;
    }
    let kind = direction.reversed().kind();
    scratch.select_reversed(scratch.policy.port, kind);
    if !table.find(scratch) {
        return Certainty::UNKNOWN;
    }
    let certainty = scratch.entry.state.certainty();
    if certainty == Certainty::UNKNOWN || certainty == Certainty::UNRECORDED {
        scratch.policy.is_disputed = 1;
        return Certainty::UNKNOWN;
    }
    scratch.update(table, conntrack::Direction::Reply);
    certainty
}

/// Looks up a connection whose replies have another address or port than the rules have seen: one
/// through a VIP or the host, or one from outside with an alias.
#[inline(always)]
pub fn find_translated<C: Conntrack>(
    table: &C,
    scratch: &mut Scratch,
    direction: Direction,
) -> Option<Passage> {
    let is_ingress = direction == Direction::Ingress;
    let kind = if is_ingress {
        Kind::REPLY
    } else {
        Kind::INGRESS
    };
    scratch.select(scratch.policy.port, kind);
    // An entry that only reserves a source port doesn't prove who has begun the flow.
    if !table.find(scratch) || scratch.entry.peer.is_destination_of(&scratch.key.flow) {
        return None;
    }
    Some(match is_ingress && scratch.entry.peer.is_router() {
        true => Passage::ViaHost,
        false => Passage::Direct,
    })
}

/// Tracks the flow of a packet that the rules have admitted.
///
/// TCP connections count against a quota, so they only get an entry if their replies need one.
#[inline(always)]
pub fn track<C: Conntrack>(
    table: &C,
    scratch: &mut Scratch,
    filter: &Filter,
    direction: Direction,
) -> Result<(), DropReason> {
    let packet = &scratch.packet;
    let has_free_replies = match packet.flow.is_tcp() {
        true => !filter.sets(direction.reversed()).restrict(),
        false => packet.is_icmp() && direction == Direction::Egress,
    };
    if !packet.has_header() || has_free_replies {
        return Ok(());
    }
    // The ICMP messages that get here are requests.
    let is_first = packet.is_syn() || packet.is_sctp_init() || packet.is_icmp();
    scratch.select(scratch.policy.port, direction.kind());
    if table.find(scratch) {
        let certainty = scratch.entry.state.certainty();
        if scratch.packet.is_syn() || (is_first && certainty != Certainty::CERTAIN) {
            table.remove(scratch);
        } else {
            scratch.update(table, conntrack::Direction::Original);
            return Ok(());
        }
    }
    let mut certainty = Certainty::CERTAIN;
    if !is_first {
        if scratch.flow.is_tcp() {
            return Ok(());
        }
        let Some(of_flow) = template::of_new_flow(table, scratch, direction) else {
            scratch.policy.is_uncacheable = 1;
            return Ok(());
        };
        certainty = match of_flow == Certainty::CERTAIN && scratch.policy.is_disputed != 0 {
            true => Certainty::UNKNOWN,
            false => of_flow,
        };
        scratch.select(scratch.policy.port, direction.kind());
    }
    scratch.create_from(table, State::NEW.with(certainty))
}
