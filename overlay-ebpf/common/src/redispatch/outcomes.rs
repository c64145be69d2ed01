//! Counts what becomes of new connections, and tells failures from what is no fault of the service.

use super::Handshakes;
use super::tasks::tag;
use crate::conntrack::Scratch;
use crate::layout::pod;
use crate::wire::{Family, Ip16, half};

/// What is counted for each service. A connection that is opened and has no other event until its
/// [deadline](super::Handshake::deadline_ms) is unanswered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum Event {
    /// A client has sent its first SYN.
    Opened,
    /// The first task has accepted the connection.
    Accepted,
    /// Another task has accepted it.
    Redispatched,
    /// The client was refused.
    Refused,
    /// It was refused at a port and family where the service has never accepted a connection, while the
    /// service accepts others.
    Closed,
    /// A policy has dropped its SYN.
    Denied,
    /// It has begun to be [held](super::hold). One of the other outcomes follows.
    Held,
}

impl Event {
    /// The number of events, and so of a service's counters.
    pub const COUNT: usize = 7;
}

/// A task's TCP port at which it has refused a connection.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RefusalKey {
    /// The VNI, in host order.
    pub vni: u32,
    /// The task's address.
    pub ip: Ip16,
    /// The port, in host order.
    pub port: u32,
}
pod!(RefusalKey, 24);

/// Records that `scratch.target` has accepted or refused `scratch.handshake`. Returns the connection's
/// outcome, in case this answer is its last one.
#[inline(always)]
pub fn record<T: Handshakes>(tables: &T, scratch: &Scratch, is_accepted: bool) -> Event {
    let (flow, handshake) = (&scratch.key.flow, &scratch.handshake);
    let refusal = RefusalKey {
        vni: flow.vni,
        ip: scratch.target.ip,
        port: u16::from_be(half(&flow.ports, 2)).into(),
    };
    let (port, any_port) = (port_key(scratch), any_port_key(handshake.service));
    if is_accepted {
        tables.set_served(port, true);
        tables.set_served(any_port, true);
        tables.set_outage(port, None);
    } else if !tables.is_served(port) && tables.is_served(any_port) {
        return Event::Closed;
    }
    tables.set_refusing(&refusal, !is_accepted);
    match (is_accepted, handshake.first == tag(&scratch.target.ip)) {
        (true, true) => Event::Accepted,
        (true, false) => Event::Redispatched,
        (false, _) => Event::Refused,
    }
}

/// Counts the outcome of `scratch.handshake`, unless it has had one.
#[inline(always)]
pub fn count<T: Handshakes>(tables: &T, Scratch { handshake, .. }: &Scratch, event: Event) {
    if event == Event::Refused {
        // Until the next connection is accepted, the service accepts none at all.
        tables.set_served(any_port_key(handshake.service), false);
    }
    if handshake.is_pending(tables.now_ms()) && handshake.is_denied == 0 {
        tables.count_event(handshake.service, event);
    }
}

/// The key of the selected flow's port and family. It is marked as served once a connection was accepted there.
#[inline(always)]
pub fn port_key(Scratch { key, handshake, .. }: &Scratch) -> u64 {
    let port = u16::from_be(half(&key.flow.ports, 2));
    any_port_key(handshake.service) | (Family::of(&key.flow.dst) as u64 + 1) << 16 | u64::from(port)
}

/// The key that is marked as served while a service accepts connections at any port.
#[inline(always)]
fn any_port_key(service: u32) -> u64 {
    u64::from(service) << 32
}
