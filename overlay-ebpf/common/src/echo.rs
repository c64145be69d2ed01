//! VTEP echo: packets by which an agent finds out whether another host's data path works, how long
//! it takes, and how large packets may be. The uplink program answers them by itself, whether or
//! not an agent runs there.
//!
//! ```text
//!  outer IP and UDP         VXLAN, flags 0x08, VNI 0    message              to any length
//! +-----------------------+---------------------------+--------------------+---------------+
//! | from any port         |                           |                    |               |
//! | to the data port      | 08 00 00 00  00 00 00 00  | see below, 16      | padding       |
//! +-----------------------+---------------------------+--------------------+---------------+
//!
//!  request 2   answer 2   magic 4       nonce 8
//! +----------+----------+-------------+------------------------------+
//! | 1        | 0        | "OVLE"      | the asker's, any             |      a request
//! | 0        | 1        | "OVLE"      | the same                     |      its answer
//! | 2        | 0        | "OVLE"      | the asker's, any             |      a checksum probe
//! | 0        | 2        | "OVLE"      | the same                     |      its answer: sound
//! | 0        | 3        | "OVLE"      | the same                     |      its answer: unsound
//! +----------+----------+-------------+------------------------------+
//! ```
//!
//! VNI 0 belongs to no network. An answer is the request with source and destination exchanged, and
//! also the first two words of the message. This changes no checksum, so the answer is made in
//! place. It is as long as the request, so the padding shows which size passes in both directions.
//! It continues with what is left of the request's TTL or hop limit.
//!
//! A checksum probe has no padding. Its UDP checksum is offloaded, as containers' checksums are. If
//! the checksum hasn't been computed on arrival, a hook or a driver on the way has lost the
//! information that it must be. Then the answer says so, and has no checksum itself. At tcx, the
//! kernel still has this information, so the checksum counts as correct, whatever the bytes are.
//! Hosts that don't know such probes drop them.
//!
//! Only requests from a known VTEP whose lengths agree exactly are answered. The answer goes to the
//! port from which the request came. Usually that isn't the data port, but that of a UDP socket of
//! the agent, which recognizes the answer by its nonce. (A socket on the data port would keep the
//! kernel from merging tunnelled packets: see `overlay_host::outer_gro`.) A request from the data
//! port itself shows whether the requesting host's uplink carries frames for containers: its
//! program takes the answer, and redirects it to the agent over the punt link. So do all answers
//! of a host whose [IPsec](crate::underlay::PathKey::IPSEC) covers the requesting one.
//!
//! The agent's socket must send everything else without UDP checksums (`SO_NO_CHECK`; for IPv6
//! `UDP_NO_CHECK6_TX`, and `UDP_NO_CHECK6_RX` to receive the answers), because XDP on a veth loses
//! the information about offloaded checksums. It should set DF (`IP_PMTUDISC_PROBE`), and must not
//! use UDP segmentation offload.

use crate::wire::{VXLAN_FLAG_VNI, VXLAN_LEN};

/// The VNI of echoes.
pub const VNI: u32 = 0;
/// Identifies a message.
pub const MAGIC: [u8; 4] = *b"OVLE";
/// The first two words of a request, as one number.
const REQUEST: u32 = 0x0001_0000;
/// The same words of an answer.
const ANSWER: u32 = 0x0000_0001;
/// The same words of a checksum probe.
const CHECKSUM_REQUEST: u32 = 0x0002_0000;
/// The same words of the answer to a checksum probe that had a correct checksum.
const CHECKSUM_SOUND: u32 = 0x0000_0002;
/// The same words of the answer to a checksum probe that had a wrong checksum.
const CHECKSUM_UNSOUND: u32 = 0x0000_0003;
/// These last words, as bytes.
pub const UNSOUND: [u8; 4] = CHECKSUM_UNSOUND.to_be_bytes();
/// The length of a message, in bytes.
pub const MESSAGE_LEN: usize = 16;
/// The shortest UDP payload: VXLAN header and message.
pub const PAYLOAD_LEN: usize = VXLAN_LEN + MESSAGE_LEN;

/// What an answer reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Says {
    /// The request has arrived.
    Here,
    /// A checksum probe has arrived with a correct checksum.
    Sound,
    /// A checksum probe has arrived with a wrong checksum.
    Unsound,
}

/// An answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Answer {
    /// The request's nonce.
    pub nonce: u64,
    /// What it reports.
    pub says: Says,
}

/// The UDP payload of a request. Padding may follow it.
pub const fn request(nonce: u64) -> [u8; PAYLOAD_LEN] {
    message(REQUEST, nonce)
}

