//! Sends frames over the punt link: to the agent, or there and back to another program.
//!
//! The link is a veth pair. On it, a frame has VXLAN headers whose Ethernet addresses are a [`punt::Marker`].

use aya_ebpf::bindings::xdp_action::{XDP_DROP, XDP_PASS, XDP_REDIRECT};
use overlay_common::checksum;
use overlay_common::counters::{DropReason, Stat};
use overlay_common::layout::Config;
use overlay_common::outer::OuterV4;
use overlay_common::punt::{self, Kind, Reason};
use overlay_common::verdict::{Frame as _, Tables as _};
use overlay_common::wire::{
    ETH_LEN, ETH_P_IP, Family, IPV4_LEN, IPV6_LEN, OUTER_V4_LEN, OUTER_V6_LEN, be16,
};

use super::encapsulate::Kept;
use super::{Origin, discard};
use crate::internal_error::internal_error;
use crate::maps::{Maps, OVL_PUNT_PASSES, count_drop, counted, redirect_to_socket};
use crate::packet::{Buffer, Hook, Packet, Xdp};
use crate::verifier::global_function;
use crate::{held, ipsec, log};

/// Hands a frame to the agent, marked with where it came from.
#[inline(always)]
pub fn to_agent<P: Packet>(
    packet: &P,
    origin: Origin,
    reason: Reason,
    vni: u32,
) -> Result<i32, DropReason> {
    let kind = match origin {
        Origin::Port | Origin::Balanced => Kind::FromPort,
        Origin::Uplink => Kind::FromUplink,
        Origin::Opened => Kind::FromOpened,
        // The agent's frames are never punted back to it.
        Origin::Agent => return Err(DropReason::NotPunted),
    };
    Ok(hand_over(packet, kind, reason, vni))
}

global_function!(
    fn hand_over<P: Hook>(packet: &mut P, kind: Kind, reason: Reason, vni: u32) -> i32 {
        let handed = punt(packet, kind, reason, vni);
        discard::on_error(packet, handed)
    }

    /// Sends a frame over the punt link and back that has outer headers for a VTEP, but that the
    /// kernel doesn't know to be tunnelled. On this way, super-packets are segmented, and checksums
    /// computed.
    pub fn segment_and_send<P: Hook>(packet: &mut P) -> i32 {
        let sent = mark(packet, Kind::ToVtep, Some(Reason::CantEncap))
            .and_then(|config| counted(packet.redirect(config.punt_ifindex), Stat::Encapsulated));
        discard::on_error(packet, sent)
    }

    /// Sends the frame over the punt link, from where it returns with a marker of this kind for `port`.
    pub fn detour<P: Hook>(packet: &mut P, kind: Kind, port: u32) -> i32 {
        let sent = Maps.config().ok_or(DropReason::NoAgent).and_then(|config| {
            let marker = punt::encode(kind, None, port, ETH_P_IP);
            packet.prepend(&OuterV4::punted(config, marker, 0))?;
            packet.redirect(config.punt_ifindex)
        });
        discard::on_error(packet, sent)
    }

    /// Makes the kernel take the outer headers of a decrypted super-packet for mere bytes. As it
    /// doesn't know that the packet is tunnelled, it would look for the flow in them when it
    /// segments the frame on its way to the agent.
    fn hide_outer<P: Hook>(packet: &mut P, family: Family) -> bool {
        let hidden = match family {
            Family::V4 => lead_again::<P, OUTER_V4_LEN>(packet, family),
            Family::V6 => lead_again::<P, OUTER_V6_LEN>(packet, family),
        };
        hidden.is_ok()
    }
);

#[inline(always)]
fn punt<P: Hook>(packet: &mut P, kind: Kind, reason: Reason, vni: u32) -> Result<i32, DropReason> {
    if matches!(reason, Reason::TooBig) && packet.total_len() > punt::TOO_BIG_KEEP {
        packet.resize(punt::TOO_BIG_KEEP)?;
    }
    let has_outer = !matches!(kind, Kind::FromPort);
    let is_decrypted = matches!(kind, Kind::FromOpened) || packet.ifindex() == ipsec::device();
    if is_decrypted && packet.gso_size() != 0 {
        let ethertype = packet.load(ETH_LEN - 2).ok_or(DropReason::Truncated)?;
        let family = match u16::from_be_bytes(ethertype) {
            ETH_P_IP => Family::V4,
            _ => Family::V6,
        };
        if !hide_outer(packet, family) {
            return Err(DropReason::Helper);
        }
    }
    fits(packet, if has_outer { 0 } else { OUTER_V4_LEN })?;
    let config = if has_outer {
        mark(packet, kind, Some(reason))?
    } else {
        let config = Maps.config().ok_or(DropReason::UnknownPort)?;
        let marker = punt::encode(kind, Some(reason), packet.ifindex(), ETH_P_IP);
        packet.prepend(&OuterV4::punted(config, marker, vni))?;
        config
    };
    log::punted(reason, packet.ifindex(), vni);
    counted(packet.redirect(config.punt_ifindex), Stat::Punted)
}

