//! Keys and entries of the conntrack table, and the state of a connection.

use super::parser::{Headers, tcp};
use crate::layout::pod;
use crate::wire::{
    Ip16, Mac, PROTO_SCTP, PROTO_TCP, PROTO_UDP, UNSPECIFIED, copy_ip, copy_mac, half, ip_eq,
    put_half, zero_ip,
};

/// How long an entry may be idle, in seconds.
pub mod timeout {
    /// An established TCP connection: five days, and an hour to spare.
    pub const ESTABLISHED: u32 = 121 * 3600;
    /// A TCP connection that one side has closed. The other side may never send its FIN.
    pub const HALF_CLOSED: u32 = 3600;
    /// A TCP connection on which data is repeated without a response, as in Linux.
    pub const UNACKNOWLEDGED: u32 = 300;
    /// An answered flow of another protocol.
    pub const ANSWERED: u32 = 600;
    /// An unanswered flow, or a closed connection.
    pub const TRANSIENT: u32 = 120;
}

/// The packets of a connection in one direction.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct FlowKey {
    /// The VNI, in host order.
    pub vni: u32,
    /// The IP protocol.
    pub protocol: u32,
    /// Source address.
    pub src: Ip16,
    /// Destination address.
    pub dst: Ip16,
    /// Source and destination port, as on the wire. Zero if the protocol has none.
    pub ports: [u8; 4],
}
pod!(FlowKey, 44);

impl FlowKey {
    /// Whether the protocol is TCP.
    #[inline(always)]
    pub const fn is_tcp(&self) -> bool {
        self.protocol == PROTO_TCP as u32
    }

    /// Whether the protocol has ports.
    #[inline(always)]
    pub const fn has_ports(&self) -> bool {
        matches!(self.protocol as u8, PROTO_TCP | PROTO_UDP | PROTO_SCTP)
    }

    /// Copies `other` in words: see [`copy_ip`].
    #[inline(always)]
    pub fn set(&mut self, other: &FlowKey) {
        self.vni = other.vni;
        self.protocol = other.protocol;
        copy_ip(&mut self.src, &other.src);
        copy_ip(&mut self.dst, &other.dst);
        self.ports = other.ports;
    }

    /// Makes this the flow of `other`'s replies.
    #[inline(always)]
    pub fn set_reversed(&mut self, other: &FlowKey) {
        self.vni = other.vni;
        self.protocol = other.protocol;
        copy_ip(&mut self.src, &other.dst);
        copy_ip(&mut self.dst, &other.src);
        self.ports = other.ports;
        self.swap_ports();
    }

    /// Exchanges source and destination port.
    #[inline(always)]
    pub const fn swap_ports(&mut self) {
        self.ports = u32::from_ne_bytes(self.ports).rotate_left(16).to_ne_bytes();
    }
}

/// Why a connection is tracked.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Kind(u32);

impl Kind {
    /// It goes to a VIP, or has a [source port](crate::source_port) reserved. The flow is the
    /// client's, and the peer is the backend.
    pub const SERVICE: Kind = Kind(0);
    /// Its replies don't go to the client as they are. The flow is that of the replies. The peer is
    /// the [router](Peer::set_router) if the host has redirected the connection. Otherwise, it is the
    /// VIP, and the entry only leads to that of [`Kind::SERVICE`].
    pub const REPLY: Kind = Kind(1);
    /// It came from outside through a host's router, which is the peer. The flow is that of the
    /// replies. The peer has a port if the flow has an [alias](crate::ingress) in its place.
    pub const INGRESS: Kind = Kind(2);
    /// A container with policies has opened it. The flow is that container's, and there is no peer.
    pub const OPENED: Kind = Kind(3);
    /// A container with policies has accepted it. The flow is its client's, and there is no peer.
    pub const ACCEPTED: Kind = Kind(4);

    /// The number of quotas that a port has.
    pub const QUOTAS: usize = 3;

