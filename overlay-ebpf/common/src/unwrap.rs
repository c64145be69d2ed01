//! What the programs and the agent agree on about the vxlan device that clears a packet's tunnel GSO type.

use core::net::{Ipv4Addr, Ipv6Addr};

use crate::outer::{OuterV4, OuterV6};
use crate::wire::{Mac, OUTER_V4_LEN, word};

/// The index of the vxlan device in [the map](crate::layout::names::UNWRAPPER).
pub const DEVICE: u32 = 0;
/// The index of the veth that leads to the device's socket.
pub const LINK_V4: u32 = 1;
/// The index of the same veth, if its peer has IPv6.
pub const LINK_V6: u32 = 2;
/// The size of that map.
pub const ENTRIES: u32 = 3;

/// The address of that peer. Nothing else is in its namespace, so any address would do.
pub const IPV4: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
/// The same for IPv6.
pub const IPV6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1);
/// The socket's UDP port. It is no tunnel's usual one, because `ip link` shows it in the host's namespace.
pub const PORT: u16 = 9;
/// The longest frame that the length fields of its headers can describe, in bytes.
pub const MAX_FRAME_LEN: u32 = u16::MAX as u32 - OUTER_V4_LEN as u32;

/// The headers in which a frame goes to the device. The source is in the peer's subnet, for reverse path filters.
pub const OUTER_V4: OuterV4 = OuterV4 {
    dst_mac: [0; 6],
    src_mac: [0; 6],
    src: Ipv4Addr::from_bits(IPV4.to_bits() + 1).octets(),
    dst: IPV4.octets(),
    tos: 0,
    src_port: PORT,
    dst_port: PORT,
    vni: 0,
};
/// The same for an IPv6 packet.
pub const OUTER_V6: OuterV6<'static> = OuterV6 {
    dst_mac: [0; 6],
    src_mac: [0; 6],
    src: &IPV6.octets(),
    dst: &IPV6.octets(),
    tos: 0,
    flow_label: 0,
    src_port: PORT,
    dst_port: PORT,
    vni: 0,
};

/// What a frame has in place of its destination MAC on that way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Label {
    /// The ifindex of the router's port.
    pub port: u32,
    /// See [`InFlight`].
    pub sequence: u8,
}

impl Label {
    /// Encodes it as a unicast address, so that the host ignores the frame if the device has no program.
    #[inline(always)]
    pub fn to_mac(self) -> Mac {
        let [a, b, c, d] = self.port.to_ne_bytes();
        [2, self.sequence, a, b, c, d]
    }

    /// The reverse.
    #[inline(always)]
    pub fn from_mac(mac: &Mac) -> Label {
        Label {
            port: word(mac, 2),
            sequence: mac[1],
        }
    }
}

/// Whether one CPU has frames on that way. They return in order, so the next one makes up for a lost one.
#[repr(C)]
#[derive(Default)]
pub struct InFlight {
    sent: u8,
    returned: u8,
}

impl InFlight {
    /// Returns the sequence number for the next frame.
    #[inline(always)]
    pub fn on_send(&mut self) -> u8 {
        self.sent = self.sent.wrapping_add(1);
        self.sent
    }

    /// Records that the frame with this sequence number is back.
    #[inline(always)]
    pub fn on_return(&mut self, sequence: u8) {
        self.returned = sequence;
    }

    /// Whether the last frame is back.
    #[inline(always)]
    pub fn is_empty(&self) -> bool {
        self.sent == self.returned
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_frame_counts_until_the_next_one_returns() {
        let mut in_flight = InFlight::default();
        for _ in 0..300 {
            let [first, _lost] = [in_flight.on_send(), in_flight.on_send()];
            in_flight.on_return(first);
            assert!(!in_flight.is_empty());
            let label = Label {
                port: 0x0102_0304,
                sequence: in_flight.on_send(),
            };
            assert_eq!(Label::from_mac(&label.to_mac()), label);
            in_flight.on_return(label.sequence);
            assert!(in_flight.is_empty());
        }
    }
}
