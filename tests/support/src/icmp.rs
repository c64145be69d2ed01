//! Builds echo requests, and recognizes the responses to them on a raw socket.

use etherparse::icmpv4::DestUnreachableHeader::FragmentationNeeded;
use etherparse::{
    IcmpEchoHeader, Icmpv4Header, Icmpv4Slice, Icmpv4Type, Icmpv6Header, Icmpv6Slice, Icmpv6Type,
    LaxIpSlice,
};

/// What the requests of one ping have in common.
pub(crate) struct Echo {
    is_ipv4: bool,
    id: u16,
    payload: Vec<u8>,
}

/// A response to an echo request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Response {
    Reply,
    TooBig { mtu: u32 },
    Unreachable,
}

impl Echo {
    pub(crate) fn new(is_ipv4: bool, id: u16, size: u16) -> Echo {
        let payload = (0..=u8::MAX).cycle().take(size.into()).collect();
        Echo {
            is_ipv4,
            id,
            payload,
        }
    }

    /// The ICMP message with this sequence number. The kernel adds the checksum of ICMPv6.
    pub(crate) fn request(&self, seq: u16) -> Vec<u8> {
        let echo = IcmpEchoHeader { id: self.id, seq };
        let mut message = if self.is_ipv4 {
            Icmpv4Header::with_checksum(Icmpv4Type::EchoRequest(echo), &self.payload)
                .to_bytes()
                .to_vec()
        } else {
            Icmpv6Header::new(Icmpv6Type::EchoRequest(echo))
                .to_bytes()
                .to_vec()
        };
        message.extend(&self.payload);
        message
    }

    /// Returns a response with its request's sequence number, unless the packet is damaged or unrelated.
    pub(crate) fn response(&self, packet: &[u8]) -> Option<(u16, Response)> {
        let (echo, response) = if self.is_ipv4 {
            self.parse_v4(packet)?
        } else {
            self.parse_v6(packet)?
        };
        (echo.id == self.id).then_some((echo.seq, response))
    }

    /// With IPv4, the packet has its IP header, and the kernel has not verified the checksum.
    fn parse_v4(&self, packet: &[u8]) -> Option<(IcmpEchoHeader, Response)> {
        let message = Icmpv4Slice::from_slice(ip_payload(packet)?).ok()?;
        let (kind, payload) = (message.icmp_type(), message.payload());
        // One's complement has two zeros.
        if kind.calc_checksum(payload) % u16::MAX != message.checksum() % u16::MAX {
            return None;
        }
        let error = match kind {
            Icmpv4Type::EchoReply(echo) if payload == self.payload => {
                return Some((echo, Response::Reply));
            }
            Icmpv4Type::DestinationUnreachable(FragmentationNeeded { next_hop_mtu }) => {
                Response::TooBig {
                    mtu: next_hop_mtu.into(),
                }
            }
            Icmpv4Type::DestinationUnreachable(_) => Response::Unreachable,
            _ => return None,
        };
        match Icmpv4Slice::from_slice(ip_payload(payload)?)
            .ok()?
            .icmp_type()
        {
            Icmpv4Type::EchoRequest(echo) => Some((echo, error)),
            _ => None,
        }
    }

    fn parse_v6(&self, packet: &[u8]) -> Option<(IcmpEchoHeader, Response)> {
        let message = Icmpv6Slice::from_slice(packet).ok()?;
        let payload = message.payload();
        let error = match message.icmp_type() {
            Icmpv6Type::EchoReply(echo) if payload == self.payload => {
                return Some((echo, Response::Reply));
            }
            Icmpv6Type::PacketTooBig { mtu } => Response::TooBig { mtu },
            Icmpv6Type::DestinationUnreachable(_) => Response::Unreachable,
            _ => return None,
        };
        match Icmpv6Slice::from_slice(ip_payload(payload)?)
            .ok()?
            .icmp_type()
        {
            Icmpv6Type::EchoRequest(echo) => Some((echo, error)),
            _ => None,
        }
    }
}

/// The payload of an IP packet, which may be truncated.
fn ip_payload(packet: &[u8]) -> Option<&[u8]> {
    let (packet, _) = LaxIpSlice::from_slice(packet).ok()?;
    Some(packet.payload().payload)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(id: u16, payload: &[u8]) -> Vec<u8> {
        let mut packet = Vec::new();
        let builder = etherparse::PacketBuilder::ipv4([10, 0, 0, 3], [10, 0, 0, 2], 64);
        builder
            .icmpv4_echo_reply(id, 5)
            .write(&mut packet, payload)
            .unwrap();
        packet
    }

    #[test]
    fn only_an_intact_reply_to_our_request_counts() {
        let echo = Echo::new(true, 7, 3);
        let mut packet = reply(7, &[0, 1, 2]);
        assert_eq!(echo.response(&packet), Some((5, Response::Reply)));
        assert_eq!(echo.response(&reply(8, &[0, 1, 2])), None);
        assert_eq!(echo.response(&reply(7, &[0, 1, 9])), None);
        let checksum = 22;
        packet[checksum] ^= 1;
        assert_eq!(echo.response(&packet), None);
    }
}
