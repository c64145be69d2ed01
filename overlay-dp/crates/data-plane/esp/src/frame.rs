//! Turns VXLAN frames into ESP packets and back on the crypt link, from one buffer into another and
//! without allocating.

use std::net::{IpAddr, Ipv6Addr};

use etherparse::{IpNumber, Ipv4Header, Ipv6Header};
use overlay_common::checksum;
use overlay_common::counters::DropReason;
use overlay_common::esp::{self, ALIGN, HEADER_LEN, ICV_LEN, IV_LEN, TRAILER_LEN};
use overlay_common::punt::{self, Kind};
use overlay_common::wire::{
    ETH_LEN, ETH_P_IP, ETH_P_IPV6, IPV4_LEN, IPV6_LEN, Ip16, PROTO_UDP, UDP_LEN, VXLAN_LEN, be16,
    ip16, map_v4,
};
use overlay_core::model::HostId;

use crate::fragment::{self, Fragment, Reassembly};
use crate::sa::{DUMMY_SUBSPACE, Outbound, Sas, Sealed};

const MALFORMED: DropReason = DropReason::MalformedEsp;
/// The next header of a dummy packet (RFC 4303 section 2.6).
const NO_NEXT_HEADER: u8 = 59;
/// The length of a dummy packet's text: not less than that of any frame.
const DUMMY_LEN: usize = 64;
/// The source port of a dummy packet, from the range that frames have.
const DUMMY_PORT: u16 = 49152;
const HOP_LIMIT: u8 = 64;

/// UDP ports of the data plane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ports {
    /// The VXLAN port.
    pub data: u16,
    /// The port for ESP in UDP.
    pub esp: u16,
}

/// An outer IP header: where it ends, and its addresses.
struct Outer {
    udp_at: usize,
    ethertype: u16,
    src: Ip16,
    dst: Ip16,
}

impl Outer {
    /// Reads the IP header of a UDP datagram. Refuses options, extension headers and fragments.
    fn read(frame: &[u8]) -> Option<Outer> {
        let eth: &[u8; ETH_LEN] = frame.first_chunk()?;
        let ethertype = match punt::ethertype(eth) {
            punt::ETH_P_TO_CRYPT => punt::ip_ethertype(*frame.get(ETH_LEN)?),
            ethertype => ethertype,
        };
        match ethertype {
            ETH_P_IP => {
                let ip: &[u8; IPV4_LEN] = frame.get(ETH_LEN..)?.first_chunk()?;
                let whole = be16(ip[6], ip[7]) & 0x3fff == 0;
                let address = |at: usize| Some(map_v4(*ip.get(at..)?.first_chunk()?));
                (ip[0] == 0x45 && ip[9] == PROTO_UDP && whole).then_some(Outer {
                    udp_at: ETH_LEN + IPV4_LEN,
                    ethertype,
                    src: address(12)?,
                    dst: address(16)?,
                })
            }
            ETH_P_IPV6 => {
                let ip: &[u8; IPV6_LEN] = frame.get(ETH_LEN..)?.first_chunk()?;
                (ip[0] >> 4 == 6 && ip[6] == PROTO_UDP).then_some(Outer {
                    udp_at: ETH_LEN + IPV6_LEN,
                    ethertype,
                    src: *ip.get(8..)?.first_chunk()?,
                    dst: *ip.get(24..)?.first_chunk()?,
                })
            }
            _ => None,
        }
    }

    /// Writes the marker and the IP header of `frame`, adapted to the length of `out`.
    fn write(&self, kind: Kind, frame: &[u8], out: &mut [u8]) -> Option<()> {
        let len = u16::try_from(out.len().checked_sub(ETH_LEN)?).ok()?;
        let head = out.get_mut(..self.udp_at)?;
        head.copy_from_slice(frame.get(..self.udp_at)?);
        let (eth, ip) = head.split_first_chunk_mut::<ETH_LEN>()?;
        *eth = punt::encode(kind, None, 0, self.ethertype);
        if self.ethertype == ETH_P_IP {
            let ip: &mut [u8; IPV4_LEN] = ip.first_chunk_mut()?;
            ip[2..4].copy_from_slice(&len.to_be_bytes());
            ip[10..12].fill(0);
            let sum = !checksum::fold(checksum::sum(ip));
            ip[10..12].copy_from_slice(&sum.to_be_bytes());
        } else {
            let len = len.checked_sub(IPV6_LEN as u16)?;
            ip.get_mut(4..6)?.copy_from_slice(&len.to_be_bytes());
        }
        Some(())
    }
}

