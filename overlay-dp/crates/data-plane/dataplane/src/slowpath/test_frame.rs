//! The frames that `verify` sends from containers' interfaces.
//!
//! A test frame is a unicast ARP probe for the address 0.0.0.0. The programs forward it by its MACs,
//! no policy applies to it, and containers ignore it. The unused target MAC carries a nonce.

use overlay_common::wire::{ETH_LEN, Mac};

use super::floating::PROBE_MAC;

/// The slow path returns test frames to this address to their sender.
pub const AGENT: Mac = PROBE_MAC;
/// The offset of the nonce, which is in network byte order.
pub const NONCE_AT: usize = ETH_LEN + 18;
const LEN: usize = ETH_LEN + 28;
/// The EtherType, and the fixed fields of a request for an IPv4 address over Ethernet (RFC 826).
const ARP_REQUEST: [u8; 10] = [0x08, 0x06, 0, 1, 0x08, 0, 6, 4, 0, 1];

/// Builds a test frame.
pub fn build(from: Mac, to: Mac, nonce: u32) -> Vec<u8> {
    [
        &to[..],
        &from,
        &ARP_REQUEST,
        &from,
        &[0; 4],
        &nonce.to_be_bytes(),
        &[0; 6],
    ]
    .concat()
}

/// Returns the reply if `frame` is a test frame from this MAC to [`AGENT`].
pub(super) fn reply(frame: &[u8], from: Mac) -> Option<Vec<u8>> {
    let nonce = u32::from_be_bytes(*frame.get(NONCE_AT..LEN)?.first_chunk()?);
    frame
        .starts_with(&build(from, AGENT, nonce))
        .then(|| build(AGENT, from, nonce))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_test_frames_get_a_reply() {
        let mac = [2, 0, 0, 0, 0, 7];
        let mut frame = build(mac, AGENT, 0x0102_0304);
        assert_eq!(reply(&frame, mac), Some(build(AGENT, mac, 0x0102_0304)));
        assert_eq!(reply(&frame[..LEN - 1], mac), None);
        frame[LEN - 1] = 1;
        assert_eq!(reply(&frame, mac), None);
    }
}
