//! Replaces VIPs with the addresses of backends, and restores the VIPs in replies.

use aya_ebpf::bindings::BPF_F_NO_PREALLOC;
use aya_ebpf::macros::map;
use aya_ebpf::maps::HashMap;
use overlay_common::conntrack::{Conntrack, Kind, Peer, Scratch};
use overlay_common::counters::DropReason;
use overlay_common::layout::{FdbEntry, FdbKey, PORT_ROUTER};
use overlay_common::redispatch::published;
use overlay_common::redispatch::{self, Answer};
use overlay_common::service::{self, SlotKey, Slots};
use overlay_common::verdict::Tables;
use overlay_common::wire::{copy_ip, word};
use overlay_common::{sizes, source_port};

use crate::aside::{Aside, Balanced};
use crate::maps::{Maps, aligned};
use crate::nat::{End, swap_addresses};
use crate::sockets::Kernel;

#[map]
static OVL_SLOTS: HashMap<SlotKey, Peer> = HashMap::pinned(sizes::SLOTS, BPF_F_NO_PREALLOC);

impl Slots for Maps {
    #[inline(always)]
    fn slot(&self, key: &SlotKey) -> Option<&Peer> {
        // SAFETY: as for the other tables in `maps`: not preallocated, and only written by the
        // agent.
        unsafe { OVL_SLOTS.get(key) }.map(aligned)
    }
}

/// What [`answer`] returns for a refusal that must be redispatched. No interface has this index.
pub const REFUSED: u32 = u32::MAX;
/// What it returns for a [late answer](DropReason::LateAnswer).
pub const LATE: u32 = REFUSED - 1;

/// Replaces a VIP, to which the frame from `port` is addressed, with a backend's address.
#[inline(always)]
pub fn balance<P: Aside>(packet: &mut P, vni: u32, port: u32) -> Result<Balanced, DropReason> {
    let balanced = with_parsed(packet, vni, |packet, scratch| {
        copy_syn(packet, scratch);
        if !service::choose(&Maps, &Kernel(packet), scratch, port)? {
            return Ok(Balanced::No);
        }
        packet.store_at(0, &scratch.entry.peer.mac)?;
        if !scratch.is_from_peer() {
            translate(packet, scratch, End::Destination)?;
            return Ok(Balanced::Sent);
        }
        packet.store_at(6, scratch.dst_mac())?;
        swap_addresses(packet, &scratch.packet)?;
        if scratch.packet.is_error() {
            swap_addresses(packet, &scratch.quoted)?;
        }
        // The key has the client's ports, so they only differ in a frame from the server.
        if word(&scratch.key.flow.ports, 0) == word(&scratch.flow.ports, 0) {
            return Ok(Balanced::Back);
        }
        Ok(match observe(scratch) {
            Answer::Deliver => Balanced::Back,
            Answer::Late => Balanced::Late,
            Answer::Redispatch => Balanced::Refused,
        })
    });
    balanced.ok_or(DropReason::Helper)?
}

/// See [`published::steer`]. The frame comes from `port`.
#[inline(always)]
pub fn steer<P: Aside>(packet: &mut P, port: u32) -> Result<Balanced, DropReason> {
    let entry = Maps
        .port(port)
        .filter(|entry| entry.flags & PORT_ROUTER != 0);
    let (Some(entry), mark) = (entry, packet.mark()) else {
        return Ok(Balanced::No);
    };
    let steered = with_parsed(packet, entry.vni, |packet, scratch| {
        copy_syn(packet, scratch);
        if !published::steer(&Maps, &Kernel(packet), scratch, (port, mark))? {
            return Ok(Balanced::No);
        }
        packet.store_at(0, &scratch.entry.peer.mac)?;
        translate(packet, scratch, End::Destination).map(|()| Balanced::Sent)
    });
    steered.ok_or(DropReason::Helper)?
}

