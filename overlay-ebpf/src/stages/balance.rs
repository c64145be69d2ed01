//! Replaces VIPs with the addresses of backends, and restores the VIPs in replies.

use aya_ebpf::bindings::BPF_F_NO_PREALLOC;
use aya_ebpf::macros::map;
use aya_ebpf::maps::HashMap;
use overlay_common::conntrack::{Conntrack, Kind, Peer, Scratch};
use overlay_common::counters::{DropReason, Stat};
use overlay_common::layout::{FdbEntry, FdbKey, PORT_ROUTER};
use overlay_common::redispatch::published::{self, Mark};
use overlay_common::redispatch::{self, Answer};
use overlay_common::service::{self, SlotKey, Slots};
use overlay_common::verdict::{Tables, Verdict};
use overlay_common::wire::{copy_ip, word};
use overlay_common::{sizes, source_port};

use super::{Origin, classify};
use crate::conntrack::with_parsed;
use crate::maps::{Maps, aligned, count};
use crate::nat::{End, swap_addresses, translate};
use crate::packet::Hook;
use crate::segment;
use crate::sockets::Kernel;
use crate::verifier::{Admission, Decision, global_function, lent};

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
const REFUSED: u32 = u32::MAX;
/// What it returns for a [late answer](DropReason::LateAnswer).
const LATE: u32 = REFUSED - 1;

/// What has become of a frame to a VIP.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum Balanced {
    /// It is addressed to a backend now.
    Sent,
    /// It goes back to its sender, which is the backend itself.
    Back,
    /// It is unchanged, because there is no backend, or because it isn't part of a connection.
    No,
    /// It is the sender's refusal of its own connection, which goes to another backend.
    Refused,
    /// See [`DropReason::LateAnswer`].
    Late,
    /// It is a SYN whose task is gone, and which no other may have.
    Gone,
    /// The kernel refused to change it.
    Failed,
    /// See [`DropReason::ConntrackFull`].
    Full,
    /// See [`DropReason::ConntrackQuota`].
    OverQuota,
}

impl Balanced {
    /// Converts the result of balancing a frame.
    #[inline(always)]
    fn of(result: Result<Balanced, DropReason>) -> Balanced {
        match result {
            Ok(balanced) => balanced,
            Err(DropReason::ConntrackFull) => Balanced::Full,
            Err(DropReason::ConntrackQuota) => Balanced::OverQuota,
            Err(DropReason::UnknownDestination) => Balanced::Gone,
            Err(_) => Balanced::Failed,
        }
    }

    /// The reason, if the frame must be dropped.
    #[inline(always)]
    pub fn result(self) -> Result<(), DropReason> {
        match self {
            Balanced::Sent | Balanced::Back | Balanced::No | Balanced::Refused => Ok(()),
            Balanced::Late => Err(DropReason::LateAnswer),
            Balanced::Gone => Err(DropReason::UnknownDestination),
            Balanced::Failed => Err(DropReason::Helper),
            Balanced::Full => Err(DropReason::ConntrackFull),
            Balanced::OverQuota => Err(DropReason::ConntrackQuota),
        }
    }
}

/// Where a backend's frame goes.
pub enum Answered {
    /// To this port.
    To(u32),
    /// It refuses a connection, which another backend gets.
    Refused,
}

/// Readdresses a port's frame to a task if it is for a VIP or a published port, and revises the decision.
#[inline(always)]
pub fn choose_task<P: Hook>(packet: &P, decision: &mut Decision<'_>) -> Origin {
    let Ok(verdict) = decision.verdict() else {
        return Origin::Port;
    };
    let (ifindex, mark) = (packet.ifindex(), packet.mark());
    let balanced = match *verdict {
        Verdict::Balance { vni } => balance(packet, vni, ifindex),
        // Only the router's frames have marks.
        _ if mark != 0 && (Mark::parse(mark).is_some() || Maps.tracks_direct(ifindex)) => {
            steer(packet, ifindex)
        }
        _ => Balanced::No,
    };
    match balanced {
        Balanced::Sent => {
            count(Stat::Balanced);
            decision.revise(|slot| classify::from_port(packet, slot));
            return Origin::Balanced;
        }
        Balanced::Back => {
            count(Stat::Balanced);
            decision.replace(Verdict::Switch {
                ifindex,
                task: 0,
                answer: 0,
                policed: 0,
            });
        }
        Balanced::Refused => decision.replace(Verdict::Redispatch { ifindex }),
        Balanced::No => {}
        failed => decision.require(failed.result()),
    }
    Origin::Port
}