    /// The index of the quota that such connections count against. One connection may have entries
    /// of several kinds, so a single quota would count it more than once.
    #[inline(always)]
    pub const fn quota(self) -> usize {
        match self {
            Kind::ACCEPTED => Kind::OPENED.0 as usize - 1,
            _ => self.0.saturating_sub(1) as usize,
        }
    }
}

/// The key of an entry.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Key {
    /// The ifindex of the container's port. A later owner of the container's address has another
    /// one, and so inherits no entries.
    pub port: u32,
    /// Why the connection is tracked.
    pub kind: Kind,
    /// The packets, as they are before they are translated.
    pub flow: FlowKey,
}
pod!(Key, 52);

impl Key {
    /// Copies `other`: see [`FlowKey::set`].
    #[inline(always)]
    pub fn set(&mut self, other: &Key) {
        self.port = other.port;
        self.kind = other.kind;
        self.flow.set(&other.flow);
    }

    /// Makes this the key of the replies to `flow`, which goes from `port` through a VIP to
    /// `backend`.
    #[inline(always)]
    pub fn set_reply(&mut self, port: u32, flow: &FlowKey, backend: &Peer) {
        self.port = port;
        self.kind = Kind::REPLY;
        self.flow.set_reversed(flow);
        copy_ip(&mut self.flow.src, &backend.ip);
        backend.replace_port(&mut self.flow.ports, 2);
    }

    /// The reverse: makes this the key of the connection through `vip` that has these `replies`.
    #[inline(always)]
    pub fn set_service(&mut self, port: u32, replies: &FlowKey, vip: &Peer) {
        self.port = port;
        self.kind = Kind::SERVICE;
        self.flow.set_reversed(replies);
        copy_ip(&mut self.flow.dst, &vip.ip);
        vip.replace_port(&mut self.flow.ports, 0);
    }
}

/// An endpoint or VIP to which a frame is readdressed, or from which it should seem to come.
#[repr(C, align(4))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Peer {
    /// Its IP address.
    pub ip: Ip16,
    /// Its MAC.
    pub mac: Mac,
    /// In conntrack entries: the port that replaces the client's, as on the wire. 0 if the port
    /// stays the same.
    pub port: [u8; 2],
}
pod!(Peer, 24);

impl Peer {
    /// Makes this a host's router port with this MAC. It has no address here.
    #[inline(always)]
    pub fn set_router(&mut self, mac: &Mac) {
        self.ip = zero_ip();
        copy_mac(&mut self.mac, mac);
        self.port = [0; 2];
    }

    /// Whether this is a [router port](Peer::set_router).
    #[inline(always)]
    pub const fn is_router(&self) -> bool {
        ip_eq(&self.ip, &UNSPECIFIED)
    }

    /// Copies `other` in words: see [`copy_ip`].
    #[inline(always)]
    pub const fn set(&mut self, other: &Peer) {
        copy_ip(&mut self.ip, &other.ip);
        copy_mac(&mut self.mac, &other.mac);
        self.port = other.port;
    }

    /// Makes this the VIP to which `flow` goes, with the client's own port.
    #[inline(always)]
    pub const fn set_vip(&mut self, flow: &FlowKey, mac: &Mac) {
        copy_ip(&mut self.ip, &flow.dst);
        copy_mac(&mut self.mac, mac);
        put_half(&mut self.port, 0, half(&flow.ports, 0));
    }

    /// Whether a translation of `flow` to this peer changes nothing.
    #[inline(always)]
    pub const fn is_destination_of(&self, flow: &FlowKey) -> bool {
        half(&self.port, 0) == half(&flow.ports, 0) && ip_eq(&self.ip, &flow.dst)
    }

    /// Whether a connection that is translated to this backend has these `replies`.
    #[inline(always)]
    pub const fn is_source_of(&self, replies: &FlowKey) -> bool {
        let port = half(&self.port, 0);
        (port == 0 || port == half(&replies.ports, 2)) && ip_eq(&self.ip, &replies.src)
    }

