//! Splits super-packets into single frames, as the kernel's GSO does.

use overlay_common::wire::{IPV4_LEN, IPV6_LEN};

use crate::ip::{add, get, pseudo_sum, put, set_len, sum};
use crate::offload::{Checksum, GsoType, Offload};

/// Room for a frame's headers. Ethernet, VXLAN, IP and TCP headers together are shorter.
const MOST_HEADERS: usize = 320;
/// TCP flags that only the last segment keeps (FIN and PSH), and the one that only the first
/// segment keeps (CWR).
const LAST_ONLY: u8 = 0x01 | 0x08;
const FIRST_ONLY: u8 = 0x80;
/// Offset of the checksum in an SCTP header. No other protocol has its checksum there.
const SCTP_CHECKSUM: u16 = 8;

/// Gives a super-packet an offloaded checksum if it has none. With `rx-gro-list`, GRO only chains
/// packets, and leaves the first one's checksum in the header. Returns `None` if the frame is too short.
pub fn with_checksum(frame: &mut [u8], offload: Offload, ip_at: usize) -> Option<Offload> {
    let (Some(segments), None) = (offload.segments, offload.checksum) else {
        return Some(offload);
    };
    let is_ipv6 = frame.get(ip_at)? >> 4 == 6;
    let l4_at = ip_at + if is_ipv6 { IPV6_LEN } else { IPV4_LEN };
    let offset = segments.protocol.checksum_offset();
    let pseudo =
        (l4_at < frame.len()).then(|| pseudo_sum(frame, ip_at..l4_at, segments.protocol))?;
    put(frame, l4_at + usize::from(offset), pseudo)?;
    Some(Offload {
        checksum: Some(Checksum {
            start: l4_at as u16,
            offset,
        }),
        ..offload
    })
}

/// Calls `each` with every frame that `frame` stands for. If it isn't a super-packet, that is
/// `frame` itself. The IP header to adjust is at `ip_at`. Checksums are left to
/// [`finish_checksum`].
///
/// Each segment's headers are written directly in front of its payload, over the previous segment.
/// Returns `None` if the headers don't agree with `offload`.
pub fn segment(
    frame: &mut [u8],
    offload: &Offload,
    ip_at: usize,
    mut each: impl FnMut(&mut [u8]),
) -> Option<()> {
    let Some(segments) = offload.segments else {
        each(frame);
        return Some(());
    };
    let checksum = offload.checksum?;
    let l4_at = usize::from(checksum.start);
    let l4_len = match segments.protocol {
        GsoType::TcpV4 | GsoType::TcpV6 => usize::from(frame.get(l4_at + 12)? >> 4) * 4,
        GsoType::Udp => 8,
    };
    let payload_at = l4_at + l4_len;
    let mut room = [0; MOST_HEADERS];
    let headers = room.get_mut(..payload_at)?;
    headers.copy_from_slice(frame.get(..payload_at)?);
    let whole_len = frame.len() - l4_at;
    let size = usize::from(segments.size);

    let mut at = payload_at;
    let mut index = 0;
    while at < frame.len() {
        let end = frame.len().min(at + size.max(1));
        let is_last = end == frame.len();
        let segment = frame.get_mut(at - payload_at..end)?;
        segment.get_mut(..payload_at)?.copy_from_slice(headers);
        set_len(segment, ip_at, index)?;
        let len = (segment.len() - l4_at) as u16;
        let sum_at = l4_at + usize::from(checksum.offset);
        let pseudo = add([get(segment, sum_at)?, !(whole_len as u16), len]);
        put(segment, sum_at, pseudo)?;
        if segments.protocol == GsoType::Udp {
            put(segment, l4_at + 4, len)?;
        } else {
            let number: &mut [u8; 4] = segment.get_mut(l4_at + 4..)?.first_chunk_mut()?;
            let sent = (at - payload_at) as u32;
            *number = u32::from_be_bytes(*number).wrapping_add(sent).to_be_bytes();
            let flags = segment.get_mut(l4_at + 13)?;
            *flags &= if is_last { !0 } else { !LAST_ONLY };
            *flags &= if index == 0 { !0 } else { !FIRST_ONLY };
        }
        each(segment);
        at = end;
        index = index.wrapping_add(1);
    }
    Some(())
}

/// Computes an offloaded checksum. Returns `None` if its field isn't inside the frame.
pub fn finish_checksum(frame: &mut [u8], checksum: Checksum) -> Option<()> {
    let start = usize::from(checksum.start);
    if checksum.offset == SCTP_CHECKSUM {
        let at = start + usize::from(SCTP_CHECKSUM);
        frame.get_mut(at..at + 4)?.fill(0);
        let sum = crc32c(&frame[start..]);
        frame[at..at + 4].copy_from_slice(&sum.to_le_bytes());
        return Some(());
    }
    let sum = !sum(frame.get(start..)?);
    // 0 and 0xffff mean the same in one's complement, but in UDP 0 means that there is no checksum.
    let sum = if sum == 0 { !0 } else { sum };
    put(frame, start + usize::from(checksum.offset), sum)
}

/// The CRC32c that SCTP has as its checksum (RFC 9260, appendix A). One bit at a time, because
/// little SCTP gets here.
fn crc32c(bytes: &[u8]) -> u32 {
    const POLYNOMIAL: u32 = 0x82f6_3b78;
    let step = |crc: u32, _| (crc >> 1) ^ (POLYNOMIAL & (crc & 1).wrapping_neg());
    let next = |crc: u32, byte: &u8| (0..8).fold(crc ^ u32::from(*byte), step);
    !bytes.iter().fold(!0, next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sctp_gets_its_own_checksum() {
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
        // The field counts as zero.
        let mut frame = *b"??12345678\x01\x02\x03\x04more";
        let checksum = Checksum {
            start: 2,
            offset: SCTP_CHECKSUM,
        };
        finish_checksum(&mut frame, checksum).unwrap();
        let sum = crc32c(b"12345678\0\0\0\0more").to_le_bytes();
        assert_eq!(frame[10..14], sum);
        assert_eq!(finish_checksum(&mut frame[..12], checksum), None);
    }
}
