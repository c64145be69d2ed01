//! Conntrack entries in which the agent describes a container's UDP sockets.
//!
//! Ports without a filter aren't tracked. So the first datagram that a new filter sees may be a reply
//! in an older flow. For [`WINDOW`] seconds, these templates give new entries their [`Certainty`]:
//!
//! | key | written | meaning |
//! |---|---|---|
//! | [`port`] | before the filter | `UNRECORDED`: the sockets are being read, and no flow gets an entry |
//! | [`port`] | after the others | `UNKNOWN`: the window has begun |
//! | [`socket`] | for each socket and kind | `LIKELY` if the kind fits it, `UNKNOWN` if the other does, else `UNRECORDED` |
//! | [`address`] | for each address | other UDP sockets at this address are younger than the filter |
//!
//! A flow that none of them describes is forwarded by the container, or of another protocol.
//! Templates expire like answered flows.

use super::{Direction, EPHEMERAL, Subject};
use crate::conntrack::{Certainty, Conntrack, Key, Kind, Scratch};
use crate::wire::{Ip16, PROTO_UDP, copy_ip, half, put_half, zero_ip};

/// A flow that has been silent for so many seconds has ended, like an unanswered one in Linux.
pub const WINDOW: u32 = 30;
/// No frame has this VNI, so no flow has a template's key.
const NO_VNI: u32 = u32::MAX;

/// Makes `key` that of the template for the port with this ifindex.
#[inline(always)]
pub fn port(key: &mut Key, ifindex: u32) {
    (key.port, key.kind) = (ifindex, Kind::OPENED);
    (key.flow.vni, key.flow.protocol) = (NO_VNI, 0);
    (key.flow.src, key.flow.dst) = (zero_ip(), zero_ip());
    key.flow.ports = [0; 4];
}

/// Makes `key` that of the template for flows of `kind` at the container's UDP port `local`.
#[inline(always)]
pub fn socket(key: &mut Key, ifindex: u32, kind: Kind, local: u16) {
    port(key, ifindex);
    (key.kind, key.flow.protocol) = (kind, PROTO_UDP.into());
    put_half(&mut key.flow.ports, 0, local.to_be());
}

/// Makes `key` that of the template for one of the container's addresses.
#[inline(always)]
pub fn address(key: &mut Key, ifindex: u32, local: &Ip16) {
    port(key, ifindex);
    key.flow.protocol = PROTO_UDP.into();
    copy_ip(&mut key.flow.src, local);
}

/// How sure it is that the parsed frame, whose flow has no entry, is the first of that flow. Returns
/// `None` while the agent reads the sockets. Overwrites the key and the entry.
#[inline(always)]
pub(super) fn of_new_flow<C: Conntrack>(
    table: &C,
    scratch: &mut Scratch,
    direction: Direction,
) -> Option<Certainty> {
    port(&mut scratch.key, scratch.policy.port);
    if !table.find(scratch) {
        return Some(Certainty::CERTAIN);
    }
    if scratch.entry.state.certainty() == Certainty::UNRECORDED {
        return None;
    }
    if table.now().wrapping_sub(scratch.entry.last_seen) as i32 > WINDOW as i32 {
        return Some(Certainty::CERTAIN);
    }
    match of_socket(table, scratch, direction.kind(), direction) {
        Some(Certainty::LIKELY) if is_from_client(scratch, direction) => {
            return Some(Certainty::LIKELY);
        }
        Some(_) => return Some(Certainty::UNKNOWN),
        None => {}
    }
    let local = match direction {
        Direction::Ingress => &scratch.flow.dst,
        Direction::Egress => &scratch.flow.src,
    };
    address(&mut scratch.key, scratch.policy.port, local);
    Some(match is_udp(scratch) && table.find(scratch) {
        true => Certainty::CERTAIN,
        false => Certainty::UNKNOWN,
    })
}

/// The template for flows of `kind` at the socket of the parsed frame, which travels in `direction`.
/// Overwrites the key and the entry.
#[inline(always)]
fn of_socket<C: Conntrack>(
    table: &C,
    scratch: &mut Scratch,
    kind: Kind,
    direction: Direction,
) -> Option<Certainty> {
    let local = u16::from_be(match direction {
        Direction::Ingress => half(&scratch.flow.ports, 2),
        Direction::Egress => half(&scratch.flow.ports, 0),
    });
    socket(&mut scratch.key, scratch.policy.port, kind, local);
    (is_udp(scratch) && table.find(scratch)).then_some(scratch.entry.state.certainty())
}

/// Whether a datagram to an older server socket may begin a new flow. Without this exception, a
/// server could answer nobody for [`WINDOW`] seconds after its first egress policy. Flows that the
/// container has begun through a host have their entries from the agent.
#[inline(always)]
fn is_from_client(scratch: &Scratch, direction: Direction) -> bool {
    let port = u16::from_be(half(&scratch.flow.ports, 0));
    direction == Direction::Ingress
        && (port >= EPHEMERAL || scratch.policy.query.group == Subject::OUTSIDE)
}

#[inline(always)]
const fn is_udp(scratch: &Scratch) -> bool {
    scratch.flow.protocol == PROTO_UDP as u32
}
