//! The expected outcome for a frame: the native verdict, carried out on a `Vec`. The verdict
//! functions are the same that the programs use. Everything else is written here once more, from
//! the formats.

use overlay_common::conntrack::{Scratch, parse};
use overlay_common::counters::{DropReason, Stat};
use overlay_common::esp;
use overlay_common::fair_queue::{Flow, Ticket, flow_index, segmented_len};
use overlay_common::ingress;
use overlay_common::outer::{OuterV4, OuterV6};
use overlay_common::punt::{self, Kind, Reason};
use overlay_common::verdict::testing::{Memory, Slice};
use overlay_common::verdict::{
    Frame, Verdict, Way, from_agent, from_port, from_uplink, leave, neighbour,
};
use overlay_common::wire::{Family, be16};

use super::object::{Action, Beside, Hook, Outcome};
use super::world::PORT_A;

pub fn outcome(hook: Hook, frame: &[u8], beside: Beside, tables: &Memory) -> Outcome {
    let slice = Slice {
        bytes: frame,
        gso_size: beside.gso_size,
        sum_aside: !hook.is_xdp(),
        ..Slice::default()
    };
    let (verdict, stats) = match hook {
        Hook::PortXdp | Hook::PortTc => {
            let verdict = match from_port(&slice, tables, PORT_A) {
                Verdict::Leave(leaving) => leave(&slice, tables, &leaving),
                other => other,
            };
            (verdict, vec![Stat::PortFrames])
        }
        Hook::UplinkXdp | Hook::UplinkTc => match from_uplink(&slice, tables, Way::Clear) {
            Verdict::Pass => (Verdict::Pass, vec![]),
            verdict => (verdict, vec![Stat::UplinkFrames]),
        },
        Hook::AgentTc if is_opened(frame) => {
            let verdict = match from_uplink(&slice, tables, Way::Sealed) {
                Verdict::Pass | Verdict::Open => Verdict::Drop(DropReason::MalformedEsp),
                verdict => verdict,
            };
            (verdict, vec![Stat::Opened])
        }
        Hook::AgentTc => (from_agent(&slice, tables), vec![]),
        Hook::PuntXdp => panic!("no verdict there"),
    };
    let mut run = Run {
        hook,
        tables,
        beside,
        opened: hook == Hook::AgentTc && is_opened(frame),
        outcome: Outcome {
            action: Action::Redirect,
            bytes: frame.to_vec(),
            drops: vec![],
            stats,
        },
    };
    if let Err(reason) = run.carry_out(verdict) {
        run.outcome.action = Action::Drop;
        run.outcome.drops.push(reason);
    }
    run.outcome
}

struct Run<'t> {
    hook: Hook,
    tables: &'t Memory,
    beside: Beside,
    opened: bool,
    outcome: Outcome,
}

