//! Broadcast and multicast. A frame is copied to ports of its network and, if it came from a port,
//! to VTEPs with an endpoint in the network: to all of them, or only to those with a member of the
//! group. A frame from a VTEP never goes to another VTEP, because its sender has sent a copy to
//! each. The host's own port gets no broadcasts other than ARP.
//!
//! What each container sends when it starts must not go to all others, or a host's work would grow
//! with the square of its containers. So router solicitations only go to routers, and duplicate
//! address detection and membership reports end here, unless the network floods.

mod packet;

use core::time::Duration;

use overlay_common::counters::DropReason;
use overlay_common::layout::VtepEntry;
use overlay_common::verdict::EcnRewrite;
use overlay_common::wire::{ETH_LEN, ETH_P_ARP, Ip16, be16};
use overlay_core::model::{MAX_MESH, Multicast};

use super::Output;
use super::emit::Sink;
use super::floating::Holders;
use super::limit::Limiter;
use super::port::FromPort;
use super::snoop::{LEARNING, Said, Snooper, parse};
use packet::{
    ROUTER_ADVERTISEMENT, ROUTER_SOLICITATION, ecn, group, icmpv6_type, is_essential, meta,
};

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
        match icmpv6_type(self.ethertype, packet) {
            Some(ROUTER_SOLICITATION) => return self.solicit_routers(limiter, snooper, now, sink),
            Some(ROUTER_ADVERTISEMENT) => snooper.add_router(self),
            _ => {}
        }
        if is_essential(self.ethertype, packet) {
            return self.flood_essential(limiter, holders, now, sink);
        }
        let mode = self.network.multicast_mode();
        if mode == Multicast::Off {
            return match parse(self.ethertype, packet) {
                Ok(Some(message)) if snooper.learn_router(self, message) => Ok(()),
                _ => Err(DropReason::MulticastOff),
            };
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
        let listeners = holders.listeners(vni, self.inner, now, sink);
        self.flood(self.tables.flood_ports(vni).filter(listeners), sink);
        Ok(())
    }

    /// Handles an ARP request or a neighbour solicitation for the sender's own address.
    pub fn flood_own_address(
        &self,
        limiter: &mut Limiter,
        holders: &mut Holders,
        now: Duration,
        sink: &mut Sink<'_, impl Output>,
    ) -> Result<(), DropReason> {
        // Such an ARP request is an announcement, which updates the others' caches.
        if self.ethertype == ETH_P_ARP || self.network.multicast_mode() == Multicast::Flood {
            return self.flood_essential(limiter, holders, now, sink);
        }
        if !limiter.essential(self.ifindex, now) {
            return Err(DropReason::FloodLimit);
        }
        // This is duplicate address detection, and no other container may claim the address.
        self.to_vteps(self.tables.static_vteps(self.port.vni), sink);
        Ok(())
    }

    fn solicit_routers(
        &self,
        limiter: &mut Limiter,
        snooper: &Snooper,
        now: Duration,
        sink: &mut Sink<'_, impl Output>,
    ) -> Result<(), DropReason> {
        if !limiter.essential(self.ifindex, now) {
            return Err(DropReason::FloodLimit);
        }
        self.flood(snooper.routers(self.tables, self.port.vni), sink);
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
    if icmpv6_type(ethertype, packet) == Some(ROUTER_SOLICITATION) {
        to_ports(snooper.routers(tables, vni), vni, inner, ecn, sink);
        return Ok(());
    }
    if is_essential(ethertype, packet) {
        let listeners = holders.listeners(vni, inner, now, sink);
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
