//! Reads the flow of a frame, including fragments and the packet that an ICMP error quotes.

use super::{Conntrack, FlowKey, Scratch};
use crate::layout::pod;
use crate::verdict::Frame;
use crate::wire::{
    ETH_LEN, ETH_P_ARP, ETH_P_IP, ETH_P_IPV6, IPV4_LEN, IPV6_LEN, PROTO_ICMP, PROTO_ICMPV6,
    PROTO_SCTP, PROTO_UDP, be16, ip_eq, map_v4, word, zero_ip,
};

/// The flags in a TCP header.
pub mod tcp {
    /// The sender has no more data.
    pub const FIN: u8 = 1;
    /// The segment belongs to the handshake.
    pub const SYN: u8 = 2;
    /// The connection is aborted.
    pub const RST: u8 = 4;
    /// The acknowledgement number is valid.
    pub const ACK: u8 = 16;
    /// With these flags, a task's host tells the client's host that a policy has dropped a SYN. The segment's
    /// acknowledgement number is that SYN's own. No TCP and no conntrack would act on it.
    pub const DENIAL: u8 = FIN | SYN | RST;
}

/// Next-header number of IPv6's fragment header.
const FRAGMENT: u8 = 44;
/// The length of that header, and of an ICMP error's header.
const SHORT_HEADER: usize = 8;
/// The type of the chunk that begins an SCTP association (RFC 9260, section 3.3.2).
const SCTP_INIT: u8 = 1;

/// What a frame contains.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(u32)]
pub enum Part {
    /// Something that can't be valid.
    #[default]
    Invalid,
    /// ARP.
    Arp,
    /// Neither ARP nor IP.
    NotIp,
    /// IP options or extension headers, which hide protocol and ports.
    Hidden,
    /// A later fragment, of a datagram whose first fragment hasn't passed.
    Orphan,
    /// A later fragment. Its ports are those of the first one.
    Fragment,
    /// An ICMP error that quotes the start of a packet from its own destination.
    Error,
    /// A whole packet, or a first fragment.
    Header,
}

/// The headers of an IP packet.
#[derive(Default)]
#[repr(C)]
pub struct Headers {
    /// The flow. Its protocol is 0 if that is hidden, and [`PROTO_ICMP`] for ICMPv6, too.
    pub flow: FlowKey,
    /// What the packet is.
    pub part: Part,
    /// The IP version: 4, 6, or 0 if it isn't IP.
    pub version: u32,
    /// The offset of the IP header in the frame.
    pub ip_at: u32,
    /// The offset of the transport header in the frame.
    pub transport_at: u32,
    /// The start of the transport header: up to TCP's flags, SCTP's first chunk type, the ports, or
    /// ICMP's type.
    pub(super) transport: [u8; 16],
    /// The offset of the packet's end in the frame, according to its IP header.
    end: u32,
    /// The identification of a fragment.
    id: u32,
    /// Not 0 if more fragments follow.
    more: u32,
    /// Room for the header that is being read.
    buffer: [u8; IPV4_LEN],
}

/// A fragmented datagram: its flow, with the identification in place of the ports.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct FragmentKey(FlowKey);
pod!(FragmentKey, 44);

/// Reads the frame whose Ethernet header is at `at`, on the network `vni`, into `scratch`.
#[inline(always)]
pub fn parse<F: Frame, C: Conntrack>(
    frame: &F,
    table: &C,
    scratch: &mut Scratch,
    at: usize,
    vni: u32,
) {
    let Scratch {
        macs,
        flow,
        packet,
        quoted,
        fragment,
        ..
    } = scratch;
    packet.part = match frame.read_into(at, &mut packet.buffer[..ETH_LEN]) {
        true => {
            let eth = macs.as_flattened_mut();
            eth[..4].copy_from_slice(&word(&packet.buffer, 0).to_ne_bytes());
            eth[4..8].copy_from_slice(&word(&packet.buffer, 4).to_ne_bytes());
            eth[8..].copy_from_slice(&word(&packet.buffer, 8).to_ne_bytes());
            let ethertype = be16(packet.buffer[12], packet.buffer[13]);
            packet.read(frame, at + ETH_LEN, ethertype, vni, false)
        }
        false => Part::Invalid,
    };
    if packet.part == Part::Fragment || packet.more != 0 {
        if packet.has_ports() {
            fragment.0.set(&packet.flow);
            fragment.0.ports = packet.id.to_ne_bytes();
            if packet.part == Part::Header {
                table.set_fragment_ports(fragment, &packet.flow.ports);
            } else if packet.part == Part::Fragment {
                match table.fragment_ports(fragment) {
                    Some(ports) => packet.flow.ports = ports,
                    None => packet.part = Part::Orphan,
                }
            }
        }
    } else if packet.part == Part::Header && packet.is_icmp_error() {
        let ethertype = if packet.is_v4() { ETH_P_IP } else { ETH_P_IPV6 };
        let at = packet.transport_at as usize + SHORT_HEADER;
        quoted.part = quoted.read(frame, at, ethertype, vni, true);
        if quoted.part == Part::Header && ip_eq(&quoted.flow.src, &packet.flow.dst) {
            packet.part = Part::Error;
            flow.set_reversed(&quoted.flow);
            return;
        }
    }
    flow.set(&packet.flow);
}

