//! MSS clamping, which keeps TCP within a path's MTU without any ICMP.

use etherparse::{EtherType, IpNumber, tcp_option};
use etherparse::{
    Ethernet2HeaderSlice, Ipv4HeaderSlice, Ipv6HeaderSlice, TcpHeader, TcpHeaderSlice,
};
use overlay_common::checksum;
use overlay_common::wire::{ETH_LEN, IPV4_LEN, IPV6_LEN};

/// The offset of the checksum in a TCP header.
const CHECKSUM_AT: usize = 16;

/// Lowers the MSS option of a SYN in an Ethernet frame, so that segments fit in `mtu` bytes. Its
/// checksum must be complete. Returns `None` if nothing has changed.
pub fn clamp(frame: &mut [u8], mtu: usize) -> Option<()> {
    let (tcp_at, min_ip_len) = find_tcp(frame)?;
    let tcp = frame.get_mut(tcp_at..)?;
    let header = TcpHeaderSlice::from_slice(tcp)
        .ok()
        .filter(TcpHeaderSlice::syn)?;
    let (offset, old) = find_mss(header.options())?;
    let new = u16::try_from(mtu.checked_sub(min_ip_len + TcpHeader::MIN_LEN)?).ok();
    let new = new.filter(|new| *new < old)?;
    // At an odd offset, the value's bytes are in the opposite halves of the summed words.
    let summed = |mss: u16| {
        if offset % 2 == 0 {
            mss
        } else {
            mss.swap_bytes()
        }
    };
    let sum = checksum::update(header.checksum(), summed(old), summed(new));
    *tcp[CHECKSUM_AT..].first_chunk_mut()? = sum.to_be_bytes();
    *tcp[TcpHeader::MIN_LEN + offset..].first_chunk_mut()? = new.to_be_bytes();
    Some(())
}

/// Returns the offset of the TCP header, and the length of an IP header without options.
fn find_tcp(frame: &[u8]) -> Option<(usize, usize)> {
    let packet = frame.get(ETH_LEN..)?;
    match Ethernet2HeaderSlice::from_slice(frame).ok()?.ether_type() {
        EtherType::IPV4 => {
            let ip = Ipv4HeaderSlice::from_slice(packet).ok()?;
            let is_tcp = ip.protocol() == IpNumber::TCP && !ip.is_fragmenting_payload();
            is_tcp.then_some((ETH_LEN + ip.slice().len(), IPV4_LEN))
        }
        EtherType::IPV6 => {
            let ip = Ipv6HeaderSlice::from_slice(packet).ok()?;
            (ip.next_header() == IpNumber::TCP).then_some((ETH_LEN + IPV6_LEN, IPV6_LEN))
        }
        _ => None,
    }
}

/// Returns the offset and the value of the MSS.
fn find_mss(options: &[u8]) -> Option<(usize, u16)> {
    let mut at = 0;
    loop {
        at += match *options.get(at..)? {
            [tcp_option::KIND_MAXIMUM_SEGMENT_SIZE, 4, high, low, ..] => {
                return Some((at + 2, u16::from_be_bytes([high, low])));
            }
            [tcp_option::KIND_NOOP, ..] => 1,
            [kind, len @ 2..=u8::MAX, ..] if kind != tcp_option::KIND_END => usize::from(len),
            _ => return None,
        };
    }
}

#[cfg(test)]
mod tests {
    use etherparse::PacketBuilder;

    use super::*;

    fn segment(is_v6: bool, is_syn: bool, before: &[u8], mss: u16) -> Vec<u8> {
        let link = PacketBuilder::ethernet2([2; 6], [4; 6]);
        let ip = match is_v6 {
            true => link.ipv6([1; 16], [2; 16], 64),
            false => link.ipv4([1; 4], [2; 4], 64),
        };
        let mut tcp = TcpHeader::new(1, 2, 3, 4);
        tcp.syn = is_syn;
        tcp.set_options_raw(&[before, &[2, 4], &mss.to_be_bytes()].concat())
            .unwrap();
        let mut frame = Vec::new();
        ip.tcp_header(tcp).write(&mut frame, &[]).unwrap();
        frame
    }

    #[test]
    fn only_a_larger_mss_in_a_syn_is_lowered() {
        for (is_v6, is_syn, before, mss, expected) in [
            (false, true, &[][..], 1410, 1132),
            (true, true, &[], 1410, 1112),
            (false, true, &[1], 1410, 1132),
            (false, true, &[30, 4, 2, 4], 1410, 1132),
            (false, true, &[], 536, 536),
            (false, false, &[], 1410, 1410),
            (false, true, &[0], 1410, 1410),
            (false, true, &[30, 0], 1410, 1410),
        ] {
            let mut frame = segment(is_v6, is_syn, before, mss);
            assert!((0..frame.len()).all(|len| clamp(&mut frame[..len], 1172).is_none()));
            clamp(&mut frame, 1172);
            assert_eq!(
                frame,
                segment(is_v6, is_syn, before, expected),
                "{before:?}"
            );
        }
    }
}
