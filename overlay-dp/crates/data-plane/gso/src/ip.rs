//! Reads and updates the IP header fields that differ between segments, and computes checksums.

use std::ops::Range;

use overlay_common::checksum;
use overlay_common::wire::{IPV4_LEN, IPV6_LEN, PROTO_TCP, PROTO_UDP, be16};

use crate::offload::GsoType;

/// The one's complement sum of the bytes as big-endian 16-bit words (RFC 1071).
pub fn sum(bytes: &[u8]) -> u16 {
    let (blocks, rest) = bytes.as_chunks::<32>();
    let mut lanes = [0_u64; 8];
    for block in blocks {
        let (words, _) = block.as_chunks::<4>();
        for (lane, word) in lanes.iter_mut().zip(words) {
            *lane += u64::from(u32::from_ne_bytes(*word));
        }
    }
    let mut sum: u64 = lanes.iter().sum();
    let (pairs, odd) = rest.as_chunks::<2>();
    sum += pairs
        .iter()
        .map(|pair| u64::from(u16::from_ne_bytes(*pair)))
        .sum::<u64>();
    if let [last] = odd {
        sum += u64::from(u16::from_ne_bytes([*last, 0]));
    }
    sum = (sum & 0xffff_ffff) + (sum >> 32);
    sum = (sum & 0xffff) + (sum >> 16 & 0xffff) + (sum >> 32);
    u16::from_be(checksum::fold(sum as u32))
}

/// Adds numbers in one's complement, as checksums do.
pub fn add(numbers: [u16; 3]) -> u16 {
    checksum::fold(numbers.into_iter().map(u32::from).sum())
}

/// The sum of a packet's pseudo-header. `ip` is its IP header, which has no options.
pub fn pseudo_sum(frame: &[u8], ip: Range<usize>, protocol: GsoType) -> u16 {
    // The IP header ends with both addresses.
    let addresses_len = if ip.len() == IPV4_LEN { 8 } else { 32 };
    let number = if protocol == GsoType::Udp {
        PROTO_UDP
    } else {
        PROTO_TCP
    };
    add([
        sum(&frame[ip.end - addresses_len..ip.end]),
        number.into(),
        (frame.len() - ip.end) as u16,
    ])
}

/// Reads the 16-bit number at `at`.
pub fn get(bytes: &[u8], at: usize) -> Option<u16> {
    let [high, low] = *bytes.get(at..)?.first_chunk()?;
    Some(be16(high, low))
}

/// Writes a 16-bit number at `at`.
pub fn put(bytes: &mut [u8], at: usize, number: u16) -> Option<()> {
    *bytes.get_mut(at..)?.first_chunk_mut()? = number.to_be_bytes();
    Some(())
}

/// Sets the length in the IP header at `at`, so that the packet ends where the frame does. Adds
/// `count` to the identification of an IPv4 packet, and updates its header checksum.
pub fn set_len(frame: &mut [u8], at: usize, count: u16) -> Option<()> {
    let len = u16::try_from(frame.len().checked_sub(at)?).ok()?;
    if frame.get(at)? >> 4 == 6 {
        return put(frame, at + 4, len.checked_sub(IPV6_LEN as u16)?);
    }
    let (old_len, old_id) = (get(frame, at + 2)?, get(frame, at + 4)?);
    let id = old_id.wrapping_add(count);
    let sum = checksum::update(get(frame, at + 10)?, old_len, len);
    put(frame, at + 2, len)?;
    put(frame, at + 4, id)?;
    put(frame, at + 10, checksum::update(sum, old_id, id))
}
