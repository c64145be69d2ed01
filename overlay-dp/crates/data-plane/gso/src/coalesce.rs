//! Merges consecutive packets of a flow into a super-packet, as the kernel's GRO does.

use overlay_common::wire::{
    ETH_LEN, IPV4_LEN, IPV6_LEN, PROTO_TCP, PROTO_UDP, UDP_LEN, VXLAN_LEN, be16,
};

use crate::ip::{add, get, pseudo_sum, put, set_len, sum};
use crate::offload::{Checksum, GsoType, OFFLOAD_LEN, Offload, Segments};

/// Length of a TCP header without options.
const TCP_LEN: usize = 20;
/// The largest frame. Its length still fits in the IP header's 16-bit field.
const LARGEST: usize = 65_535;
/// Maximum number of segments in a UDP super-packet (`UDP_MAX_SEGMENTS` before Linux 6.9).
const MOST_OF_UDP: usize = 64;
/// TCP flags after which nothing is merged: FIN and PSH.
const ENDS: u8 = 0x01 | 0x08;
/// TCP flags of segments that are never merged: SYN, RST, URG and CWR.
const SPECIAL: u8 = 0x02 | 0x04 | 0x20 | 0x80;
/// Fragmentation fields of an IPv4 packet that is never fragmented. The identifications of others
/// must stay as they are, because they tell fragments apart.
const DONT_FRAGMENT: u16 = 0x4000;

/// More than all headers in front of a payload.
const MAX_HEADERS: usize = 256;

/// A buffer for a frame and for the packets that are merged into it.
pub struct SuperPacket {
    /// The frame, with room for its [`Offload`] in front, and for another frame behind.
    bytes: Box<[u8]>,
    /// The frame's length in bytes. 0 if there is no frame.
    len: usize,
    /// `None` if the frame can't be part of a super-packet.
    flow: Option<Flow>,
    /// Whether the kernel accepts UDP super-packets.
    joins_udp: bool,
    pushed: u64,
}

/// What the next packet must match to be merged.
struct Flow {
    first: Segment,
    count: usize,
    /// The TCP sequence number that the next packet must have.
    next: u32,
    /// Whether the last segment has been merged.
    ended: bool,
}

impl SuperPacket {
    /// Starts without a frame. `joins_udp` says whether to merge UDP packets: the kernel accepts
    /// such super-packets since Linux 6.2.
    pub fn new(joins_udp: bool) -> SuperPacket {
        SuperPacket {
            bytes: vec![0; OFFLOAD_LEN + 2 * LARGEST].into(),
            len: 0,
            flow: None,
            joins_udp,
            pushed: 0,
        }
    }

    /// Adds a frame, whose IP header is at `ip_at`. Returns false if it can't be merged with what
    /// is there. Then [take](SuperPacket::take) that first, and add the frame again.
    pub fn push(&mut self, frame: &[u8], ip_at: usize) -> bool {
        let segment = Segment::read(frame, ip_at)
            .filter(|segment| self.joins_udp || segment.protocol != GsoType::Udp);
        let (before, room) = self.bytes[OFFLOAD_LEN..][..LARGEST].split_at_mut(self.len);
        let payload = match (&self.flow, &segment) {
            _ if before.is_empty() => frame,
            (Some(flow), Some(segment)) if flow.is_followed(segment, before, frame) => {
                &frame[segment.payload_at..]
            }
            _ => return false,
        };
        let Some(room) = room.get_mut(..payload.len()) else {
            return false;
        };
        room.copy_from_slice(payload);
        self.append(segment, payload.len());
        true
    }

    /// Lets `make` write a frame and return its length. If it continues a super-packet, it is
    /// merged without being copied, and the result is 0. Otherwise it is in `aside`, to be
    /// [pushed](SuperPacket::push), and the result is its length.
    ///
    /// # Errors
    /// Returns the error of `make`. Nothing is added then.
    pub fn make<E>(
        &mut self,
        aside: &mut [u8],
        make: impl FnOnce(&mut [u8]) -> Result<usize, E>,
    ) -> Result<usize, E> {
        let is_growing = |flow: &&Flow| flow.count > 1 && self.len >= 2 * flow.first.payload_at;
        let Some(flow) = self.flow.as_ref().filter(is_growing) else {
            return make(aside);
        };
        // The frame's headers cover the end of the last payload for a moment.
        let Segment {
            ip_at, payload_at, ..
        } = flow.first;
        let (before, room) = self.bytes[OFFLOAD_LEN..].split_at_mut(self.len - payload_at);
        let mut covered = [0; MAX_HEADERS];
        covered[..payload_at].copy_from_slice(&room[..payload_at]);
        let made = make(&mut room[..aside.len().min(LARGEST)]);
        let frame = &room[..*made.as_ref().unwrap_or(&0)];
        let merged = Segment::read(frame, ip_at).filter(|segment| {
            self.len + segment.size <= LARGEST && flow.is_followed(segment, before, frame)
        });
        if merged.is_none() {
            aside[..frame.len()].copy_from_slice(frame);
        }
        room[..payload_at].copy_from_slice(&covered[..payload_at]);
        let Some(segment) = merged else {
            return made;
        };
        self.append(merged, segment.size);
        Ok(0)
    }