impl Headers {
    /// Whether it is IPv4.
    #[inline(always)]
    pub const fn is_v4(&self) -> bool {
        self.version == 4
    }

    /// Whether it is a [`Part::Error`].
    #[inline(always)]
    pub const fn is_error(&self) -> bool {
        matches!(self.part, Part::Error)
    }

    /// Whether it is a [`Part::Header`]. Only those create and update entries.
    #[inline(always)]
    pub const fn has_header(&self) -> bool {
        matches!(self.part, Part::Header)
    }

    /// Whether it belongs to a flow that can be looked up.
    #[inline(always)]
    pub const fn has_flow(&self) -> bool {
        matches!(self.part, Part::Header | Part::Fragment | Part::Error)
    }

    /// Whether it opens a TCP connection. All later segments have ACK or RST.
    #[inline(always)]
    pub const fn is_syn(&self) -> bool {
        self.has_header() && self.flow.is_tcp() && self.tcp_flags() & (tcp::RST | tcp::ACK) == 0
    }

    /// Whether it resets a TCP connection.
    #[inline(always)]
    pub const fn is_reset(&self) -> bool {
        self.has_header() && self.flow.is_tcp() && self.tcp_flags() & tcp::RST != 0
    }

    /// Whether it is a [`tcp::DENIAL`].
    #[inline(always)]
    pub const fn is_denial(&self) -> bool {
        self.is_reset() && self.tcp_flags() == tcp::DENIAL
    }

    /// Whether it is a SYN or a SYN-ACK.
    #[inline(always)]
    pub const fn is_handshake(&self) -> bool {
        self.has_header() && self.flow.is_tcp() && self.tcp_flags() & tcp::SYN != 0
    }

    /// Whether it accepts a TCP connection.
    #[inline(always)]
    pub const fn is_syn_ack(&self) -> bool {
        self.is_handshake() && self.tcp_flags() & (tcp::RST | tcp::ACK) == tcp::ACK
    }

    /// Whether it may be the first packet of a TCP or UDP flow.
    #[inline(always)]
    pub const fn may_begin_flow(&self) -> bool {
        self.is_syn() || (self.has_header() && self.flow.protocol == PROTO_UDP as u32)
    }

    /// Whether it is a TCP segment with data. A GSO packet above 64 KiB has the length 0.
    #[inline(always)]
    pub const fn has_tcp_data(&self) -> bool {
        self.flow.is_tcp() && self.end != self.transport_at + self.tcp_header_len()
    }

    /// The length of the data in a TCP segment that is no GSO packet.
    #[inline(always)]
    pub const fn tcp_data_len(&self) -> u32 {
        self.end
            .saturating_sub(self.transport_at + self.tcp_header_len())
    }

    /// A TCP segment's sequence number.
    #[inline(always)]
    pub const fn tcp_sequence(&self) -> u32 {
        u32::from_be(word(&self.transport, 4))
    }

    /// A TCP segment's acknowledgement number.
    #[inline(always)]
    pub const fn tcp_acknowledgement(&self) -> u32 {
        u32::from_be(word(&self.transport, 8))
    }

    /// The length of a TCP segment's header, with its options.
    #[inline(always)]
    pub const fn tcp_header_len(&self) -> u32 {
        (self.transport[12] >> 4) as u32 * 4
    }

    /// Whether it opens an SCTP association.
    #[inline(always)]
    pub const fn is_sctp_init(&self) -> bool {
        self.has_header() && self.is_sctp() && self.transport[12] == SCTP_INIT
    }

    #[inline(always)]
    const fn is_sctp(&self) -> bool {
        self.flow.protocol == PROTO_SCTP as u32
    }

    /// Whether it is UDP, SCTP, or a TCP segment that neither opens nor closes its connection.
    #[inline(always)]
    pub const fn is_routine(&self) -> bool {
        const STATE: u8 = tcp::FIN | tcp::SYN | tcp::RST | tcp::ACK;
        self.has_header()
            && match self.flow.is_tcp() {
                true => self.tcp_flags() & STATE == tcp::ACK,
                false => self.has_ports(),
            }
    }

    /// Whether it is ICMP or ICMPv6.
    #[inline(always)]
    pub const fn is_icmp(&self) -> bool {
        self.flow.protocol == PROTO_ICMP as u32
    }

    /// Whether it is an echo request.
    #[inline(always)]
    pub const fn is_ping(&self) -> bool {
        let request = if self.is_v4() { 8 } else { 128 };
        self.has_header() && self.is_icmp() && self.icmp_type() == request
    }

    /// The type of an ICMP message.
    #[inline(always)]
    pub const fn icmp_type(&self) -> u8 {
        self.transport[0]
    }