/// Removes the outer headers and adds them again, which makes them mere bytes to the kernel.
#[inline(always)]
fn lead_again<P: Hook, const N: usize>(packet: &mut P, family: Family) -> Result<(), DropReason> {
    let mut room = Buffer::<N>::new();
    let outer = packet.fill(0, &mut room).ok_or(DropReason::Truncated)?;
    packet.decap(family)?;
    packet.prepend(&Kept(outer))
}

/// Checks that the punt link can carry the frame with `room` more bytes in front. Super-packets are
/// segmented there, so the size of their segments counts.
#[inline(always)]
pub fn fits<P: Packet>(packet: &P, room: usize) -> Result<(), DropReason> {
    /// More than all headers in front of a GSO segment's payload, including those of a tunnel
    /// inside.
    const SEGMENT_HEADERS: u32 = 192;
    const LARGEST: u32 = punt::MTU + ETH_LEN as u32;

    let len = match packet.gso_size() {
        0 => packet.total_len(),
        segment => segment + SEGMENT_HEADERS,
    };
    if len + room as u32 > LARGEST {
        return Err(DropReason::PuntTooBig);
    }
    Ok(())
}

/// Writes a marker over the outer Ethernet addresses. The EtherType remains that of the outer
/// headers.
#[inline(always)]
pub fn mark<P: Packet>(
    packet: &mut P,
    kind: Kind,
    reason: Option<Reason>,
) -> Result<&'static Config, DropReason> {
    let config = Maps.config().ok_or(DropReason::NoAgent)?;
    let marker = punt::encode(kind, reason, packet.ifindex(), ETH_P_IP);
    let addresses: &[u8; 12] = marker.first_chunk().ok_or_else(|| internal_error!())?;
    packet.store(0, addresses)?;
    Ok(config)
}

/// The marker of a frame on the punt link or the crypt link.
#[inline(always)]
pub fn marker<P: Packet>(packet: &P) -> Option<punt::Marker> {
    punt::decode(&packet.load::<ETH_LEN>(0)?)
}

/// At the link's far end: passes a frame to the agent's AF_XDP socket, or sends it back.
#[inline(always)]
pub fn receive(frame: &mut Xdp) -> u32 {
    // This comes first, so that the verifier doesn't follow it for each kind of frame.
    let Some(passes) = OVL_PUNT_PASSES.get(0) else {
        return XDP_DROP;
    };
    let kind = marker(frame).map(|marker| marker.kind);
    match kind {
        Some(Kind::ToVtep | Kind::ToSeal | Kind::ToOpen) => {
            let returned = give_back(frame).map_err(count_drop);
            return returned.map_or(XDP_DROP, |action| action as u32);
        }
        Some(Kind::ToReopen | Kind::ToRedispatch | Kind::ToOffer | Kind::ToCheck) => {
            let returned = frame.redirect(frame.ifindex());
            return returned.map_or(XDP_DROP, |action| action as u32);
        }
        Some(Kind::FromPort | Kind::FromUplink | Kind::FromOpened) => {}
        _ => {
            count_drop(DropReason::NotPunted);
            return XDP_DROP;
        }
    }
    match redirect_to_socket() {
        XDP_REDIRECT => XDP_REDIRECT,
        _ if *passes != 0 => {
            // With this EtherType, neither GRO nor the host's IP stack touches the frame.
            let hidden = frame.store(ETH_LEN - 2, &punt::ETH_P_TO_CRYPT.to_be_bytes());
            hidden.map_or(XDP_DROP, |()| XDP_PASS)
        }
        _ if matches!(kind, Some(Kind::FromPort)) && held::hold(frame) => XDP_DROP,
        _ => {
            count_drop(DropReason::NoAgent);
            XDP_DROP
        }
    }
}

/// Sends a frame back over the punt link that only came to be segmented. It has outer headers for a
/// VTEP, whose lengths are corrected here.
#[inline(always)]
fn give_back(frame: &mut Xdp) -> Result<i32, DropReason> {
    let behind_eth = frame.total_len().wrapping_sub(ETH_LEN as u32) as u16;
    let h: [u8; ETH_LEN + IPV4_LEN] = frame.load(0).ok_or(DropReason::Truncated)?;
    let udp_at = if be16(h[12], h[13]) == ETH_P_IP {
        let sum = checksum::update(be16(h[24], h[25]), be16(h[16], h[17]), behind_eth);
        frame.store(ETH_LEN + 2, &behind_eth.to_be_bytes())?;
        frame.store(ETH_LEN + 10, &sum.to_be_bytes())?;
        ETH_LEN + IPV4_LEN
    } else {
        let payload = behind_eth.wrapping_sub(IPV6_LEN as u16);
        frame.store(ETH_LEN + 4, &payload.to_be_bytes())?;
        ETH_LEN + IPV6_LEN
    };
    let udp_len = behind_eth.wrapping_sub((udp_at - ETH_LEN) as u16);
    frame.store(udp_at + 4, &udp_len.to_be_bytes())?;
    frame.redirect(frame.ifindex())
}