/// Seals a VXLAN frame for the VTEP in its outer destination address, and marks it to be sent there
/// by the punt link. The frame's real length counts, not the lengths in its headers. Returns how
/// much of `out` is used.
///
/// # Errors
/// Returns the reason if the frame can't be sealed.
pub fn seal(sas: &Sas, ports: Ports, frame: &[u8], out: &mut [u8]) -> Result<usize, DropReason> {
    const TOO_BIG: DropReason = DropReason::PuntTooBig;
    let outer = Outer::read(frame).ok_or(DropReason::NotPunted)?;
    let esp_at = outer.udp_at + UDP_LEN;
    let room = out.get_mut(esp_at..).ok_or(TOO_BIG)?;
    let (esp_len, [s0, s1]) = seal_payload(sas, ports, (&outer, frame), room)?;
    let out = &mut out[..esp_at + esp_len];
    outer.write(Kind::ToVtep, frame, out).ok_or(TOO_BIG)?;
    let [d0, d1] = ports.esp.to_be_bytes();
    let udp_len = u16::try_from(UDP_LEN + esp_len).map_err(|_| TOO_BIG)?;
    let [l0, l1] = udp_len.to_be_bytes();
    // No checksum, because ESP's own check is stronger (RFC 3948 section 2.1, RFC 6935).
    out[outer.udp_at..esp_at].copy_from_slice(&[s0, s1, d0, d1, l0, l1, 0, 0]);
    Ok(out.len())
}

/// The host that a VXLAN frame is for, if its outer destination is a path address.
pub fn path_host(frame: &[u8]) -> Option<HostId> {
    HostId::of_path_addr(Ipv6Addr::from(Outer::read(frame)?.dst).into())
}

/// Same as [`seal`], but `out` only gets the ESP packet.
///
/// # Errors
/// Returns the reason if the frame can't be sealed.
pub fn seal_for_path(
    sas: &Sas,
    ports: Ports,
    frame: &[u8],
    out: &mut [u8],
) -> Result<usize, DropReason> {
    let outer = Outer::read(frame).ok_or(DropReason::NotPunted)?;
    Ok(seal_payload(sas, ports, (&outer, frame), out)?.0)
}

/// Same as [`seal_for_path`], for a part of a frame.
///
/// # Errors
/// Returns the reason if it can't be sealed.
pub fn seal_fragment(
    sas: &Sas,
    fragment: &Fragment<'_>,
    out: &mut [u8],
) -> Result<usize, DropReason> {
    let Fragment {
        frame,
        header,
        data,
    } = fragment;
    let outer = Outer::read(frame).ok_or(DropReason::NotPunted)?;
    let port = frame[outer.udp_at..]
        .first_chunk()
        .ok_or(DropReason::Truncated)?;
    let sa = sas.outbound.get(&outer.dst).ok_or(DropReason::NoKey)?;
    let content = (fragment::NEXT_HEADER, header.len() + data.len());
    encrypt(sa, *port, content, out, |payload| {
        payload[..header.len()].copy_from_slice(header);
        payload[header.len()..].copy_from_slice(data);
    })
}

/// Writes the ESP packet. Returns its length, and the frame's outer source port.
#[inline]
fn seal_payload(
    sas: &Sas,
    ports: Ports,
    (outer, frame): (&Outer, &[u8]),
    out: &mut [u8],
) -> Result<(usize, [u8; 2]), DropReason> {
    let sa = sas.outbound.get(&outer.dst).ok_or(DropReason::NoKey)?;
    let inside = frame.get(outer.udp_at..).ok_or(DropReason::Truncated)?;
    let udp: &[u8; UDP_LEN] = inside.first_chunk().ok_or(DropReason::Truncated)?;
    // Only VXLAN should ever come here.
    if be16(udp[2], udp[3]) != ports.data || inside.len() < UDP_LEN + VXLAN_LEN + ETH_LEN {
        return Err(DropReason::NotPunted);
    }

    let port = [udp[0], udp[1]];
    let len = encrypt(sa, port, (PROTO_UDP, inside.len()), out, |payload| {
        payload.copy_from_slice(inside);
        finish_udp(payload);
    })?;
    Ok((len, port))
}

/// Segmentation may have left a wrong length and checksum, which would trip up the receiver.
#[inline]
fn finish_udp(datagram: &mut [u8]) {
    let [high, low] = u16::try_from(datagram.len()).unwrap_or(0).to_be_bytes();
    if let Some(fields) = datagram.get_mut(4..UDP_LEN) {
        fields.copy_from_slice(&[high, low, 0, 0]);
    }
}

