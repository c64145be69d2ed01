//! Replaces VIPs with the addresses of backends, and restores the VIPs in replies.

use aya_ebpf::bindings::BPF_F_NO_PREALLOC;
use aya_ebpf::macros::map;
use aya_ebpf::maps::HashMap;
use overlay_common::conntrack::{Conntrack, Kind, Peer, Scratch};
use overlay_common::counters::{DropReason, Stat};
use overlay_common::layout::{FdbEntry, FdbKey};
use overlay_common::punt::Kind::ToRedispatch;
use overlay_common::redispatch::{self, Answer, Handshakes, Mark};
use overlay_common::service::{self, SlotKey, Slots};
use overlay_common::verdict::{Tables, Verdict};
use overlay_common::{sizes, source_port};

use super::punt::detour;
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

/// What [`answer`] returns for [`Answer::Redispatch`] and [`Answer::Reset`]. No interface has this index.
const TURNED: u32 = u32::MAX;
/// What it returns for [`Answer::Late`].
const LATE: u32 = TURNED - 1;
/// What it returns for [`Answer::Denial`].
const DENIAL: u32 = TURNED - 2;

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
    /// It answers the sender's own SYN, or is a SYN that is refused. It needs [`Verdict::Redispatch`].
    Turned,
    /// See [`DropReason::LateAnswer`].
    Late,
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
            Err(_) => Balanced::Failed,
        }
    }

    /// The reason, if the frame must be dropped.
    #[inline(always)]
    pub fn result(self) -> Result<(), DropReason> {
        match self {
            Balanced::Sent | Balanced::Back | Balanced::No | Balanced::Turned => Ok(()),
            Balanced::Late => Err(DropReason::LateAnswer),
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
    /// It has been dealt with, and this is the hook's return value.
    Done(i32),
}

/// Readdresses a port's frame to a task if it is for a VIP or a published port, and revises the decision.
#[inline(always)]
pub fn choose_task<P: Hook>(packet: &P, decision: &mut Decision<'_>) -> Origin {
    let Ok(verdict) = decision.verdict() else {
        return Origin::Port;
    };
    let ifindex = packet.ifindex();
    let balanced = match *verdict {
        Verdict::Balance { vni } => balance(packet, vni, ifindex),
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
        Balanced::Turned => decision.replace(Verdict::Redispatch { ifindex }),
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
        DENIAL => Ok(Answered::Done(P::DROP)),
        TURNED => Ok(Answered::Done(detour(packet, ToRedispatch, port))),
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
            let is_published =
                Mark::parse(packet.mark()).is_some() && source_port::is_router(&Maps, port);
            let mark = if is_published { packet.mark() } else { 0 };
            let balanced = match service::choose(&Maps, &Kernel(packet), scratch, (port, mark))? {
                Answer::Deliver if !scratch.is_from_peer() => {
                    packet.store_at(0, &scratch.entry.peer.mac)?;
                    return translate(packet, scratch, End::Destination).map(|()| Balanced::Sent);
                }
                Answer::Deliver => Balanced::Back,
                Answer::Redispatch => Balanced::Turned,
                Answer::Reset => return Ok(Balanced::Turned),
                Answer::Unrelated => return Ok(Balanced::No),
                Answer::Late | Answer::Denial => return Ok(Balanced::Late),
            };
            packet.store_at(0, scratch.src_mac())?;
            packet.store_at(6, scratch.dst_mac())?;
            swap_addresses(packet, &scratch.packet)?;
            if scratch.packet.is_error() {
                swap_addresses(packet, &scratch.quoted)?;
            }
            Ok(balanced)
        });
        balanced.map_or(Balanced::Failed, Balanced::of)
    }

    /// Counts the connection of a balanced SYN as denied. A policy on this host has dropped it.
    pub fn count_denial<P: Hook>(packet: &mut P) -> bool {
        let vni = Maps.port(packet.ifindex()).map_or(0, |port| port.vni);
        let counted = with_parsed(packet, vni, |packet, scratch| {
            scratch.select_reversed(packet.ifindex(), Kind::REPLY);
            // Whichever attempt it was, this leaves the key of its connection.
            Maps.find(scratch);
            if scratch.packet.is_syn() && Maps.find_handshake(scratch) {
                redispatch::count_denial(&Maps, scratch);
            }
        });
        counted.is_some()
    }
);

global_function!(
    /// Restores the VIP as the source of a reply to `port`, if the connection goes through one. Returns
    /// the port that gets the frame: `port`, or the host's router port if the host has redirected the
    /// connection. Returns [`TURNED`], [`LATE`] or [`DENIAL`] if none does, and 0 if the kernel refuses to change it.
    fn answer<P: Hook>(packet: &mut P, vni: u32, port: u32) -> u32 {
        let answered: Option<Result<u32, DropReason>> =
            with_parsed(packet, vni, |packet, scratch| {
                let (mut port, mut answer) = (port, service::find_reply(&Maps, scratch, port));
                if answer == Answer::Deliver && scratch.key.kind == Kind::REPLY {
                    let router = Maps.fdb(&FdbKey::new(vni, scratch.entry.peer.mac));
                    let Some(router) = router.and_then(FdbEntry::port) else {
                        return Ok(port);
                    };
                    packet.store_at(0, &scratch.entry.peer.mac)?;
                    port = router;
                    // The connection may have got another source port there.
                    if Maps.tracks_direct(port) {
                        answer = service::find_reply(&Maps, scratch, port);
                    }
                }
                match answer {
                    Answer::Deliver if scratch.key.kind == Kind::SERVICE => {}
                    Answer::Redispatch => port = TURNED,
                    Answer::Deliver | Answer::Unrelated => return Ok(port),
                    Answer::Reset => return Ok(TURNED),
                    Answer::Late => return Ok(LATE),
                    Answer::Denial => return Ok(DENIAL),
                }
                let Scratch { key, entry, .. } = scratch;
                packet.store_at(6, &entry.vip_mac)?;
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
            segment::copy_header(packet, &scratch.packet, &mut scratch.handshake.syn.0).is_some()
        })
    }
);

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
