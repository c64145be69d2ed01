//! Answers to ARP requests and neighbour solicitations.

use overlay_common::counters::DropReason;
use overlay_common::verdict::neighbour::{self, ARP_FRAME, ND_FRAME};
use overlay_common::wire::{ETH_LEN, ICMPV6_NS, IPV6_LEN, Ip16, Mac, be16};

use super::Output;
use super::discovery::Message;
use super::emit::Sink;
use super::port::FromPort;

/// Answers an ARP request. The verdict has checked that it is one.
pub(super) fn arp_reply(
    from: &FromPort<'_>,
    mac: &Mac,
    sink: &mut Sink<'_, impl Output>,
) -> Result<(), DropReason> {
    let mut frame: [u8; ARP_FRAME] = *from.inner.first_chunk().ok_or(DropReason::Truncated)?;
    neighbour::arp_reply(&mut frame, mac);
    sink.send_to_port(from.ifindex, from.port.vni, &frame, None);
    Ok(())
}

/// Answers a solicitation that, according to the verdict, can be answered in place.
pub(super) fn nd_reply(
    from: &FromPort<'_>,
    mac: &Mac,
    sink: &mut Sink<'_, impl Output>,
) -> Result<(), DropReason> {
    let mut frame: [u8; ND_FRAME] = *from.inner.first_chunk().ok_or(DropReason::Truncated)?;
    neighbour::nd_reply(&mut frame, mac);
    sink.send_to_port(from.ifindex, from.port.vni, &frame, None);
    Ok(())
}

/// Answers a solicitation that can't be answered in place: one with other options than the source
/// link-layer address, or from the unspecified address. The latter is duplicate address detection,
/// which gets an advertisement to all nodes (RFC 4862 section 5.4.3, RFC 4861 section 7.2.4).
///
/// The checksum is not verified, because the frame comes from a container on this host.
pub(super) fn advertise(
    from: &FromPort<'_>,
    mac: &Mac,
    sink: &mut Sink<'_, impl Output>,
) -> Result<(), DropReason> {
    let packet = from.inner.get(ETH_LEN..).unwrap_or_default();
    let (ip, message) = packet
        .split_first_chunk::<IPV6_LEN>()
        .ok_or(DropReason::Truncated)?;
    let (target, valid) = match message {
        [ICMPV6_NS, 0, _, _, _, _, _, _, rest @ ..] => (rest.first_chunk::<16>(), true),
        _ => (None, false),
    };
    let len = usize::from(be16(ip[4], ip[5]));
    // RFC 4861 section 7.1.1.
    if !valid || ip[7] != 255 || len < 24 || len > message.len() {
        return Err(DropReason::InnerHeader);
    }
    let target = target.ok_or(DropReason::Truncated)?;
    let [_, _, _, _, _, _, _, _, addresses @ ..] = ip;
    let src: &Ip16 = addresses.first_chunk().ok_or(DropReason::Truncated)?;
    let reply = Message::advertisement(*target, *mac, (from.port.mac, *src));
    sink.send_to_port(from.ifindex, from.port.vni, &reply, None);
    Ok(())
}
