//! Broadcast and multicast. A frame is copied to ports of its network and, if it came from a port,
//! to VTEPs with an endpoint in the network: to all of them, or only to those with a member of the
//! group. A frame from a VTEP never goes to another VTEP, because its sender has sent a copy to
//! each. The host's own port gets no broadcasts other than ARP.

use core::time::Duration;
use std::net::IpAddr;

use overlay_common::checksum;
use overlay_common::counters::DropReason;
use overlay_common::layout::VtepEntry;
use overlay_common::outer::{Meta, decap_ecn, mix};
use overlay_common::verdict::EcnRewrite;
use overlay_common::wire::{
    ETH_LEN, ETH_P_ARP, ETH_P_IP, ETH_P_IPV6, IPV6_LEN, Ip16, PROTO_ICMPV6, be16,
};

use super::Output;
use super::emit::Sink;
use super::floating::Holders;
use super::limit::Limiter;
use super::port::FromPort;
use super::snoop::{LEARNING, Said, Snooper, parse};
use crate::cluster_state::MAX_MESH;
use crate::model::Multicast;
use crate::multicast::Group;

/// The first and the last ICMPv6 type of neighbour discovery.
const ROUTER_SOLICITATION: u8 = 133;
const REDIRECT: u8 = 137;

impl FromPort<'_> {
    /// Copies a frame with a group MAC to everyone who needs it.
    pub fn replicate(
        &self,
        limiter: &mut Limiter,
        snooper: &mut Snooper,
        holders: &mut Holders,
        now: Duration,
        sink: &mut Sink<'_, impl Output>,
    ) -> Result<(), DropReason> {
        let packet = self.inner.get(ETH_LEN..).unwrap_or_default();
        if is_essential(self.ethertype, packet) {
            return self.flood_essential(limiter, holders, now, sink);
        }
        let mode = self.network.multicast_mode();
        if mode == Multicast::Off {
            return Err(DropReason::MulticastOff);
        }
        let (vni, ifindex) = (self.port.vni, self.ifindex);
        if mode == Multicast::Snoop
            && let Some(message) = parse(self.ethertype, packet)?
        {
            if !limiter.report(ifindex, now) {
                return Err(DropReason::FloodLimit);
            }
            snooper.hear(self, message, now)?;
            self.to_vteps(self.tables.static_vteps(vni), sink);
            return Ok(());
        }
        let known = mode == Multicast::Snoop && now >= LEARNING;
        let group = group(self.ethertype, packet).filter(|_| known);
        let Some(group) = group else {
            self.may_flood(limiter, now)?;
            self.flood(self.tables.ports_for(vni, self.inner), sink);
            return Ok(());
        };
        let others = |port: &u32| *port != ifindex;
        let mut ports = snooper.of_group(vni, group).filter(others).peekable();
        let mut vteps = self.tables.group_vteps(vni, group).peekable();
        if ports.peek().is_none() && vteps.peek().is_none() {
            return Err(DropReason::NoMember);
        }
        self.may_flood(limiter, now)?;
        for port in ports {
            sink.send_to_port(port, vni, self.inner, None);
        }
        self.to_vteps(vteps, sink);
        Ok(())
    }

    /// Floods a frame without which no network works: ARP or neighbour discovery.
    pub fn flood_essential(
        &self,
        limiter: &mut Limiter,
        holders: &mut Holders,
        now: Duration,
        sink: &mut Sink<'_, impl Output>,
    ) -> Result<(), DropReason> {
        if !limiter.essential(self.ifindex, now) {
            return Err(DropReason::FloodLimit);
        }
        let vni = self.port.vni;
        let listeners = holders.listeners(self.tables, vni, self.inner);
        self.flood(self.tables.flood_ports(vni).filter(listeners), sink);
        Ok(())
    }

    fn may_flood(&self, limiter: &mut Limiter, now: Duration) -> Result<(), DropReason> {
        match limiter.flood(self.ifindex, self.inner.len(), now) {
            true => Ok(()),
            false => Err(DropReason::FloodLimit),
        }
    }

    fn flood(&self, ports: impl Iterator<Item = u32>, sink: &mut Sink<'_, impl Output>) {
        let vni = self.port.vni;
        for ifindex in ports {
            if ifindex != self.ifindex {
                sink.send_to_port(ifindex, vni, self.inner, None);
            }
        }
        match self.skips_other_hosts() {
            true => self.to_vteps(self.tables.static_vteps(vni), sink),
            false => self.to_vteps(self.tables.flood_vteps(vni), sink),
        }
    }

    /// Whether this is a router solicitation in a network of many hosts. Each container keeps sending
    /// them as long as nobody answers, and their copies would grow with the square of the hosts.
    fn skips_other_hosts(&self) -> bool {
        let packet = self.inner.get(ETH_LEN..).unwrap_or_default();
        icmpv6_type(self.ethertype, packet) == Some(ROUTER_SOLICITATION)
            && self.network.multicast_mode() != Multicast::Flood
            && self
                .tables
                .flood_vteps(self.port.vni)
                .nth(MAX_MESH - 1)
                .is_some()
    }

    fn to_vteps<'t>(
        &self,
        vteps: impl Iterator<Item = (&'t Ip16, &'t VtepEntry)>,
        sink: &mut Sink<'_, impl Output>,
    ) {
        let meta = meta(self.ethertype, self.inner);
        for (dst, vtep) in vteps {
            if vtep.ifindex == 0 {
                sink.out.drop(DropReason::Unresolved);
            } else if self.inner.len() - ETH_LEN > self.port.mtu_to(vtep) as usize {
                sink.out.drop(DropReason::PuntTooBig);
            } else {
                sink.send_to_vtep(vtep, dst, meta, self.port.vni, self.inner);
            }
        }
    }
}

