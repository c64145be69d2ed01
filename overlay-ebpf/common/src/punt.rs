//! The marker on the punt link. It replaces the outer Ethernet addresses of VXLAN frames between
//! the programs and the agent.
//!
//! ```text
//!  0      1      2      3      4      5      6      7      8 .. 11       12 .. 13
//! +------+------+------+------+------+------+------+------+-------------+-----------+
//! | 0x06 | 'O'  | 'V'  | 'P'  | kind | why  | 0x06 |  0   | ifindex, BE | EtherType |
//! +------+------+------+------+------+------+------+------+-------------+-----------+
//! ```
//!
//! The crypt link is another such pair of interfaces, between the programs and the workers that
//! encrypt and decrypt frames of encrypted networks ([`esp`](crate::esp)). Frames there have the
//! same markers. On the way to a worker, they end with a [ticket](crate::fair_queue::Ticket).
//!
//! The lengths in a punted frame's outer headers have no meaning, because the frame may have been
//! segmented since. Only the frame's real length counts.

use crate::wire::{ETH_LEN, ETH_P_IP, ETH_P_IPV6, be16};

/// The first four bytes of a marker: a locally administered unicast address.
const MAGIC: [u8; 4] = [0x06, b'O', b'V', b'P'];

/// Where a frame on the punt link or the crypt link comes from, or where it should go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Kind {
    /// To the agent: a frame that a container has sent. The ifindex is that of its port.
    FromPort = 1,
    /// To the agent: a frame from the uplink. Its outer IP and UDP headers are the sender's.
    FromUplink = 2,
    /// From the agent: remove the outer headers, and give the frame to the port.
    ToPort = 3,
    /// From the agent: send the frame to the VTEP in its outer destination address. Or from a port,
    /// to be segmented: see [`Marker::is_cut`].
    ToVtep = 4,
    /// To a crypt worker: encrypt the frame, and send it to the VTEP in its outer destination
    /// address. The frame may travel over the punt link first, to be segmented.
    ToSeal = 5,
    /// To a crypt worker: an ESP packet from the uplink. It may also be segmented first.
    ToOpen = 6,
    /// From a crypt worker: a decrypted frame from the VTEP in its outer source address.
    Opened = 7,
    /// To the agent: a decrypted frame from the uplink. Its outer IP and UDP headers are the
    /// sender's.
    FromOpened = 8,
    /// From a port's XDP program, and back to a tcx program, which can send the two frames of
    /// [`Verdict::Reopen`](crate::verdict::Verdict::Reopen). The frame has no outer headers.
    ToReopen = 9,
    /// From any program, and back to a tcx program: a segment of a handshake, for the port. See
    /// [`Verdict::Redispatch`](crate::verdict::Verdict::Redispatch).
    ToRedispatch = 10,
    /// The same way: a SYN for the port, whose task may have ended. See
    /// [`Verdict::Offer`](crate::verdict::Verdict::Offer).
    ToOffer = 11,
    /// From a port's tcx program, and back to that port: a frame whose offloaded checksum the kernel must store
    /// before the frame is checked.
    ToCheck = 12,
}

impl Kind {
    /// All kinds.
    pub const ALL: &'static [Kind] = &[
        Kind::FromPort,
        Kind::FromUplink,
        Kind::ToPort,
        Kind::ToVtep,
        Kind::ToSeal,
        Kind::ToOpen,
        Kind::Opened,
        Kind::FromOpened,
        Kind::ToReopen,
        Kind::ToRedispatch,
        Kind::ToOffer,
        Kind::ToCheck,
    ];
}

/// Why the programs have handed a frame to the agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Reason {
    /// A broadcast or multicast, which must be replicated.
    Flood = 1,
    /// The destination MAC is not in the FDB map.
    UnknownDestination = 2,
    /// The source MAC is not in the FDB map (uplink only).
    UnknownSource = 3,
    /// An ARP request or neighbour solicitation that the neighbour map has no answer for.
    UnknownNeighbour = 4,
    /// The VTEP isn't in the map, or its next hop isn't resolved.
    Unresolved = 5,
    /// The packet is too large for the path to its destination. The frame may have been truncated.
    TooBig = 6,
    /// The kernel can't tunnel this frame: it isn't IP, it contains a tunnel, or it came out of
    /// one.
    CantEncap = 7,
    /// A frame to a VIP that no backend can have: there is none, or the frame isn't part of a
    /// connection. From the agent: a segment without data in place of a task that is gone, which no policy filters.
    NoBackend = 8,
    /// The answer to an echo request, which has come to the data port (uplink only).
    Echo = 9,
}

impl Reason {
    /// All reasons.
    pub const ALL: &'static [Reason] = &[
        Reason::Flood,
        Reason::UnknownDestination,
        Reason::UnknownSource,
        Reason::UnknownNeighbour,
        Reason::Unresolved,
        Reason::TooBig,
        Reason::CantEncap,
        Reason::NoBackend,
        Reason::Echo,
    ];

    /// The name of the reason in logs.
    pub const fn name(self) -> &'static str {
        match self {
            Reason::Flood => "flood",
            Reason::UnknownDestination => "unknown-destination",
            Reason::UnknownSource => "unknown-source",
            Reason::UnknownNeighbour => "unknown-neighbour",
            Reason::Unresolved => "unresolved-next-hop",
            Reason::TooBig => "too-big",
            Reason::CantEncap => "cant-encap",
            Reason::NoBackend => "no-backend",
            Reason::Echo => "echo",
        }
    }
}