/// Restores the VIP as the source of a reply to `port`, if the connection goes through one. Returns
/// the port that gets the frame: `port`, or the host's router port if the host has redirected the
/// connection. Returns [`REFUSED`] or [`LATE`] if none does.
#[inline(always)]
pub fn answer<P: Aside>(packet: &mut P, vni: u32, port: u32) -> Result<u32, DropReason> {
    let answered = with_parsed(packet, vni, |packet, scratch| {
        if !service::find_reply(&Maps, scratch, port) {
            if scratch.packet.is_routine() || !source_port::is_router(&Maps, port) {
                return Ok(port);
            }
            return Ok(receiver(published::observe(&Maps, scratch, port), port));
        }
        let mut port = port;
        if scratch.key.kind == Kind::REPLY {
            let router = Maps.fdb(&FdbKey::new(vni, scratch.entry.peer.mac));
            let Some(router) = router.and_then(FdbEntry::port) else {
                return Ok(port);
            };
            packet.store_at(0, &scratch.entry.peer.mac)?;
            port = router;
            // The connection may have got another source port there.
            if !Maps.tracks_direct(port)
                || !service::find_reply(&Maps, scratch, port)
                || scratch.key.kind == Kind::REPLY
            {
                return Ok(port);
            }
        }
        let port = receiver(observe(scratch), port);
        let Scratch { key, entry, .. } = scratch;
        if published::moved_within(entry).is_none() {
            packet.store_at(6, &entry.vip_mac)?;
        }
        entry.peer.set_vip(&key.flow, &entry.vip_mac);
        translate(packet, scratch, End::Source)?;
        Ok(port)
    });
    answered.ok_or(DropReason::Helper)?
}

/// Keeps the header of a SYN, which may begin a handshake. A truncated one is refused by every task.
#[inline(always)]
fn copy_syn<P: Aside>(packet: &P, scratch: &mut Scratch) {
    if scratch.packet.is_syn() {
        packet.copy_syn(scratch);
    }
}

/// Calls [`redispatch::observe`] for a frame from the peer of `scratch.entry`.
#[inline(always)]
fn observe(scratch: &mut Scratch) -> Answer {
    if scratch.packet.is_routine() {
        return Answer::Deliver;
    }
    copy_ip(&mut scratch.target.ip, &scratch.entry.peer.ip);
    redispatch::observe(&Maps, scratch)
}

#[inline(always)]
fn receiver(answer: Answer, port: u32) -> u32 {
    match answer {
        Answer::Deliver => port,
        Answer::Late => LATE,
        Answer::Redispatch => REFUSED,
    }
}

/// See [`service::note_redirected`]. The frame comes from the host's router port on the network
/// `vni`.
#[inline(always)]
pub fn note_redirected<P: Aside>(packet: &mut P, vni: u32) -> Result<(), DropReason> {
    let tracked = with_parsed(packet, vni, |packet, scratch| {
        service::note_redirected(&Maps, &Kernel(packet), scratch, packet.ifindex())
    });
    tracked.unwrap_or(Ok(()))
}

/// Replaces the source port of a frame that goes straight to a backend on the network `vni`, if a
/// translated connection has that port.
#[inline(always)]
pub fn translate_direct<P: Aside>(packet: &mut P, vni: u32) -> Result<(), DropReason> {
    let translated = with_parsed(
        packet,
        vni,
        |packet, scratch| match source_port::translate_direct(
            &Maps,
            &Kernel(packet),
            scratch,
            packet.ifindex(),
        )? {
            true => translate(packet, scratch, End::Destination),
            false => Ok(()),
        },
    );
    translated.ok_or(DropReason::Helper)?
}

/// Calls `then` with the frame parsed as one of the network `vni`.
#[inline(always)]
pub fn with_parsed<P: Aside, R>(
    packet: &mut P,
    vni: u32,
    then: impl FnOnce(&mut P, &mut Scratch) -> R,
) -> Option<R> {
    Maps.with_scratch(|scratch| {
        packet.parse_flow(scratch, 0, vni);
        then(packet, scratch)
    })
}

/// See [`nat::translate`](crate::nat::translate).
#[inline(always)]
pub fn translate<P: Aside>(packet: &P, scratch: &mut Scratch, end: End) -> Result<(), DropReason> {
    match packet.translate(scratch, end) {
        true => Ok(()),
        false => Err(DropReason::Helper),
    }
}