/// Writes an ESP packet with the payload that `fill` writes, and returns its length. The frame's outer
/// source port selects the subspace.
#[inline]
fn encrypt(
    sa: &Outbound,
    port: [u8; 2],
    (next_header, payload_len): (u8, usize),
    out: &mut [u8],
    fill: impl FnOnce(&mut [u8]),
) -> Result<usize, DropReason> {
    let sealed_len = (payload_len + TRAILER_LEN).next_multiple_of(ALIGN);
    let len = HEADER_LEN + IV_LEN + sealed_len + ICV_LEN;
    let out = out.get_mut(..len).ok_or(DropReason::PuntTooBig)?;
    let (front, rest) = out.split_at_mut(HEADER_LEN + IV_LEN);
    let (text, end) = rest.split_at_mut(sealed_len);

    let (payload, trailer) = text.split_at_mut(payload_len);
    fill(payload);
    write_trailer(trailer, next_header);

    let Sealed { header, iv, icv } = sa.seal(esp::subspace(u16::from_be_bytes(port)), text)?;
    front[..HEADER_LEN].copy_from_slice(&header);
    front[HEADER_LEN..].copy_from_slice(&iv);
    end.copy_from_slice(&icv);
    Ok(len)
}

/// The UDP payload of a dummy packet. Its receiver only counts it, which shows that ESP gets there.
///
/// # Errors
/// Returns the reason if it can't be sealed.
pub fn dummy(sa: &Outbound) -> Result<Vec<u8>, DropReason> {
    let mut text = [0; DUMMY_LEN];
    text[DUMMY_LEN - 1] = NO_NEXT_HEADER;
    let Sealed { header, iv, icv } = sa.seal(DUMMY_SUBSPACE, &mut text)?;
    Ok([&header[..], &iv, &text, &icv].concat())
}

/// Puts the outer headers in front of a [`dummy`], and marks it like the output of [`seal`]. `None`
/// if the addresses are of different families.
pub fn dummy_frame(dummy: &[u8], ports: Ports, (src, dst): (IpAddr, IpAddr)) -> Option<Vec<u8>> {
    let udp_len = u16::try_from(UDP_LEN + dummy.len()).ok()?;
    let (ethertype, ip) = match (src, dst) {
        (IpAddr::V4(src), IpAddr::V4(dst)) => {
            let (src, dst) = (src.octets(), dst.octets());
            let mut ip = Ipv4Header::new(udp_len, HOP_LIMIT, IpNumber::UDP, src, dst).ok()?;
            ip.header_checksum = ip.calc_header_checksum();
            (ETH_P_IP, ip.to_bytes().to_vec())
        }
        (IpAddr::V6(src), IpAddr::V6(dst)) => {
            let ip = Ipv6Header {
                payload_length: udp_len,
                next_header: IpNumber::UDP,
                hop_limit: HOP_LIMIT,
                source: src.octets(),
                destination: dst.octets(),
                ..Ipv6Header::default()
            };
            (ETH_P_IPV6, ip.to_bytes().to_vec())
        }
        _ => return None,
    };
    let marker = punt::encode(Kind::ToVtep, None, 0, ethertype);
    let udp = [DUMMY_PORT, ports.esp, udp_len, 0].map(u16::to_be_bytes);
    Some([&marker[..], &ip, udp.as_flattened(), dummy].concat())
}

/// Writes the padding 1, 2, 3 …, its length, and the next header (RFC 4303 section 2.4).
fn write_trailer(trailer: &mut [u8], next_header: u8) {
    let padding = trailer.len().saturating_sub(TRAILER_LEN);
    for (index, byte) in trailer.iter_mut().enumerate() {
        // There are at most three bytes of padding, and two after it.
        *byte = match index {
            _ if index < padding => index as u8 + 1,
            _ if index == padding => padding as u8,
            _ => next_header,
        };
    }
}

/// Opens an ESP packet from the VTEP in its outer source address. `out` then has the VXLAN frame,
/// with the packet's outer IP header. Returns how much of `out` is used, which is 0 for a [`dummy`].
///
/// # Errors
/// Returns the reason if the packet is refused.
pub fn open(sas: &Sas, ports: Ports, frame: &[u8], out: &mut [u8]) -> Result<usize, DropReason> {
    let outer = Outer::read(frame).ok_or(MALFORMED)?;
    let datagram = frame.get(outer.udp_at..).ok_or(MALFORMED)?;
    let (udp, _) = datagram.split_first_chunk::<UDP_LEN>().ok_or(MALFORMED)?;
    let udp_len = usize::from(be16(udp[4], udp[5]));
    // A driver may have padded the frame.
    let datagram = datagram.get(..udp_len).ok_or(MALFORMED)?;
    let esp = datagram.get(UDP_LEN..).ok_or(MALFORMED)?;
    open_payload(sas, ports, (&outer, frame), esp, None, out)
}