impl Run<'_> {
    fn carry_out(&mut self, verdict: Verdict<'_>) -> Result<(), DropReason> {
        let len = self.outcome.bytes.len() as u32;
        let bytes = &mut self.outcome.bytes;
        let stat = match verdict {
            Verdict::Pass => {
                self.outcome.action = Action::Pass;
                return Ok(());
            }
            Verdict::Drop(reason) => return Err(reason),
            Verdict::Punt { reason, vni } => return self.punt(reason, vni),
            Verdict::Encap {
                vtep,
                dst,
                meta,
                vni,
                seal,
                ..
            } => {
                let config = self.tables.config.as_ref().unwrap();
                // The kernel only supports tunnels for IP.
                let by_bytes = !self.hook.is_xdp() && !is_ip(bytes);
                if by_bytes && len + Family::of(dst).outer_len() as u32 > punt::MTU + 14 {
                    return Err(DropReason::PuntTooBig);
                }
                match Family::of(dst) {
                    Family::V4 => {
                        let outer = OuterV4::to_vtep(config, vtep, dst, meta, vni);
                        bytes.splice(..0, outer.to_bytes(len));
                    }
                    Family::V6 => {
                        let outer = OuterV6::to_vtep(config, vtep, dst, meta, vni);
                        bytes.splice(..0, outer.to_bytes(len));
                    }
                }
                if by_bytes {
                    let marker =
                        punt::encode(Kind::ToVtep, Some(Reason::CantEncap), PORT_A, 0x0800);
                    bytes[..12].copy_from_slice(&marker[..12]);
                } else if seal {
                    return self.give_to_crypt(Kind::ToSeal, Stat::ToSeal);
                }
                Stat::Encapsulated
            }
            Verdict::Switch { .. } => Stat::Switched,
            Verdict::Enter { vni, ifindex, .. } => {
                enter(bytes, self.tables, vni, ifindex, true)?;
                Stat::Switched
            }
            Verdict::Reopen { .. } => panic!("no SYN is saved without sockets"),
            Verdict::Redispatch { .. } | Verdict::Offer { .. } => panic!("see `redispatch`"),
            Verdict::Leave(_) => panic!("it was decided about"),
            Verdict::Route { mac, .. } => {
                bytes[..6].copy_from_slice(&mac);
                Stat::Routed
            }
            Verdict::Return {
                vtep,
                dst,
                meta,
                vni,
                mac,
                seal,
                ..
            } => {
                bytes[..6].copy_from_slice(&mac);
                return self.carry_out(Verdict::Encap {
                    vtep,
                    dst,
                    meta,
                    vni,
                    seal,
                    task: 0,
                });
            }
            // There are no backends here.
            Verdict::Balance { vni } => return self.punt(Reason::NoBackend, vni),
            Verdict::ArpReply { mac } => {
                neighbour::arp_reply(bytes.first_chunk_mut().unwrap(), &mac);
                Stat::ArpReplies
            }
            Verdict::NdReply { mac } => {
                neighbour::nd_reply(bytes.first_chunk_mut().unwrap(), &mac);
                Stat::NdReplies
            }
            Verdict::Decap {
                ecn,
                family,
                router,
                entered,
                ifindex,
                ..
            } => {
                let outer = family.outer_len();
                let ethertype = be16(bytes[outer + 12], bytes[outer + 13]);
                let kept = match (family, ethertype) {
                    (Family::V6, 0x86dd) => 40,
                    _ => 20,
                };
                if let Some(ecn) = ecn {
                    bytes[outer + 15] = ecn.byte1;
                    if let Some(checksum) = ecn.checksum {
                        bytes[outer + 24..outer + 26].copy_from_slice(&checksum);
                    }
                }
                // The kernel keeps at least the length of an IP header after the Ethernet header.
                let least = outer + 14 + kept;
                if !self.hook.is_xdp() && bytes.len() < least {
                    bytes.resize(least, 0);
                }
                bytes.drain(..outer);
                if entered != 0 {
                    enter(bytes, self.tables, entered, ifindex, false)?;
                }
                match self.hook {
                    Hook::AgentTc if !self.opened => Stat::AgentToPort,
                    _ if router => Stat::Routed,
                    _ => Stat::Decapsulated,
                }
            }
            Verdict::EchoReply { family, unsound } => {
                let (ip, len) = match family {
                    Family::V4 => (26, 4),
                    Family::V6 => (22, 16),
                };
                let message = ip + 2 * len + 16;
                swap(bytes, 0, 6);
                swap(bytes, ip, len);
                swap(bytes, ip + 2 * len, 2);
                swap(bytes, message, 2);
                if unsound {
                    bytes[message - 10..message - 8].fill(0);
                    bytes[message..message + 4].copy_from_slice(&overlay_common::echo::UNSOUND);
                }
                Stat::EchoReplies
            }
            Verdict::Forward {
                dst_mac, src_mac, ..
            } => {
                let marker = bytes.first_chunk().and_then(punt::decode);
                bytes[..6].copy_from_slice(&dst_mac);
                bytes[6..12].copy_from_slice(&src_mac);
                if marker.is_some_and(|marker| marker.is_cut()) {
                    return Ok(()); // counted before
                }
                Stat::AgentToVtep
            }
            Verdict::Seal => return self.give_to_crypt(Kind::ToSeal, Stat::ToSeal),
            Verdict::Open => return self.give_to_crypt(Kind::ToOpen, Stat::ToOpen),
        };
        self.outcome.stats.push(stat);
        Ok(())
    }

    fn give_to_crypt(&mut self, kind: Kind, stat: Stat) -> Result<(), DropReason> {
        let bytes = &mut self.outcome.bytes;
        let (source_end, udp_at) = if bytes[12..14] == [8, 0] {
            (29, 34)
        } else {
            (37, 54)
        };
        let port = bytes
            .get(udp_at..udp_at + 2)
            .map_or(0, |port| u16::from_be_bytes([port[0], port[1]]));
        let byte = |at: usize| bytes.get(at).unwrap_or(&0);
        let lane = match kind {
            Kind::ToOpen => byte(udp_at + esp::SUBSPACE_AT) ^ byte(source_end),
            _ => esp::subspace(port),
        };
        // Each frame is the first of its flow.
        let mut flow = Flow::default();
        let len = segmented_len(bytes.len() as u32, self.beside.gso_size);
        let ticket = Ticket {
            flow: flow_index(kind, port, lane),
            class: flow.admit(0, 0, len).unwrap(),
            position: flow.position,
            cpu: rustix::thread::sched_getcpu() as u16,
        };
        bytes[..6].copy_from_slice(&punt::encode(kind, None, 0, 0)[..6]);
        bytes[6..12].copy_from_slice(&ticket.to_bytes());
        if !self.hook.is_xdp() {
            self.outcome.bytes[12..14].copy_from_slice(&[0x88, 0xb5]);
        }
        self.outcome.stats.push(stat);
        Ok(())
    }

    fn punt(&mut self, reason: Reason, vni: u32) -> Result<(), DropReason> {
        let bytes = &mut self.outcome.bytes;
        if reason == Reason::TooBig {
            bytes.truncate(punt::TOO_BIG_KEEP as usize);
            self.beside.gso_size = 0;
        }
        let len = match self.beside.gso_size {
            0 => bytes.len() as u32,
            segment => segment + 192,
        };
        let from_port = matches!(self.hook, Hook::PortXdp | Hook::PortTc);
        let kind = if from_port {
            Kind::FromPort
        } else if self.opened {
            Kind::FromOpened
        } else {
            Kind::FromUplink
        };
        if len + if from_port { 50 } else { 0 } > punt::MTU + 14 {
            return Err(DropReason::PuntTooBig);
        }
        let marker = punt::encode(kind, Some(reason), PORT_A, 0x0800);
        if from_port {
            let config = self.tables.config.as_ref().unwrap();
            let headers = OuterV4::punted(config, marker, vni).to_bytes(bytes.len() as u32);
            bytes.splice(..0, headers);
        } else {
            bytes[..12].copy_from_slice(&marker[..12]);
        }
        self.outcome.stats.push(Stat::Punted);
        Ok(())
    }
}