/// The contents of a marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Marker {
    /// Where the frame comes from, or where it should go.
    pub kind: Kind,
    /// Why it was punted. Of the agent's frames, only those with [`Reason::NoBackend`] have one.
    pub reason: Option<Reason>,
    /// The ifindex of the port or the uplink. 0 if it has no meaning.
    pub ifindex: u32,
}

impl Marker {
    /// Whether a port's program has encapsulated the frame itself, and only sent it over the punt
    /// link and back to have it segmented. The agent hasn't seen it.
    #[inline(always)]
    pub const fn is_cut(&self) -> bool {
        matches!(self.kind, Kind::ToVtep) && matches!(self.reason, Some(Reason::CantEncap))
    }
}

/// The maximum number of inner frame bytes with [`Reason::TooBig`]. An ICMP error quotes fewer than
/// this.
pub const TOO_BIG_KEEP: u32 = 590;

/// The MTU of all ends of the punt link and the crypt link: the largest that a veth supports with
/// XDP without fragments, rounded down. Segments of super-packets are no larger.
pub const MTU: u32 = 3498;

/// The maximum number of queues of the crypt link, and of workers.
pub const CRYPT_QUEUES: u32 = 8;

/// The EtherType that tcx programs give to frames for the crypt workers: IEEE 802's for local use. With
/// that of IP, the kernel would clone each frame for its own stack, only to drop it there.
pub const ETH_P_TO_CRYPT: u16 = 0x88b5;

/// Returns the EtherType of the IP packet that starts with `first_byte`. It recovers the one that
/// [`ETH_P_TO_CRYPT`] has replaced.
#[inline(always)]
pub const fn ip_ethertype(first_byte: u8) -> u16 {
    match first_byte >> 4 {
        4 => ETH_P_IP,
        _ => ETH_P_IPV6,
    }
}

/// Writes a marker, as an Ethernet header with `ethertype`.
#[inline(always)]
pub const fn encode(
    kind: Kind,
    reason: Option<Reason>,
    ifindex: u32,
    ethertype: u16,
) -> [u8; ETH_LEN] {
    let i = ifindex.to_be_bytes();
    let t = ethertype.to_be_bytes();
    let why = match reason {
        Some(reason) => reason as u8,
        None => 0,
    };
    [
        MAGIC[0], MAGIC[1], MAGIC[2], MAGIC[3], kind as u8, why, 0x06, 0, i[0], i[1], i[2], i[3],
        t[0], t[1],
    ]
}

/// Reads a marker. Returns `None` if there is none.
#[inline(always)]
pub const fn decode(eth: &[u8; ETH_LEN]) -> Option<Marker> {
    if eth[0] != MAGIC[0] || eth[1] != MAGIC[1] || eth[2] != MAGIC[2] || eth[3] != MAGIC[3] {
        return None;
    }
    let kind = match eth[4] {
        1 => Kind::FromPort,
        2 => Kind::FromUplink,
        3 => Kind::ToPort,
        4 => Kind::ToVtep,
        5 => Kind::ToSeal,
        6 => Kind::ToOpen,
        7 => Kind::Opened,
        8 => Kind::FromOpened,
        9 => Kind::ToReopen,
        10 => Kind::ToRedispatch,
        11 => Kind::ToOffer,
        12 => Kind::ToCheck,
        _ => return None,
    };
    let reason = match eth[5] {
        0 => None,
        1 => Some(Reason::Flood),
        2 => Some(Reason::UnknownDestination),
        3 => Some(Reason::UnknownSource),
        4 => Some(Reason::UnknownNeighbour),
        5 => Some(Reason::Unresolved),
        6 => Some(Reason::TooBig),
        7 => Some(Reason::CantEncap),
        8 => Some(Reason::NoBackend),
        9 => Some(Reason::Echo),
        _ => return None,
    };
    let ifindex = u32::from_be_bytes([eth[8], eth[9], eth[10], eth[11]]);
    Some(Marker {
        kind,
        reason,
        ifindex,
    })
}

/// The EtherType after a marker.
#[inline(always)]
pub const fn ethertype(eth: &[u8; ETH_LEN]) -> u16 {
    be16(eth[12], eth[13])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip() {
        for kind in Kind::ALL.iter().copied() {
            for reason in Reason::ALL.iter().copied().map(Some).chain([None]) {
                let bytes = encode(kind, reason, 0x01020304, 0x0800);
                assert_eq!(
                    decode(&bytes),
                    Some(Marker {
                        kind,
                        reason,
                        ifindex: 0x01020304
                    })
                );
                assert_eq!(ethertype(&bytes), 0x0800);
            }
        }
    }

    #[test]
    fn other_frames_are_no_markers() {
        assert_eq!(decode(&[0xff; 14]), None);
        let mut bytes = encode(Kind::ToPort, None, 1, 0x0800);
        bytes[4] = Kind::ALL.len() as u8 + 1;
        assert_eq!(decode(&bytes), None);
    }
}