/// Same as [`open`], for an ESP packet that has come by a path. Both outer addresses are the
/// sender's path address. The result is 0 for a fragment that completes no frame.
///
/// # Errors
/// Returns the reason if the packet is refused.
pub fn open_from_path(
    sas: &Sas,
    ports: Ports,
    (from, esp): (HostId, &[u8]),
    reassembly: &mut Reassembly,
    out: &mut [u8],
) -> Result<usize, DropReason> {
    let addr = ip16(from.path_addr());
    let mut head = [0; ETH_LEN + IPV6_LEN];
    let (fixed, addresses) = head[ETH_LEN..].split_at_mut(8);
    fixed.copy_from_slice(&[6 << 4, 0, 0, 0, 0, 0, PROTO_UDP, HOP_LIMIT]);
    addresses.copy_from_slice([addr; 2].as_flattened());
    let outer = Outer {
        udp_at: head.len(),
        ethertype: ETH_P_IPV6,
        src: addr,
        dst: addr,
    };
    open_payload(sas, ports, (&outer, &head), esp, Some(reassembly), out)
}

/// `frame` begins with the headers that `outer` describes.
#[inline]
fn open_payload(
    sas: &Sas,
    ports: Ports,
    (outer, frame): (&Outer, &[u8]),
    esp: &[u8],
    reassembly: Option<&mut Reassembly>,
    out: &mut [u8],
) -> Result<usize, DropReason> {
    let (header, rest) = esp.split_first_chunk::<HEADER_LEN>().ok_or(MALFORMED)?;
    let (iv, rest) = rest.split_first_chunk::<IV_LEN>().ok_or(MALFORMED)?;
    let (sealed, icv) = rest.split_last_chunk::<ICV_LEN>().ok_or(MALFORMED)?;
    if !sealed.len().is_multiple_of(ALIGN) {
        return Err(MALFORMED);
    }

    let [s0, s1, s2, s3, ..] = *header;
    let spi = u32::from_be_bytes([s0, s1, s2, s3]);
    let sa = sas.inbound.get(&spi);
    let sa = sa.filter(|sa| *sa.peer() == outer.src);
    let sa = sa.ok_or(DropReason::UnknownSpi)?;
    let room = out.get_mut(outer.udp_at..outer.udp_at + sealed.len());
    let text = room.ok_or(DropReason::PuntTooBig)?;
    sa.open(header, *iv, (sealed, icv), text)?;
    if text.last() == Some(&NO_NEXT_HEADER) {
        return Ok(0);
    }

    let datagram = match (strip_trailer(text).ok_or(MALFORMED)?, reassembly) {
        ((PROTO_UDP, datagram), _) => datagram,
        ((fragment::NEXT_HEADER, fragment), Some(reassembly)) => {
            let Some(whole) = reassembly.add(spi, fragment)? else {
                return Ok(0);
            };
            let room = out.get_mut(outer.udp_at..outer.udp_at + whole.len());
            let room = room.ok_or(DropReason::PuntTooBig)?;
            room.copy_from_slice(&whole);
            finish_udp(room);
            room
        }
        _ => return Err(MALFORMED),
    };
    let inside = vxlan_datagram(datagram).filter(|inside| be16(inside[2], inside[3]) == ports.data);
    let len = outer.udp_at + inside.ok_or(MALFORMED)?.len();
    let out = out.get_mut(..len).ok_or(MALFORMED)?;
    outer.write(Kind::Opened, frame, out).ok_or(MALFORMED)?;
    Ok(len)
}

/// The next header and the payload of a decrypted packet.
fn strip_trailer(text: &[u8]) -> Option<(u8, &[u8])> {
    let (text, [padding, next]) = text.split_last_chunk::<TRAILER_LEN>()?;
    let end = text.len().checked_sub(usize::from(*padding))?;
    let (inside, padding) = text.split_at_checked(end)?;
    let counted = padding.iter().zip(1..=u8::MAX).all(|(byte, n)| *byte == n);
    counted.then_some((*next, inside))
}

/// The UDP datagram at the start of a payload, if it is long enough for VXLAN.
fn vxlan_datagram(inside: &[u8]) -> Option<&[u8]> {
    let udp: &[u8; UDP_LEN] = inside.first_chunk()?;
    let len = usize::from(be16(udp[4], udp[5]));
    let long_enough = len >= UDP_LEN + VXLAN_LEN + ETH_LEN;
    if !long_enough {
        return None;
    }
    // What follows hides the frame's length (RFC 4303 section 2.7).
    inside.get(..len)
}
