//! Frames that containers send.

use core::time::Duration;
use std::net::{IpAddr, Ipv4Addr};

use overlay_common::counters::DropReason;
use overlay_common::layout::{FdbKey, NeighbourEntry, NeighbourKey, PORT_ROUTER, PortEntry};
use overlay_common::punt::Reason;
use overlay_common::verdict::neighbour::Arp;
use overlay_common::verdict::{self, Verdict};
use overlay_common::wire::{ETH_LEN, ETH_P_ARP, Mac, OUTER_V4_LEN, be16};
use overlay_core::model::Network;

use super::emit::{self, Sink};
use super::floating::{Holders, PROBE_MAC};
use super::limit::Limiter;
use super::message::Link;
use super::snoop::Snooper;
use super::view::{Bytes, View};
use super::{Output, announce, gateway, neighbour, test_frame, too_big};
use crate::tables::{MapUpdate, Tables};

/// A frame that a container sent.
pub(super) struct FromPort<'a> {
    pub tables: &'a Tables,
    pub network: &'a Network,
    pub port: &'a PortEntry,
    pub ifindex: u32,
    reason: Reason,
    view: View<'a>,
    /// The inner frame: an Ethernet header at least.
    pub inner: &'a [u8],
    pub dst: Mac,
    pub ethertype: u16,
}