/// Copies a frame from the uplink to the ports of its network that need it.
pub(super) fn from_uplink(
    vni: u32,
    inner: &[u8],
    outer_tos: u8,
    (snooper, now): (&Snooper, Duration),
    holders: &mut Holders,
    sink: &mut Sink<'_, impl Output>,
) -> Result<(), DropReason> {
    let ecn = ecn(inner, outer_tos)?;
    let tables = sink.tables;
    let network = tables.active_network(vni).ok_or(DropReason::UnknownVni)?;
    let (eth, packet) = inner
        .split_first_chunk::<ETH_LEN>()
        .ok_or(DropReason::Truncated)?;
    let ethertype = be16(eth[12], eth[13]);
    let mode = network.multicast_mode();
    if is_essential(ethertype, packet) {
        let listeners = holders.listeners(tables, vni, inner);
        let ports = tables.flood_ports(vni).filter(listeners);
        to_ports(ports, vni, inner, ecn, sink);
        return Ok(());
    }
    let group = match mode {
        Multicast::Off => return Err(DropReason::MulticastOff),
        Multicast::Flood => None,
        Multicast::Snoop => match parse(ethertype, packet)?.map(|message| message.said) {
            // The querier is outside the cluster: let the ports answer it.
            Some(Said::Query) => None,
            // Reports from others don't concern the ports here.
            Some(_) => return Err(DropReason::NoMember),
            None => group(ethertype, packet).filter(|_| now >= LEARNING),
        },
    };
    let Some(group) = group else {
        to_ports(tables.ports_for(vni, inner), vni, inner, ecn, sink);
        return Ok(());
    };
    let mut ports = snooper.of_group(vni, group).peekable();
    if ports.peek().is_none() {
        return Err(DropReason::NoMember);
    }
    to_ports(ports, vni, inner, ecn, sink);
    Ok(())
}

fn to_ports(
    ports: impl Iterator<Item = u32>,
    vni: u32,
    inner: &[u8],
    ecn: Option<EcnRewrite>,
    sink: &mut Sink<'_, impl Output>,
) {
    for ifindex in ports {
        sink.send_to_port(ifindex, vni, inner, ecn);
    }
}

/// Whether everyone needs the packet on any network: ARP, and neighbour discovery (RFC 4861).
fn is_essential(ethertype: u16, packet: &[u8]) -> bool {
    ethertype == ETH_P_ARP
        || matches!(
            icmpv6_type(ethertype, packet),
            Some(ROUTER_SOLICITATION..=REDIRECT)
        )
}

fn icmpv6_type(ethertype: u16, packet: &[u8]) -> Option<u8> {
    let is_icmp = ethertype == ETH_P_IPV6 && packet.get(6) == Some(&PROTO_ICMPV6);
    packet.get(IPV6_LEN).copied().filter(|_| is_icmp)
}

/// The group whose members need a packet; `None` if everyone does.
fn group(ethertype: u16, packet: &[u8]) -> Option<Group> {
    let dst = match ethertype {
        ETH_P_IP => IpAddr::from(*packet.get(16..)?.first_chunk::<4>()?),
        ETH_P_IPV6 => IpAddr::from(*packet.get(24..)?.first_chunk::<16>()?),
        _ => return None,
    };
    Group::new(dst)
}

/// TOS, and a hash of the addresses. Hashing the ports too would separate the fragments of a datagram.
fn meta(ethertype: u16, inner: &[u8]) -> Meta {
    let packet = inner.get(ETH_LEN..).unwrap_or_default();
    let (tos, addresses) = match (ethertype, packet) {
        (ETH_P_IP, [_, tos, ..]) => (*tos, packet.get(12..20)),
        (ETH_P_IPV6, [a, b, ..]) => ((a << 4) | (b >> 4), packet.get(8..40)),
        _ => (0, None),
    };
    let (words, _) = addresses.unwrap_or_default().as_chunks::<4>();
    let add = |hash, word: &[u8; 4]| mix(hash, u32::from_ne_bytes(*word));
    Meta {
        tos,
        hash: words.iter().fold(0, add),
    }
}

/// The change to the inner header that RFC 6040 requires; `None` if it stays as it is.
fn ecn(inner: &[u8], outer_tos: u8) -> Result<Option<EcnRewrite>, DropReason> {
    let Some((eth, packet)) = inner.split_first_chunk::<ETH_LEN>() else {
        return Ok(None);
    };
    let combine = |tos| decap_ecn(tos, outer_tos).ok_or(DropReason::EcnIllegal);
    let (old, new, checksum) = match (be16(eth[12], eth[13]), packet) {
        (ETH_P_IP, [b0, b1, _, _, _, _, _, _, _, _, c0, c1, ..]) => {
            let new = (b1 & !3) | combine(*b1)?;
            let sum = checksum::update(be16(*c0, *c1), be16(*b0, *b1), be16(*b0, new));
            (*b1, new, Some(sum.to_be_bytes()))
        }
        (ETH_P_IPV6, [_, b1, ..]) => (*b1, (b1 & !0x30) | (combine(b1 >> 4)? << 4), None),
        _ => return Ok(None),
    };
    Ok((new != old).then_some(EcnRewrite {
        byte1: new,
        checksum,
    }))
}
