//! Connection tracking, on the host of the container that a connection belongs to.
//!
//! Three things need it: [VIPs](crate::service), [policies](crate::policy), and
//! [flows from outside](crate::ingress). They share one [parser](parse), one [`Entry`] with its
//! [`State`] and timeouts, and one [`Conntrack`] table. Direct connections between containers
//! without policies are only tracked to keep them [apart](crate::source_port) from translated ones.
//!
//! The BPF stack has no room for keys and entries, so all functions work on a [`Scratch`].

mod entry;
mod parser;

pub use entry::{Certainty, Direction, Entry, FlowKey, Key, Kind, Peer, State, Ticket, timeout};
pub use parser::{FragmentKey, Headers, Part, parse, tcp};

use crate::counters::DropReason;
use crate::policy::Evaluation;
use crate::redispatch::Handshake;
use crate::wire::{Mac, ip_eq, mac_eq};

/// A port may hold this fraction of the table's connections in each of the three
/// [quotas](Kind::quota). So no container can use up the table.
pub const QUOTA_DIVISOR: u32 = 4;
/// A router port has this many times a container's quota, because all clients of published ports share it.
pub const ROUTER_QUOTAS: u32 = 3;

/// The frame and the entry that are being worked on.
#[derive(Default)]
#[repr(C)]
pub struct Scratch {
    /// The frame's destination and source MAC.
    pub macs: [Mac; 2],
    /// The flow that the frame belongs to. An ICMP error belongs to the flow that it quotes, and
    /// travels in the other direction.
    pub flow: FlowKey,
    /// The frame's own headers.
    pub packet: Headers,
    /// If the frame is an ICMP error: the headers that it quotes.
    pub quoted: Headers,
    /// The key that [`Conntrack`]'s functions use.
    pub key: Key,
    /// The entry that they read or write.
    pub entry: Entry,
    /// The server of a new connection, and the source port that it is to see.
    pub target: Peer,
    /// The key of a fragment's datagram.
    pub fragment: FragmentKey,
    /// What policies work on.
    pub policy: Evaluation,
    /// The handshake that [`Handshakes`](crate::redispatch::Handshakes)' functions read or write.
    pub handshake: Handshake,
}

/// The table of connections. The default methods are those of a table that is always empty, which
/// is what the agent has.
pub trait Conntrack {
    /// Monotonic time in seconds.
    fn now(&self) -> u32 {
        0
    }

    /// Copies the entry for `scratch.key` to `scratch.entry`, unless there is none or it has
    /// expired. The key of a VIP connection's replies is replaced with the connection's own key,
    /// even if that has no entry any more.
    fn find(&self, _: &mut Scratch) -> bool {
        false
    }

    /// Writes `scratch.entry` for `scratch.key`.
    fn store(&self, _: &mut Scratch) {}

    /// Removes the connection that [`Conntrack::find`] has just found.
    fn remove(&self, _: &mut Scratch) {}

    /// Checks that there is room for another established connection with `scratch.key`.
    ///
    /// # Errors
    /// Returns whether the table or the port's quota is full.
    fn admit(&self, _: &mut Scratch) -> Result<(), DropReason> {
        Ok(())
    }

    /// Whether a port's direct connections may have entries of [`Kind::SERVICE`].
    fn tracks_direct(&self, _port: u32) -> bool {
        false
    }

    /// Makes [`Conntrack::tracks_direct`] true for as long as the port exists.
    fn set_tracks_direct(&self, _port: u32) {}

    /// Whether the parsed frame, the first reply for `scratch.key`, refuses a
    /// [saved](crate::ingress#time-wait) SYN. Any other reply discards that SYN.
    fn refuses_saved_syn(&self, _: &Scratch) -> bool {
        false
    }

    /// The ports of a fragmented datagram, if its first fragment has passed.
    fn fragment_ports(&self, _: &FragmentKey) -> Option<[u8; 4]> {
        None
    }

    /// Records the ports in a datagram's first fragment.
    fn set_fragment_ports(&self, _: &FragmentKey, _: &[u8; 4]) {}
}

/// A table that is always empty.
pub struct Untracked;

impl Conntrack for Untracked {}

impl Scratch {
    /// The parsed frame's destination MAC.
    #[inline(always)]
    pub const fn dst_mac(&self) -> &Mac {
        &self.macs[0]
    }

    /// The parsed frame's source MAC.
    #[inline(always)]
    pub const fn src_mac(&self) -> &Mac {
        &self.macs[1]
    }

    /// Whether the parsed frame comes from the entry's peer.
    #[inline(always)]
    pub const fn is_from_peer(&self) -> bool {
        mac_eq(&self.entry.peer.mac, self.src_mac())
    }

    /// Whether the parsed frame is an ICMP error by which the destination of the quoted packet refuses it.
    /// Firewalls use many codes for that.
    #[inline(always)]
    pub const fn is_icmp_refusal(&self) -> bool {
        self.packet.is_unreachable() && ip_eq(&self.packet.flow.src, &self.flow.src)
    }

    /// Sets the key to the parsed frame's flow.
    #[inline(always)]
    pub fn select(&mut self, port: u32, kind: Kind) {
        self.key.port = port;
        self.key.kind = kind;
        self.key.flow.set(&self.flow);
    }

    /// Like [`Scratch::select`], for the flow in the other direction.
    #[inline(always)]
    pub fn select_reversed(&mut self, port: u32, kind: Kind) {
        self.key.port = port;
        self.key.kind = kind;
        self.key.flow.set_reversed(&self.flow);
    }

    /// Sets the key to the replies that the parsed frame would get from the target.
    #[inline(always)]
    pub fn select_replies(&mut self, port: u32) {
        self.key.set_reply(port, &self.flow, &self.target);
    }

    /// Makes the parsed frame's own destination and source port the target.
    #[inline(always)]
    pub fn target_destination(&mut self) {
        self.target.set_vip(&self.flow, &self.macs[0]);
    }

    /// Creates the entry for the key, with the parsed frame as its first packet. The caller has set
    /// the entry's addresses.
    ///
    /// # Errors
    /// Refuses a SYN if its connection would find no room once it is established.
    #[inline(always)]
    pub fn create<C: Conntrack>(&mut self, table: &C) -> Result<(), DropReason> {
        self.create_from(table, State::NEW)
    }

    /// Like [`Scratch::create`], with the state before that packet.
    ///
    /// # Errors
    /// The same.
    #[inline(always)]
    pub fn create_from<C: Conntrack>(&mut self, table: &C, state: State) -> Result<(), DropReason> {
        if self.packet.is_syn() {
            table.admit(self)?;
        }
        self.entry.state = state.after(&self.packet, Direction::Original);
        self.entry.last_seen = table.now();
        table.store(self);
        Ok(())
    }

    /// Updates the entry that was found with the parsed frame. Writes at most once a second while
    /// the state stays the same. ICMP errors and later fragments change nothing.
    #[inline(always)]
    pub fn update<C: Conntrack>(&mut self, table: &C, direction: Direction) {
        if !self.packet.has_header() {
            return;
        }
        let (state, now) = (self.entry.state.after(&self.packet, direction), table.now());
        let is_later = now != self.entry.last_seen;
        let state = state.after_data(direction, is_later && self.packet.has_tcp_data());
        if state != self.entry.state || is_later {
            self.entry.state = state;
            self.entry.last_seen = now;
            table.store(self);
        }
    }
}