    /// Replaces the client's port, which is at `at` in `ports`.
    #[inline(always)]
    const fn replace_port(&self, ports: &mut [u8; 4], at: usize) {
        if half(&self.port, 0) != 0 {
            put_half(ports, at, half(&self.port, 0));
        }
    }
}

/// A tracked connection.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Entry {
    /// See [`Kind`].
    pub peer: Peer,
    /// For [`Kind::SERVICE`]: the VIP's MAC.
    pub vip_mac: Mac,
    /// What both sides have sent.
    pub state: State,
    /// The time of the last packet: see [`Conntrack::now`](super::Conntrack::now).
    pub last_seen: u32,
    /// Tells an established connection from earlier ones with the same key.
    pub serial: u32,
}
pod!(Entry, 40);

/// An established connection's place in the queue of those that are checked for expiry.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct Ticket {
    /// The connection's key.
    pub key: Key,
    /// See [`Entry::serial`].
    pub serial: u32,
}
pod!(Ticket, 56);

impl Entry {
    /// The serial of connections that the agent has added. They count against no quota, because it
    /// can't change the counters atomically.
    pub const UNCOUNTED: u32 = 0;

    /// Whether the entry for `flow` has been idle for too long.
    #[inline(always)]
    pub const fn has_expired(&self, flow: &FlowKey, now: u32) -> bool {
        let limit = match (self.state.is_established(), flow.is_tcp()) {
            (false, _) => timeout::TRANSIENT,
            (true, false) => timeout::ANSWERED,
            (true, true) if self.state.is_unacknowledged() => timeout::UNACKNOWLEDGED,
            (true, true) if self.state.0 & State::FIN != 0 => timeout::HALF_CLOSED,
            (true, true) => timeout::ESTABLISHED,
        };
        // The age is negative if another CPU has read the clock later.
        now.wrapping_sub(self.last_seen) as i32 > limit as i32
    }
}

/// Which way a packet travels. The values are the direction's bits in a [`State`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u16)]
pub enum Direction {
    /// From the side that has opened the connection.
    Original = 0b0101,
    /// To that side.
    Reply = 0b1010,
}

/// How sure it is that a flow of [`Kind::OPENED`] or [`Kind::ACCEPTED`] was begun by its source. The
/// values are bits of a [`State`].
#[repr(transparent)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Certainty(u16);

impl Certainty {
    /// Nothing is known. [Templates](crate::policy::template) use this, and a flow with it counts as
    /// [`Certainty::UNKNOWN`].
    pub const UNRECORDED: Certainty = Certainty(0);
    /// Its first packet was seen, or its socket proves it. Replies need no rule.
    pub const CERTAIN: Certainty = Certainty(0b010_0000);
    /// Its socket is that of such a flow, but proves nothing. Replies need no allow rule, but deny
    /// rules apply to them.
    pub const LIKELY: Certainty = Certainty(0b100_0000);
    /// Either side may have begun it. The rules apply to both directions.
    pub const UNKNOWN: Certainty = Certainty(0b110_0000);
}

/// For each direction: whether it is active, and whether it has sent a FIN. Also the flow's
/// [`Certainty`].
///
/// In TCP, an ACK makes a direction active. A FIN must be answered, so it makes the other direction
/// inactive, and a RST both. Sequence numbers aren't checked. If the endpoints ignore a RST or a
/// FIN, their next segments make the connection established again.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct State(u16);

impl State {
    /// No packet has been seen.
    pub const NEW: State = State(0);
    /// Both directions are active, and none is closed.
    pub const ESTABLISHED: State = State(State::ACTIVE);
    /// A SYN and its SYN-ACK have been seen.
    pub const ACCEPTED: State = State(State::SYN | State::ACTIVE & Direction::Reply as u16);