    /// Accounts for the `len` bytes that were written behind the frame.
    fn append(&mut self, segment: Option<Segment>, len: usize) {
        match (&mut self.flow, segment) {
            (Some(flow), Some(segment)) if self.len > 0 => {
                flow.count += 1;
                flow.next = flow.next.wrapping_add(segment.size as u32);
                flow.ended = segment.flags & ENDS != 0 || segment.size < flow.first.size;
                if segment.protocol != GsoType::Udp {
                    self.bytes[OFFLOAD_LEN + segment.l4_at + 13] |= segment.flags & ENDS;
                }
            }
            (flow, segment) => {
                *flow = segment.map(|first| Flow {
                    count: 1,
                    next: first.number.wrapping_add(first.size as u32),
                    ended: first.flags & ENDS != 0,
                    first,
                });
            }
        }
        self.len += len;
        self.pushed += 1;
    }

    /// How many frames were ever added.
    pub fn pushed(&self) -> u64 {
        self.pushed
    }

    /// Whether another packet could be merged with what is there.
    pub fn can_grow(&self) -> bool {
        self.flow.as_ref().is_some_and(|flow| !flow.ended)
    }

    /// Whether the next packet is probably on its way: TCP marks the last one that it sends at once.
    pub fn expects_more(&self) -> bool {
        let is_tcp = |flow: &Flow| flow.first.protocol != GsoType::Udp;
        self.can_grow() && self.flow.as_ref().is_some_and(is_tcp)
    }

    /// Takes the frame out, with its [`Offload`] in front, ready for the device. Returns `None` if
    /// there is no frame.
    pub fn take(&mut self) -> Option<&[u8]> {
        let len = std::mem::take(&mut self.len);
        let bytes = self.bytes.get_mut(..OFFLOAD_LEN + len)?;
        let (about, frame) = bytes.split_first_chunk_mut::<OFFLOAD_LEN>()?;
        *about = match self.flow.take().filter(|flow| flow.count > 1) {
            Some(flow) => flow.first.lead(frame)?,
            None => [0; OFFLOAD_LEN],
        };
        (len > 0).then_some(bytes)
    }
}

impl Flow {
    /// Whether `frame` is its next packet. `before` begins with the first one's headers, and is all
    /// of that packet while there is no other.
    fn is_followed(&self, segment: &Segment, before: &[u8], frame: &[u8]) -> bool {
        let Flow { first, .. } = self;
        let follows = !self.ended
            && (segment.protocol != GsoType::Udp || self.count < MOST_OF_UDP)
            && segment.size <= first.size
            && (segment.protocol == GsoType::Udp || segment.number == self.next)
            && first.is_like(segment, before, frame);
        // The kernel computes a super-packet's checksums anew. So a packet with a wrong checksum
        // must not be merged, or it would get a correct one.
        follows && segment.is_sound(frame) && (self.count > 1 || first.is_sound(before))
    }
}

/// The headers of a packet that can be part of a super-packet.
#[derive(Clone, Copy)]
struct Segment {
    protocol: GsoType,
    ip_at: usize,
    l4_at: usize,
    payload_at: usize,
    /// Bytes of payload, at least one.
    size: usize,
    /// The TCP sequence number.
    number: u32,
    /// The TCP flags.
    flags: u8,
}

