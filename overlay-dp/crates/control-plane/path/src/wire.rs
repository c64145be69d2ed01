//! The header of all datagrams. It is the same size on all routes, so a change of route doesn't
//! change the room for a payload.
//!
//! ```text
//!  0      1         2 .. 3   4 .. 7    8 .. 15
//! +------+---------+--------+---------+---------+
//! | kind | channel | 0      | session | host id |
//! +------+---------+--------+---------+---------+
//! ```

use overlay_core::model::HostId;

/// The length of a [`Header`], in bytes.
pub const HEADER_LEN: usize = 16;
/// The maximum total length of the datagrams that are sent as one GSO packet, in bytes.
pub const MAX_GSO_LEN: usize = 65_000;

// The first bytes of STUN, DTLS, RTP and QUIC are different (RFC 9443 section 3).
const HANDSHAKE: u8 = 4;
const TO: u8 = 5;
const FROM: u8 = 6;

/// The kind of a payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Channel {
    /// A message for [`Paths::receive`](crate::Paths::receive).
    Control = 0,
    /// The control plane.
    Quic = 1,
    /// Containers' traffic.
    Esp = 2,
    /// A probe of the agent, which the other host returns.
    Probe = 3,
    /// A returned probe.
    ProbeReply = 4,
}

/// What a datagram says about its payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Header {
    /// QUIC between a relay and someone who has no session with it.
    Handshake,
    /// For this host: the receiver, or one that it relays to.
    To(Address),
    /// From this host, forwarded by the sender.
    From(Address),
}

/// The fields of a header that belongs to a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Address {
    /// The kind of payload.
    pub channel: Channel,
    /// The session between the datagram's sender and its receiver.
    pub session: u32,
    /// See [`Header`].
    pub host: HostId,
}

impl Header {
    /// Reads the header at the beginning of a datagram.
    pub fn parse(datagram: &[u8]) -> Option<Header> {
        let bytes: [u8; HEADER_LEN] = *datagram.first_chunk()?;
        let [kind, channel, _, _, s0, s1, s2, s3, host @ ..] = bytes;
        let address = Address {
            channel: Channel::of(channel)?,
            session: u32::from_be_bytes([s0, s1, s2, s3]),
            host: HostId(u64::from_be_bytes(host)),
        };
        match kind {
            HANDSHAKE => Some(Header::Handshake),
            TO => Some(Header::To(address)),
            FROM => Some(Header::From(address)),
            _ => None,
        }
    }

    /// The header as it is sent.
    pub fn to_bytes(self) -> [u8; HEADER_LEN] {
        let mut bytes = [0; HEADER_LEN];
        let (kind, address) = match self {
            Header::Handshake => (HANDSHAKE, None),
            Header::To(address) => (TO, Some(address)),
            Header::From(address) => (FROM, Some(address)),
        };
        bytes[0] = kind;
        if let Some(address) = address {
            bytes[1] = address.channel as u8;
            bytes[4..8].copy_from_slice(&address.session.to_be_bytes());
            bytes[8..].copy_from_slice(&address.host.0.to_be_bytes());
        }
        bytes
    }

    /// A datagram with this header.
    pub fn datagram(self, payload: &[u8]) -> Vec<u8> {
        [&self.to_bytes(), payload].concat()
    }
}

impl Channel {
    fn of(number: u8) -> Option<Channel> {
        use Channel::{Control, Esp, Probe, ProbeReply, Quic};
        let mut all = [Control, Quic, Esp, Probe, ProbeReply].into_iter();
        all.find(|channel| *channel as u8 == number)
    }
}