/// Replaces the source port of a frame that goes straight to a task, if a balanced connection has that port.
/// This comes before the task's policies, so that they see the port that it replies to.
#[inline(always)]
pub fn avoid_collision<P: Hook>(
    packet: &P,
    verdict: &Verdict<'static>,
    origin: Origin,
) -> Result<(), DropReason> {
    if matches!(origin, Origin::Port) && verdict.task_network() != 0 {
        translate_direct(packet, verdict.task_network()).result()?;
    }
    Ok(())
}

/// Restores the VIP as the source of a backend's reply to `port`, if the client's connection goes
/// through one. `vni` is the network, or 0 if the frame can't be such a reply. The host's router port
/// gets the frame if the host has redirected the connection.
#[inline(always)]
pub fn restore_vip<P: Hook>(packet: &P, vni: u32, port: u32) -> Result<Answered, DropReason> {
    if vni == 0 {
        return Ok(Answered::To(port));
    }
    match answer(packet, vni, port) {
        0 => Err(DropReason::Helper),
        LATE => Err(DropReason::LateAnswer),
        REFUSED => Ok(Answered::Refused),
        port => Ok(Answered::To(port)),
    }
}

global_function!(
    /// Replaces a VIP, to which the frame from `port` is addressed, with a backend's address.
    pub fn balance<P: Hook>(packet: &mut P, vni: u32, port: u32) -> Balanced {
        let balanced = with_parsed(packet, vni, |packet, scratch| {
            if scratch.packet.is_syn() {
                copy_syn(packet, scratch);
            }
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
        balanced.map_or(Balanced::Failed, Balanced::of)
    }
);

global_function!(
    /// See [`published::steer`]. The frame comes from `port`.
    pub fn steer<P: Hook>(packet: &mut P, port: u32) -> Balanced {
        let entry = Maps
            .port(port)
            .filter(|entry| entry.flags & PORT_ROUTER != 0);
        let (Some(entry), mark) = (entry, packet.mark()) else {
            return Balanced::No;
        };
        let steered = with_parsed(packet, entry.vni, |packet, scratch| {
            if scratch.packet.is_syn() {
                copy_syn(packet, scratch);
            }
            if !published::steer(&Maps, &Kernel(packet), scratch, (port, mark))? {
                return Ok(Balanced::No);
            }
            packet.store_at(0, &scratch.entry.peer.mac)?;
            translate(packet, scratch, End::Destination).map(|()| Balanced::Sent)
        });
        steered.map_or(Balanced::Failed, Balanced::of)
    }
);

global_function!(
    /// Restores the VIP as the source of a reply to `port`, if the connection goes through one. Returns
    /// the port that gets the frame: `port`, or the host's router port if the host has redirected the
    /// connection. Returns [`REFUSED`] or [`LATE`] if none does, and 0 if the kernel refuses to change it.
    fn answer<P: Hook>(packet: &mut P, vni: u32, port: u32) -> u32 {
        let answered: Option<Result<u32, DropReason>> =
            with_parsed(packet, vni, |packet, scratch| {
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
        answered.and_then(Result::ok).unwrap_or(0)
    }
);

global_function!(
    /// Keeps the header of a SYN, which may begin a handshake. A truncated one is refused by every task.
    fn copy_syn<P: Hook>(packet: &mut P, scratch: *mut Scratch) -> bool {
        lent(scratch).is_some_and(|scratch| {
            segment::copy_header(packet, &scratch.packet, &mut scratch.handshake.syn).is_some()
        })
    }
);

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

global_function!(
    /// See [`service::note_redirected`]. The frame comes from the host's router port on the network
    /// `vni`.
    pub fn note_redirected<P: Hook>(packet: &mut P, vni: u32) -> Admission {
        let tracked = with_parsed(packet, vni, |packet, scratch| {
            service::note_redirected(&Maps, &Kernel(packet), scratch, packet.ifindex())
        });
        Admission::of(tracked.unwrap_or(Ok(())))
    }
);

global_function!(
    /// See [`avoid_collision`].
    fn translate_direct<P: Hook>(packet: &mut P, vni: u32) -> Admission {
        let translated = with_parsed(packet, vni, |packet, scratch| {
            if source_port::translate_direct(&Maps, &Kernel(packet), scratch, packet.ifindex())? {
                translate(packet, scratch, End::Destination)?;
            }
            Ok(())
        });
        translated.map_or(Admission::Failed, Admission::of)
    }
);