    /// Whether it is a [`Part::Error`] that reports an unreachable destination, and not a path's MTU.
    #[inline(always)]
    pub(super) const fn is_unreachable(&self) -> bool {
        let is_unreachable = match self.is_v4() {
            true => self.icmp_type() == 3 && self.transport[1] != 4,
            false => self.icmp_type() == 1,
        };
        self.is_error() && is_unreachable
    }

    #[inline(always)]
    pub(super) const fn tcp_flags(&self) -> u8 {
        self.transport[13]
    }

    /// Whether its protocol has ports.
    #[inline(always)]
    pub const fn has_ports(&self) -> bool {
        self.flow.has_ports()
    }

    #[inline(always)]
    const fn is_icmp_error(&self) -> bool {
        self.is_icmp()
            && match self.is_v4() {
                true => matches!(self.icmp_type(), 3 | 11 | 12),
                false => self.icmp_type() < 128,
            }
    }

    /// Reads the packet at `at`. One that is `quoted` may end after its ports.
    #[inline(always)]
    fn read<F: Frame>(
        &mut self,
        frame: &F,
        at: usize,
        ethertype: u16,
        vni: u32,
        quoted: bool,
    ) -> Part {
        self.flow.vni = vni;
        self.flow.protocol = 0;
        self.flow.ports = [0; 4];
        self.version = 0;
        self.ip_at = at as u32;
        self.more = 0;
        let part = match ethertype {
            ETH_P_IP => self.read_v4(frame, at),
            ETH_P_IPV6 => self.read_v6(frame, at),
            ETH_P_ARP => Part::Arp,
            _ => {
                self.flow.src = zero_ip();
                self.flow.dst = zero_ip();
                Part::NotIp
            }
        };
        if part != Part::Header {
            return part;
        }
        let at = self.transport_at as usize;
        let complete = if (self.flow.is_tcp() || self.is_sctp()) && !quoted {
            frame.read_into(at, &mut self.transport[..14])
        } else if self.has_ports() || self.is_icmp() {
            frame.read_into(at, &mut self.transport[..4])
        } else {
            true
        };
        if !complete {
            return Part::Invalid;
        }
        if self.has_ports() {
            self.flow.ports = word(&self.transport, 0).to_ne_bytes();
        }
        Part::Header
    }

    #[inline(always)]
    fn read_v4<F: Frame>(&mut self, frame: &F, at: usize) -> Part {
        if !frame.read_into(at, &mut self.buffer) {
            return Part::Invalid;
        }
        let h = &self.buffer;
        let (plain, protocol, fragment) = (h[0] == 0x45, h[9], be16(h[6], h[7]));
        self.version = 4;
        self.flow.src = map_v4(word(h, 12).to_ne_bytes());
        self.flow.dst = map_v4(word(h, 16).to_ne_bytes());
        self.end = at as u32 + u32::from(be16(h[2], h[3]));
        self.id = be16(h[4], h[5]).into();
        self.more = (fragment & 0x2000).into();
        self.transport_at = (at + IPV4_LEN) as u32;
        match fragment & 0x1fff {
            0 if !plain => Part::Hidden,
            offset => self.classify(protocol, PROTO_ICMP, offset),
        }
    }

    #[inline(always)]
    fn read_v6<F: Frame>(&mut self, frame: &F, at: usize) -> Part {
        let complete = frame.read_into(at, &mut self.buffer[..SHORT_HEADER])
            && frame.read_into(at + 8, &mut self.flow.src)
            && frame.read_into(at + 24, &mut self.flow.dst);
        if !complete {
            return Part::Invalid;
        }
        self.version = 6;
        self.transport_at = (at + IPV6_LEN) as u32;
        self.end = self.transport_at + u32::from(be16(self.buffer[4], self.buffer[5]));
        let (mut next, mut offset) = (self.buffer[6], 0);
        if next == FRAGMENT {
            if !frame.read_into(at + IPV6_LEN, &mut self.buffer[..SHORT_HEADER]) {
                return Part::Invalid;
            }
            let fragment = be16(self.buffer[2], self.buffer[3]);
            (next, offset) = (self.buffer[0], fragment >> 3);
            self.id = word(&self.buffer, 4);
            self.more = (fragment & 1).into();
            self.transport_at += SHORT_HEADER as u32;
        }
        self.classify(next, PROTO_ICMPV6, offset)
    }

    /// Sets the protocol. `icmp` is the number of this IP version's ICMP, and `offset` that of the
    /// fragment, in units of eight bytes.
    #[inline(always)]
    fn classify(&mut self, protocol: u8, icmp: u8, offset: u16) -> Part {
        self.flow.protocol = match protocol {
            _ if protocol == icmp => PROTO_ICMP.into(),
            // The other IP version's ICMP isn't valid here.
            PROTO_ICMP | PROTO_ICMPV6 => return Part::Invalid,
            // Extension headers.
            0 | 43 | FRAGMENT | 51 | 60 if offset == 0 => return Part::Hidden,
            _ => protocol.into(),
        };
        match offset {
            0 => Part::Header,
            // It could overwrite the flags in the first fragment's TCP header (RFC 3128).
            1 => Part::Invalid,
            _ => Part::Fragment,
        }
    }
}