    const ACTIVE: u16 = 0b0011;
    const FIN: u16 = 0b1100;
    /// A SYN was seen, and no RST or FIN since.
    const SYN: u16 = 0b1_0000;
    const CERTAINTY: u16 = 0b110_0000;
    /// For each direction: it has sent data, and the other one nothing since.
    const WAITING: u16 = State::ACTIVE << 7;
    /// The waiting direction has sent data again, in a later second.
    const REPEATED: u16 = 1 << 9;
    /// The task of a UDP flow has reported a closed port.
    const REFUSED: u16 = 1 << 10;
    /// The bits from this one on are a UDP flow's [moves](State::moves).
    const MOVES_SHIFT: u32 = 11;

    /// How sure the flow's direction is. A SYN that was seen makes it certain.
    #[inline(always)]
    pub const fn certainty(self) -> Certainty {
        const _: () = assert!(State::SYN << 1 == Certainty::CERTAIN.0);
        Certainty(self.0 & State::CERTAINTY | (self.0 & State::SYN) << 1)
    }

    /// The same state with another certainty.
    #[inline(always)]
    pub const fn with(self, certainty: Certainty) -> State {
        State(self.0 & !State::CERTAINTY | certainty.0)
    }

    /// The state after a packet.
    #[inline(always)]
    pub const fn after(self, packet: &Headers, direction: Direction) -> State {
        let own = direction as u16;
        let flags = match packet.flow.is_tcp() {
            true => packet.tcp_flags(),
            false => tcp::ACK,
        };
        State(if flags & tcp::RST != 0 {
            self.0 & State::FIN | self.certainty().0
        } else if flags & tcp::FIN != 0 {
            self.0 & State::FIN | self.certainty().0 | own
        } else if flags & tcp::ACK != 0 {
            self.0 | own & State::ACTIVE
        } else {
            self.0 | State::SYN
        })
    }

    /// Records a packet for [`State::is_unacknowledged`]. `counts` says that it has TCP data, and is
    /// the first one in its second, which keeps busy connections from writing their entries all the time.
    #[inline(always)]
    pub const fn after_data(self, direction: Direction, counts: bool) -> State {
        let own = (direction as u16) << State::WAITING.trailing_zeros() & State::WAITING;
        // One of the shifts moves either direction's bit to `REPEATED`, and spares the verifier a branch.
        let waited = self.0 & own;
        let bits = own | (waited << 1 | waited << 2) & State::REPEATED;
        State(self.acknowledged().0 | self.0 & bits | if counts { bits } else { 0 })
    }

    /// Whether one side has sent data in two different seconds, and the other nothing since the
    /// first. A single segment proves nothing, because it may have crossed its acknowledgement.
    #[inline(always)]
    pub const fn is_unacknowledged(self) -> bool {
        self.0 & State::REPEATED != 0
    }

    /// The same state without unacknowledged data.
    #[inline(always)]
    pub const fn acknowledged(self) -> State {
        State(self.0 & !(State::WAITING | State::REPEATED))
    }

    /// The same state after a FIN in this direction has been acknowledged.
    pub const fn half_closed(self, direction: Direction) -> State {
        State(self.0 | direction as u16 & State::FIN)
    }

    /// Whether a TCP connection is being opened or in use: it is neither reset, nor closed by both
    /// sides.
    #[inline(always)]
    pub const fn is_open(self) -> bool {
        self.0 & (State::SYN | State::ACTIVE) != 0 && self.0 & State::FIN != State::FIN
    }

    /// Whether a TCP connection has no more segments to come: it was reset, or the second FIN was acknowledged.
    #[inline(always)]
    pub const fn has_ended(self) -> bool {
        const CLOSED: u16 = State::ACTIVE | State::FIN;
        self.0 & (State::SYN | State::ACTIVE) == 0 || self.0 & CLOSED == CLOSED
    }

    /// Whether a TCP connection is being opened, in use, or being closed. A segment that has crossed a RST
    /// doesn't make it so.
    #[inline(always)]
    pub const fn is_alive(self) -> bool {
        !self.has_ended() && (self.0 & (State::SYN | State::FIN) != 0 || self.is_established())
    }

