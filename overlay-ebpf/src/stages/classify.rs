//! Checks a frame's source, and looks up its destination. The result is a [`Verdict`].
//!
//! The decisions themselves are in [`overlay_common::verdict`], which the agent and the tests run too. Here each
//! becomes a BPF function of its own, so that the later stages reuse its part of the stack.

use overlay_common::verdict::{self, Leaving, Verdict, Way};

use crate::maps::Maps;
use crate::packet::Packet;
use crate::verifier::{Decided, Decision, Vacant};

/// Decides about a container's frame. That includes the sender's egress policies and rate limit.
#[inline(never)]
pub fn from_port<'s, P: Packet>(packet: &P, slot: Vacant<'s>) -> Decided<'s> {
    verdict::from_port_then(packet, &Maps, packet.ifindex(), |verdict| {
        slot.write(verdict)
    })
}

/// Decides about a packet from the underlay.
#[inline(never)]
pub fn from_uplink<'s, P: Packet>(packet: &P, slot: Vacant<'s>) -> Decided<'s> {
    verdict::from_uplink_then(packet, &Maps, Way::Clear, |verdict| slot.write(verdict))
}

/// Decides about a packet from the underlay that a crypt worker has decrypted.
#[inline(never)]
pub fn decrypted<'s, P: Packet>(packet: &P, slot: Vacant<'s>) -> Decided<'s> {
    verdict::from_uplink_then(packet, &Maps, Way::Sealed, |verdict| slot.write(verdict))
}

/// Decides about a frame from the agent, by its marker.
#[inline(never)]
pub fn from_agent<'s, P: Packet>(packet: &P, slot: Vacant<'s>) -> Decided<'s> {
    verdict::from_agent_then(packet, &Maps, |verdict| slot.write(verdict))
}

/// Chooses the router for a frame that leaves its network: this host's, or the one that its connection came through.
#[inline(always)]
pub fn choose_router<P: Packet>(packet: &P, decision: &mut Decision<'_>) {
    if let Ok(&Verdict::Leave(leaving)) = decision.verdict() {
        decision.revise(|slot| leave(packet, &leaving, slot));
    }
}

#[inline(never)]
fn leave<'s, P: Packet>(packet: &P, leaving: &Leaving, slot: Vacant<'s>) -> Decided<'s> {
    verdict::leave_then(packet, &Maps, leaving, |verdict| slot.write(verdict))
}
