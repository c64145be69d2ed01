//! Frames from other VTEPs.

use core::net::IpAddr;
use core::time::Duration;

use overlay_common::counters::DropReason;
use overlay_common::echo;
use overlay_common::layout::FdbKey;
use overlay_common::outer::Meta;
use overlay_common::punt::{self, Reason};
use overlay_common::verdict::{self, Verdict, Way};
use overlay_common::wire::{
    ETH_LEN, ETH_P_IP, ETH_P_IPV6, Ip16, Mac, OUTER_V4_LEN, OUTER_V6_LEN, VXLAN_LEN, map_v4,
};
use overlay_core::model::ip_addr;

use super::emit::{self, Sink};
use super::floating::Holders;
use super::snoop::Snooper;
use super::view::{Bytes, View};
use super::{Output, flood, reset};
use crate::tables::{MapUpdate, Tables};

/// The fields that are needed from the outer headers.
struct Outer {
    src: Ip16,
    tos: u8,
    vni: u32,
}

/// Splits the outer headers, IPv4 or IPv6, from the inner frame.
fn split(frame: &[u8]) -> Result<(Outer, &[u8]), DropReason> {
    let eth: &[u8; ETH_LEN] = frame.first_chunk().ok_or(DropReason::Truncated)?;
    match punt::ethertype(eth) {
        ETH_P_IP => {
            let split = frame.split_first_chunk::<OUTER_V4_LEN>();
            let (outer, inner) = split.ok_or(DropReason::Truncated)?;
            let outer = Outer {
                src: map_v4([outer[26], outer[27], outer[28], outer[29]]),
                tos: outer[15],
                vni: emit::vni(outer),
            };
            Ok((outer, inner))
        }
        ETH_P_IPV6 => {
            let split = frame.split_first_chunk::<OUTER_V6_LEN>();
            let (outer, inner) = split.ok_or(DropReason::Truncated)?;
            let outer = Outer {
                src: *outer[22..].first_chunk().ok_or(DropReason::Truncated)?,
                tos: (outer[14] << 4) | (outer[15] >> 4),
                vni: emit::vni(outer),
            };
            Ok((outer, inner))
        }
        _ => Err(DropReason::NotPunted),
    }
}

/// The answer to an echo request, which has come to the data port.
#[derive(Clone, Copy, Debug)]
pub struct EchoReply {
    /// The VTEP that has sent it.
    pub from: IpAddr,
    /// Its contents.
    pub answer: echo::Answer,
    /// The length of its IP packet, in bytes.
    pub size: u32,
}

/// Parses such an answer.
pub(super) fn echo(frame: &[u8]) -> Result<EchoReply, DropReason> {
    let (outer, message) = split(frame)?;
    let payload = &frame[frame.len() - message.len() - VXLAN_LEN..];
    Ok(EchoReply {
        from: ip_addr(&outer.src),
        answer: echo::answer(payload).ok_or(DropReason::MalformedEcho)?,
        size: (frame.len() - ETH_LEN) as u32,
    })
}

/// A frame that came in on the uplink.
pub(super) struct FromUplink<'a> {
    tables: &'a Tables,
    way: Way,
    reason: Reason,
    frame: &'a [u8],
    outer: Outer,
    inner: &'a [u8],
    dst: Mac,
    src: Mac,
}

impl<'a> FromUplink<'a> {
    pub fn new(
        tables: &'a Tables,
        way: Way,
        reason: Reason,
        frame: &'a [u8],
    ) -> Result<FromUplink<'a>, DropReason> {
        let (outer, inner) = split(frame)?;
        let eth: [u8; ETH_LEN] = *inner.first_chunk().ok_or(DropReason::Truncated)?;
        let [d0, d1, d2, d3, d4, d5, s0, s1, s2, s3, s4, s5, ..] = eth;
        Ok(FromUplink {
            tables,
            way,
            reason,
            frame,
            outer,
            inner,
            dst: [d0, d1, d2, d3, d4, d5],
            src: [s0, s1, s2, s3, s4, s5],
        })
    }

    pub fn decide(
        &self,
        snooper: &Snooper,
        holders: &mut Holders,
        now: Duration,
        sink: &mut Sink<'_, impl Output>,
    ) -> Result<(), DropReason> {
        // The programs never truncate frames from the uplink, and a truncated frame can't be sent.
        if self.reason == Reason::TooBig {
            return Err(DropReason::PuntTooBig);
        }
        let vni = self.outer.vni;
        if self.reason == Reason::UnknownSource && !self.tables.can_filter_unknown_senders(vni) {
            return Err(DropReason::Policy);
        }
        let view = View::new(self.tables, vni, self.inner);
        match verdict::from_uplink(&Bytes::segment(self.frame), &view, self.way) {
            Verdict::Drop(reason) => Err(reason),
            Verdict::Decap { ifindex, ecn, .. } => {
                self.fill_source(sink);
                if self.reason == Reason::UnknownDestination {
                    self.fill(FdbKey::new(vni, self.dst), sink);
                }
                sink.send_to_port(ifindex, vni, self.inner, ecn);
                Ok(())
            }
            Verdict::Punt { reason, .. } => match reason {
                Reason::Flood => {
                    self.fill_source(sink);
                    let (inner, tos) = (self.inner, self.outer.tos);
                    flood::from_uplink(vni, inner, tos, (snooper, now), holders, sink)
                }
                // Each host answers for the gateway, but only to its own containers.
                Reason::UnknownDestination => {
                    self.fill_source(sink);
                    self.refuse_syn(sink);
                    Err(DropReason::UnknownDestination)
                }
                Reason::UnknownSource => Err(DropReason::UnknownSource),
                _ => Err(DropReason::NotPunted),
            },
            _ => Err(DropReason::NotPunted),
        }
    }

    /// The frame's source MAC and network, and the VTEP that sent it.
    pub fn source(&self) -> (FdbKey, Ip16) {
        (FdbKey::new(self.outer.vni, self.src), self.outer.src)
    }

    /// Answers a SYN for a container that has ended, of which the sender's host has not heard yet. That
    /// host can then redispatch it at once. Other VTEPs get no answer, because they may flood a frame
    /// whose destination they don't know.
    fn refuse_syn(&self, sink: &mut Sink<'_, impl Output>) {
        let Outer { src, vni, .. } = self.outer;
        let mut room = [0; reset::FRAME_LEN];
        if let Some(network) = self.tables.active_network(vni)
            && self.dst != network.gateway_mac().0
            && self.tables.is_host(&src)
            && let Some(vtep) = self.tables.vtep_entry(&src)
            && vtep.ifindex != 0
            && let Some(refusal) = reset::refusal(self.inner, (self.src, self.dst), &mut room)
        {
            sink.send_to_vtep(vtep, &src, Meta { tos: 0, hash: 0 }, vni, refusal);
        }
    }

    /// Adds the frame's source to the map if it was missing there. The tables have it behind the
    /// VTEP that sent the frame, or the verdict would be another.
    fn fill_source(&self, sink: &mut Sink<'_, impl Output>) {
        if self.reason == Reason::UnknownSource {
            self.fill(FdbKey::new(self.outer.vni, self.src), sink);
        }
    }

    /// Copies an FDB entry from the tables to the map.
    fn fill(&self, key: FdbKey, sink: &mut Sink<'_, impl Output>) {
        if let Some(entry) = self.tables.fdb_entry(&key) {
            sink.out.update(MapUpdate::SetFdb(key, *entry));
        }
    }
}