    /// Whether either side has sent a FIN.
    #[inline(always)]
    pub const fn has_fin(self) -> bool {
        self.0 & State::FIN != 0
    }

    /// The state before a SYN-ACK, which may follow a refusal of the same SYN.
    #[inline(always)]
    pub const fn accepted(self) -> State {
        if self.0 & (State::SYN | State::ACTIVE) == 0 {
            State(State::SYN)
        } else {
            self
        }
    }

    /// The same state of a UDP flow, after its task has reported a closed port.
    #[inline(always)]
    pub const fn refused(self) -> State {
        State(self.0 | State::REFUSED)
    }

    /// Whether a UDP flow's next datagram should go to another task.
    #[inline(always)]
    pub const fn is_refused(self) -> bool {
        self.0 & State::REFUSED != 0
    }

    /// The state in which a UDP flow begins at another task: see [`State::moves`].
    #[inline(always)]
    pub const fn moved(position: u32) -> State {
        State((position << State::MOVES_SHIFT) as u16)
    }

    /// How far a UDP flow has come in its [order of tasks](crate::redispatch::tasks), modulo 32.
    #[inline(always)]
    pub const fn moves(self) -> u32 {
        (self.0 >> State::MOVES_SHIFT) as u32
    }

    /// Whether nothing but a SYN was seen.
    #[inline(always)]
    pub const fn is_syn_sent(self) -> bool {
        self.0 & (State::SYN | State::ACTIVE) == State::SYN
    }

    /// Whether both directions are active, and at least one is open.
    #[inline(always)]
    pub const fn is_established(self) -> bool {
        self.0 & State::ACTIVE == State::ACTIVE && self.0 & State::FIN != State::FIN
    }

    /// Whether one side has sent a FIN, and the other may go on.
    #[inline(always)]
    pub const fn is_closing(self) -> bool {
        self.is_open() && self.0 & State::FIN != 0
    }
}

#[cfg(test)]
mod tests {
    use super::Direction::{Original, Reply};
    use super::tcp::{ACK, FIN, RST, SYN};
    use super::*;

    /// The idle time in seconds that a TCP connection survives after these segments.
    fn timeout_after(segments: &[(Direction, u8)]) -> u32 {
        let mut packet = Headers::default();
        packet.flow.protocol = PROTO_TCP.into();
        let mut entry = Entry::default();
        for (direction, flags) in segments {
            packet.transport[13] = *flags;
            entry.state = entry.state.after(&packet, *direction);
        }
        assert!(!entry.has_expired(&packet.flow, u32::MAX));
        let expired = |now: &u32| entry.has_expired(&packet.flow, now + 1);
        (0..).find(expired).unwrap()
    }

    #[test]
    fn the_timeout_follows_the_state_of_tcp() {
        let open = [(Original, SYN), (Reply, SYN | ACK), (Original, ACK)];
        assert_eq!(timeout_after(&open[..1]), timeout::TRANSIENT);
        assert_eq!(timeout_after(&open[..2]), timeout::TRANSIENT);
        assert!(timeout_after(&open) > 5 * 24 * 3600);
        let then = |more: &[(Direction, u8)]| timeout_after(&[&open, more].concat());
        for (one, other) in [(Original, Reply), (Reply, Original)] {
            let close = [
                (one, FIN | ACK),
                (other, ACK),
                (other, FIN | ACK),
                (one, ACK),
            ];
            assert_eq!(then(&close[..1]), timeout::TRANSIENT);
            assert_eq!(then(&close[..2]), timeout::HALF_CLOSED);
            assert_eq!(then(&close), timeout::TRANSIENT);
            let ignored = [(one, RST | ACK), (other, ACK), (one, ACK)];
            assert_eq!(then(&ignored[..2]), timeout::TRANSIENT);
            assert_eq!(then(&ignored), timeout::ESTABLISHED);
        }
    }
}