/// The UDP payload of a checksum probe.
pub const fn checksum_request(nonce: u64) -> [u8; PAYLOAD_LEN] {
    message(CHECKSUM_REQUEST, nonce)
}

const fn message(kind: u32, nonce: u64) -> [u8; PAYLOAD_LEN] {
    let [k0, k1, k2, k3] = kind.to_be_bytes();
    let [m0, m1, m2, m3] = MAGIC;
    let [n0, n1, n2, n3, n4, n5, n6, n7] = nonce.to_be_bytes();
    [
        VXLAN_FLAG_VNI,
        0,
        0,
        0,
        0,
        0,
        0,
        0,
        k0,
        k1,
        k2,
        k3,
        m0,
        m1,
        m2,
        m3,
        n0,
        n1,
        n2,
        n3,
        n4,
        n5,
        n6,
        n7,
    ]
}

/// Reads an answer from its UDP payload. Returns `None` if it isn't one.
pub fn answer(payload: &[u8]) -> Option<Answer> {
    let (vxlan, message) = payload.split_first_chunk::<VXLAN_LEN>()?;
    let (words, message) = message.split_first_chunk()?;
    let (magic, message) = message.split_first_chunk::<4>()?;
    let nonce = u64::from_be_bytes(*message.first_chunk()?);
    let says = match u32::from_be_bytes(*words) {
        ANSWER => Says::Here,
        CHECKSUM_SOUND => Says::Sound,
        CHECKSUM_UNSOUND => Says::Unsound,
        _ => return None,
    };
    let on_vni_0 = vxlan[0] & VXLAN_FLAG_VNI != 0 && vxlan[4..7] == [0; 3];
    (on_vni_0 && *magic == MAGIC).then_some(Answer { nonce, says })
}

/// Whether a message is a request, by its first two words and its magic.
#[inline(always)]
pub const fn is_request(words: [u8; 4], magic: [u8; 4]) -> bool {
    is(REQUEST, words, magic)
}

/// Whether a message is a checksum probe.
#[inline(always)]
pub const fn is_checksum_request(words: [u8; 4], magic: [u8; 4]) -> bool {
    is(CHECKSUM_REQUEST, words, magic)
}

/// Whether a message is an answer that may come to the data port. Only XDP finds wrong checksums,
/// and it answers to the request's port.
#[inline(always)]
pub const fn is_answer(words: [u8; 4], magic: [u8; 4]) -> bool {
    is(ANSWER, words, magic) || is(CHECKSUM_SOUND, words, magic)
}

#[inline(always)]
const fn is(kind: u32, words: [u8; 4], magic: [u8; 4]) -> bool {
    u32::from_ne_bytes(magic) == u32::from_ne_bytes(MAGIC) && u32::from_be_bytes(words) == kind
}

#[cfg(test)]
mod tests {
    use super::*;

    const NONCE: u64 = 0x0102_0304_0506_0708;

    #[test]
    fn the_format() {
        for (kind, request) in [(1, request(NONCE)), (2, checksum_request(NONCE))] {
            assert_eq!(request[..8], [8, 0, 0, 0, 0, 0, 0, 0]);
            assert_eq!(request[8..12], [0, kind, 0, 0]);
            assert_eq!(request[12..16], *b"OVLE");
            assert_eq!(request[16..], [1, 2, 3, 4, 5, 6, 7, 8]);
            assert_eq!(answer(&request), None, "a request is no answer");
            let words = [0, kind, 0, 0];
            assert_eq!(is_request(words, MAGIC), kind == 1);
            assert_eq!(is_checksum_request(words, MAGIC), kind == 2);
            assert!(!is_answer(words, MAGIC));
        }
    }

    #[test]
    fn answers() {
        let mut answered = [&request(NONCE)[..], &[0xee; 100]].concat();
        for (kind, says) in [(1, Says::Here), (2, Says::Sound), (3, Says::Unsound)] {
            answered[8..12].copy_from_slice(&[0, 0, 0, kind]);
            let nonce = NONCE;
            assert_eq!(answer(&answered), Some(Answer { nonce, says }));
            assert_eq!(answer(&answered[..24]), Some(Answer { nonce, says }));
            assert_eq!(answer(&answered[..23]), None);
        }
        assert_eq!(answered[8..12], UNSOUND);
        assert!(is_answer([0, 0, 0, 1], MAGIC));
        assert!(is_answer([0, 0, 0, 2], MAGIC));
        assert!(!is_answer(UNSOUND, MAGIC));
        for (at, value) in [(0, 0), (4, 1), (6, 1), (9, 1), (11, 0), (11, 4), (12, b'o')] {
            let mut broken = answered.clone();
            broken[at] = value;
            assert_eq!(answer(&broken), None, "byte {at} is {value}");
        }
    }
}