impl Segment {
    fn read(frame: &[u8], ip_at: usize) -> Option<Segment> {
        let ip = frame.get(ip_at..)?;
        let is_v4 = ip.first()? >> 4 == 4;
        if !is_v4 && ip.first()? >> 4 != 6 {
            return None;
        }
        let (l4_at, next, len) = if is_v4 {
            let header: &[u8; IPV4_LEN] = ip.first_chunk()?;
            let plain = header[0] == 0x45 && be16(header[6], header[7]) == DONT_FRAGMENT;
            let len = be16(header[2], header[3]).into();
            (ip_at + IPV4_LEN, plain.then_some(header[9])?, len)
        } else {
            let header: &[u8; IPV6_LEN] = ip.first_chunk()?;
            let len = usize::from(be16(header[4], header[5])) + IPV6_LEN;
            (ip_at + IPV6_LEN, header[6], len)
        };
        let l4 = frame.get(l4_at..)?;
        let (protocol, l4_len, number, flags) = match next {
            PROTO_UDP => (GsoType::Udp, UDP_LEN, 0, 0),
            PROTO_TCP => {
                let header: &[u8; 20] = l4.first_chunk()?;
                let [_, _, _, _, n0, n1, n2, n3, ..] = *header;
                let protocol = match is_v4 {
                    true => GsoType::TcpV4,
                    false => GsoType::TcpV6,
                };
                let number = u32::from_be_bytes([n0, n1, n2, n3]);
                let header_len = usize::from(header[12] >> 4) * 4;
                (protocol, header_len, number, header[13])
            }
            _ => return None,
        };
        if protocol != GsoType::Udp && l4_len < TCP_LEN {
            return None;
        }
        let payload_at = l4_at + l4_len;
        let size = frame.len().checked_sub(payload_at)?;
        (size > 0 && payload_at <= MAX_HEADERS && len == ip.len() && flags & SPECIAL == 0)
            .then_some(Segment {
                protocol,
                ip_at,
                l4_at,
                payload_at,
                size,
                number,
                flags,
            })
    }

    /// Whether the headers of both are the same, except for fields that may differ between the
    /// segments of a super-packet.
    fn is_like(&self, other: &Segment, frame: &[u8], others: &[u8]) -> bool {
        let (ip, l4) = (self.ip_at, self.l4_at);
        // Length and identification, then the header checksum. IPv6 only has a length.
        let of_ip = |at: usize| match frame[at] >> 4 {
            4 => [at + 2..at + 6, at + 10..at + 12],
            _ => [at + 4..at + 6, at + 6..at + 6],
        };
        // Length, identification and checksums of the outer IP and UDP headers.
        let [o0, o1, o2] = match ip > ETH_LEN {
            true => {
                let [a, b] = of_ip(ETH_LEN);
                let udp = ip - ETH_LEN - VXLAN_LEN - UDP_LEN;
                [a, b, udp + 4..udp + 8]
            }
            false => [0..0, 0..0, 0..0],
        };
        let [i0, i1] = of_ip(ip);
        // UDP: length and checksum. TCP: sequence number, flags and checksum.
        let [l0, l1, l2] = match self.protocol {
            GsoType::Udp => [l4 + 4..l4 + 8, l4 + 8..l4 + 8, l4 + 8..l4 + 8],
            _ => [l4 + 4..l4 + 8, l4 + 13..l4 + 14, l4 + 16..l4 + 18],
        };
        let end = self.payload_at;
        if other.payload_at != end || (self.flags ^ other.flags) & !ENDS != 0 {
            return false;
        }
        let mut changed = [0; MAX_HEADERS];
        for (changed, (a, b)) in changed
            .iter_mut()
            .zip(frame[..end].iter().zip(&others[..end]))
        {
            *changed = a ^ b;
        }
        for differs in [o0, o1, o2, i0, i1, l0, l1, l2] {
            changed[differs].fill(0);
        }
        changed.iter().fold(0, |all, changed| all | changed) == 0
    }

    /// The checksum of the pseudo-header, for a packet of this flow that fills `frame`.
    fn pseudo_sum(&self, frame: &[u8]) -> u16 {
        pseudo_sum(frame, self.ip_at..self.l4_at, self.protocol)
    }

    /// Whether the checksum is correct. A UDP packet may have none.
    fn is_sound(&self, frame: &[u8]) -> bool {
        let none = self.protocol == GsoType::Udp && get(frame, self.l4_at + 6) == Some(0);
        none || add([self.pseudo_sum(frame), sum(&frame[self.l4_at..]), 0]) == 0xffff
    }

    /// Turns the headers in `frame`, which are this segment's, into those of a super-packet.
    /// Returns the [`Offload`] to write in front.
    fn lead(&self, frame: &mut [u8]) -> Option<[u8; OFFLOAD_LEN]> {
        set_len(frame, self.ip_at, 0)?;
        if self.protocol == GsoType::Udp {
            put(frame, self.l4_at + 4, (frame.len() - self.l4_at) as u16)?;
        }
        let checksum = Checksum {
            start: self.l4_at as u16,
            offset: self.protocol.checksum_offset(),
        };
        let sum_at = self.l4_at + usize::from(checksum.offset);
        put(frame, sum_at, self.pseudo_sum(frame))?;
        let offload = Offload {
            checksum: Some(checksum),
            segments: Some(Segments {
                protocol: self.protocol,
                size: self.size as u16,
            }),
        };
        Some(offload.write(self.payload_at as u16))
    }
}