impl<'a> FromPort<'a> {
    pub fn new(
        tables: &'a Tables,
        ifindex: u32,
        reason: Reason,
        outer: &[u8; OUTER_V4_LEN],
        inner: &'a [u8],
    ) -> Result<FromPort<'a>, DropReason> {
        let port = tables.port_entry(ifindex).ok_or(DropReason::UnknownPort)?;
        // The ifindex may belong to another port by now.
        let network = tables.active_network(port.vni);
        let network = network.filter(|_| port.vni == emit::vni(outer));
        let eth: [u8; ETH_LEN] = *inner.first_chunk().ok_or(DropReason::Truncated)?;
        let [d0, d1, d2, d3, d4, d5, .., t0, t1] = eth;
        Ok(FromPort {
            tables,
            network: network.ok_or(DropReason::UnknownVni)?,
            port,
            ifindex,
            reason,
            view: View::new(tables, port.vni, inner),
            inner,
            dst: [d0, d1, d2, d3, d4, d5],
            ethertype: be16(t0, t1),
        })
    }

    pub fn decide(
        &self,
        limiter: &mut Limiter,
        snooper: &mut Snooper,
        holders: &mut Holders,
        now: Duration,
        sink: &mut Sink<'_, impl Output>,
    ) -> Result<(), DropReason> {
        let vni = self.port.vni;
        let view = &self.view;
        let bytes = Bytes::whole(self.inner);
        let verdict = match verdict::from_port(&bytes, view, self.ifindex) {
            Verdict::Leave(leaving) => verdict::leave(&bytes, view, &leaving),
            other => other,
        };
        if let Verdict::Drop(reason) = verdict {
            return Err(reason);
        }
        if self.dst == PROBE_MAC {
            match test_frame::reply(self.inner, self.port.mac) {
                Some(reply) => sink.send_to_port(self.ifindex, vni, &reply, None),
                None => holders.answered(self, now, sink),
            }
            return Ok(());
        }
        // A frame that was too big may have been truncated, so it can't be sent, whatever its
        // length is now.
        if self.reason == Reason::TooBig {
            return too_big::answer(self, limiter, now, sink);
        }
        // The programs have applied the sender's filter without knowing the destination, so neither
        // its service nor its name could match. The sender's next frame finds the entry.
        let filter = self.tables.filter_entry(self.ifindex);
        if self.reason == Reason::UnknownDestination
            && matches!(verdict, Verdict::Encap { .. } | Verdict::Switch { .. })
            && filter.is_some_and(|filter| filter.egress.restrict())
        {
            self.fill_fdb(sink);
            return Err(DropReason::UnknownDestination);
        }
        match verdict {
            Verdict::Encap {
                vtep, dst, meta, ..
            } => {
                if self.reason == Reason::Unresolved {
                    sink.out.update(MapUpdate::SetVtep(*dst, *vtep));
                }
                self.fill_fdb(sink);
                sink.send_to_vtep(vtep, dst, meta, vni, self.inner);
                Ok(())
            }
            Verdict::Balance { .. } => gateway::answer_for_service(self, limiter, now, sink),
            Verdict::Switch { ifindex, .. } | Verdict::Enter { ifindex, .. } => {
                self.fill_fdb(sink);
                sink.send_to_port(ifindex, vni, self.inner, None);
                Ok(())
            }
            Verdict::Route { ifindex, mac, .. } => {
                self.fill_fdb(sink);
                sink.write_to_port(ifindex, vni, self.inner.len(), |frame| {
                    frame.copy_from_slice(self.inner);
                    frame[..6].copy_from_slice(&mac);
                });
                Ok(())
            }
            Verdict::ArpReply { mac } => {
                self.fill_neighbour(sink);
                neighbour::arp_reply(self, &mac, sink)
            }
            Verdict::NdReply { mac } => {
                self.fill_neighbour(sink);
                neighbour::nd_reply(self, &mac, sink)
            }
            Verdict::Punt { reason, .. } => match reason {
                Reason::Flood => self.replicate(limiter, snooper, holders, now, sink),
                Reason::UnknownNeighbour => match view.answer {
                    Some(NeighbourEntry { mac, .. }) if *mac != self.port.mac => {
                        self.fill_neighbour(sink);
                        neighbour::advertise(self, mac, sink)
                    }
                    _ if self.asks_from_foreign_address() => Err(DropReason::UnknownDestination),
                    Some(_) => self.flood_own_address(limiter, holders, now, sink),
                    None => {
                        self.answer_for_ended(sink)?;
                        self.flood_essential(limiter, holders, now, sink)
                    }
                },
                Reason::UnknownDestination => match announce::correct(self, limiter, now, sink) {
                    Some(inner) => {
                        let view = View::new(self.tables, vni, &inner);
                        let dst = *inner.first_chunk().ok_or(DropReason::Truncated)?;
                        FromPort {
                            view,
                            inner: &inner,
                            dst,
                            ..*self
                        }
                        .decide(limiter, snooper, holders, now, sink)
                    }
                    None => gateway::answer(self, limiter, now, sink),
                },
                Reason::TooBig => too_big::answer(self, limiter, now, sink),
                Reason::Unresolved => Err(DropReason::Unresolved),
                Reason::UnknownSource | Reason::CantEncap | Reason::NoBackend | Reason::Echo => {
                    Err(DropReason::NotPunted)
                }
            },
            Verdict::Pass
            | Verdict::Drop(_)
            | Verdict::Decap { .. }
            | Verdict::Leave(_)
            | Verdict::Reopen { .. }
            | Verdict::Redispatch { .. }
            | Verdict::Offer { .. }
            | Verdict::Return { .. }
            | Verdict::EchoReply { .. }
            | Verdict::Forward { .. }
            | Verdict::Seal
            | Verdict::Open => Err(DropReason::NotPunted),
        }
    }

    /// Answers a request for the address of a task or VIP that is gone, so that the sender's connection can be
    /// refused. The request is still flooded, because a container may just have got that address.
    fn answer_for_ended(&self, sink: &mut Sink<'_, impl Output>) -> Result<(), DropReason> {
        let asked = self.view.asked.filter(|_| self.is_resolving());
        match asked.and_then(|asked| self.tables.former_owner(asked.vni(), &asked.ip())) {
            Some(former) if self.ethertype == ETH_P_ARP => {
                neighbour::arp_reply(self, &former.mac, sink)
            }
            Some(former) => neighbour::advertise(self, &former.mac, sink),
            None => Ok(()),
        }
    }

    /// Whether the request is for a neighbour's address, and doesn't announce or probe one for the sender itself.
    fn is_resolving(&self) -> bool {
        match self.inner[ETH_LEN..].first_chunk().map(Arp::new) {
            Some(arp) if self.ethertype == ETH_P_ARP => {
                arp.sender_ip != [0; 4] && arp.sender_ip != arp.target_ip
            }
            _ => self.inner.get(ETH_LEN + 8..ETH_LEN + 24) != Some(&[0; 16]),
        }
    }

    /// The address that the frame asks for, if nobody is known to have it.
    pub fn unanswered(&self) -> Option<NeighbourKey> {
        self.view
            .asked
            .filter(|_| self.view.answer.is_none() && self.dst != PROBE_MAC)
    }

    /// The link-layer addresses for a reply from the gateway to the sender.
    pub fn link(&self) -> Link {
        Link::from_gateway(self.network, self.ifindex, self.port)
    }

    /// Whether this is a router's ARP request from an address of its host that is also in the network.
    /// Containers would take the router for the owner of that address.
    fn asks_from_foreign_address(&self) -> bool {
        let arp = self.inner[ETH_LEN..].first_chunk().map(Arp::new);
        self.port.flags & PORT_ROUTER != 0
            && self.ethertype == ETH_P_ARP
            && arp.is_some_and(|Arp { sender_ip, .. }| {
                sender_ip != self.port.ip4 && self.network.subnet.contains(sender_ip.into())
            })
    }

    fn fill_fdb(&self, sink: &mut Sink<'_, impl Output>) {
        let key = FdbKey::new(self.port.vni, self.dst);
        if self.reason == Reason::UnknownDestination
            && let Some(entry) = self.tables.fdb_entry(&key)
        {
            sink.out.update(MapUpdate::SetFdb(key, *entry));
        }
    }

    fn fill_neighbour(&self, sink: &mut Sink<'_, impl Output>) {
        if let (Reason::UnknownNeighbour, Some(key), Some(entry)) =
            (self.reason, self.view.asked, self.view.answer)
        {
            sink.out.update(MapUpdate::SetNeighbour(key, *entry));
        }
    }
}

/// The IPv4 address of a network's gateway, if it has one.
pub(super) fn gateway4(network: &Network) -> Option<Ipv4Addr> {
    network.gateways().find_map(|gateway| match gateway {
        IpAddr::V4(ip) => Some(ip),
        IpAddr::V6(_) => None,
    })
}
