//! The metadata that the kernel and this program exchange in front of each frame. Its format is
//! `struct virtio_net_hdr` of linux/virtio_net.h.

/// Length of that structure, in bytes.
pub const OFFLOAD_LEN: usize = 10;

const NEEDS_CHECKSUM: u8 = 1;
const GSO_NONE: u8 = 0;
const GSO_TCP_V4: u8 = 1;
const GSO_TCP_V6: u8 = 4;
const GSO_UDP: u8 = 5;
/// A flag that is added to the GSO type if the TCP segment has CWR set (ECN).
const GSO_ECN: u8 = 0x80;

/// Work that the sender of a frame has left to its receiver.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Offload {
    /// The checksum to compute.
    pub checksum: Option<Checksum>,
    /// How to split the frame. A super-packet has a checksum to compute, too, after [`with_checksum`](crate::segment::with_checksum).
    pub segments: Option<Segments>,
}

/// A checksum that is yet to be computed. Its field contains the sum of the pseudo-header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Checksum {
    /// Where the covered bytes start, counted from the start of the frame. They end where the frame
    /// does.
    pub start: u16,
    /// Where the checksum field is, in bytes from `start`.
    pub offset: u16,
}

/// How a super-packet is split.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Segments {
    /// Its protocol.
    pub protocol: GsoType,
    /// Bytes of payload in each segment. The last one may have fewer.
    pub size: u16,
}

/// Protocols that have super-packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GsoType {
    /// TCP over IPv4.
    TcpV4,
    /// TCP over IPv6.
    TcpV6,
    /// UDP over IPv4 or IPv6.
    Udp,
}

impl GsoType {
    /// Where the checksum field is, in bytes from the start of the TCP or UDP header.
    pub(crate) const fn checksum_offset(self) -> u16 {
        match self {
            GsoType::TcpV4 | GsoType::TcpV6 => 16,
            GsoType::Udp => 6,
        }
    }
}

impl Offload {
    /// Reads the structure. Returns `None` if it has a GSO type that isn't supported here.
    pub fn read(bytes: &[u8; OFFLOAD_LEN]) -> Option<Offload> {
        let [flags, gso, _, _, size @ .., s0, s1, o0, o1] = *bytes;
        let protocol = match gso & !GSO_ECN {
            GSO_NONE => None,
            GSO_TCP_V4 => Some(GsoType::TcpV4),
            GSO_TCP_V6 => Some(GsoType::TcpV6),
            GSO_UDP => Some(GsoType::Udp),
            _ => return None,
        };
        let checksum = Checksum {
            start: u16::from_ne_bytes([s0, s1]),
            offset: u16::from_ne_bytes([o0, o1]),
        };
        let size = u16::from_ne_bytes(size);
        Some(Offload {
            checksum: (flags & NEEDS_CHECKSUM != 0).then_some(checksum),
            segments: protocol.map(|protocol| Segments { protocol, size }),
        })
    }

    /// Writes the structure for a frame whose headers are `headers_len` bytes long.
    pub fn write(&self, headers_len: u16) -> [u8; OFFLOAD_LEN] {
        let flags = if self.checksum.is_some() {
            NEEDS_CHECKSUM
        } else {
            0
        };
        let gso = match self.segments.map(|segments| segments.protocol) {
            None => GSO_NONE,
            Some(GsoType::TcpV4) => GSO_TCP_V4,
            Some(GsoType::TcpV6) => GSO_TCP_V6,
            Some(GsoType::Udp) => GSO_UDP,
        };
        let size = self.segments.map_or(0, |segments| segments.size);
        let (start, offset) = self.checksum.map_or((0, 0), |sum| (sum.start, sum.offset));
        let [h0, h1] = headers_len.to_ne_bytes();
        let [z0, z1] = size.to_ne_bytes();
        let [s0, s1] = start.to_ne_bytes();
        let [o0, o1] = offset.to_ne_bytes();
        [flags, gso, h0, h1, z0, z1, s0, s1, o0, o1]
    }
}