/// Tracks a frame from a router. There are no tasks here, so no connection gets an alias.
fn enter(
    frame: &[u8],
    tables: &Memory,
    vni: u32,
    port: u32,
    local: bool,
) -> Result<(), DropReason> {
    let mut scratch = Scratch::default();
    parse(&Slice::new(frame), tables, &mut scratch, 0, vni);
    ingress::track(tables, &mut scratch, port, local)
        .map(|tracked| assert_ne!(tracked, ingress::Tracked::Aliased))
}

/// Whether the frame is marked as decrypted by a crypt worker.
fn is_opened(frame: &[u8]) -> bool {
    let marker = frame.first_chunk().and_then(punt::decode);
    marker.is_some_and(|marker| marker.kind == Kind::Opened)
}

/// Exchanges the `len` bytes at `at` with the `len` bytes after them.
fn swap(bytes: &mut [u8], at: usize, len: usize) {
    let (a, b) = bytes[at..at + 2 * len].split_at_mut(len);
    a.swap_with_slice(b);
}

/// Whether the kernel takes the frame for IP.
fn is_ip(frame: &[u8]) -> bool {
    let ethertype: Option<[u8; 2]> = Slice::new(frame).load(12);
    matches!(ethertype.map(|[a, b]| be16(a, b)), Some(0x0800 | 0x86dd))
}
