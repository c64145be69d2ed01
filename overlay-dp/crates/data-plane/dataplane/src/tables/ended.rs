//! The addresses that tasks and VIPs have left behind. Proxies and DNS caches keep them for a while, so the slow
//! path refuses connections to them instead of leaving clients to time out.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;

use overlay_common::wire::{Ip16, Mac, ip16};
use overlay_core::model::{MacAddr, Vni};

use super::{Tables, net_or_new};
use crate::clock::now_ms;

/// How many addresses a network remembers.
const CAPACITY: usize = 4096;
/// For how long it does, in milliseconds. That is the TTL of Docker's resolver.
const LIFETIME_MS: u32 = 600_000;
/// For how long after a loss the open connections are probed, in milliseconds.
const PROBING_MS: u32 = 7000;

/// The former owner of an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Former {
    pub mac: Mac,
    /// Whether it was lost with its host, and so has not closed its connections.
    pub is_lost: bool,
    ended_ms: u32,
}

/// One network's addresses.
#[derive(Debug, Default)]
pub(super) struct Ended {
    owners: BTreeMap<Ip16, Former>,
    /// Oldest first. The address may have another record by now.
    order: VecDeque<(Ip16, Former)>,
    last_loss_ms: Option<u32>,
    /// The floating addresses of all hosts. They belong to no endpoint, so only their holder can answer for them.
    pub floating: BTreeSet<Ip16>,
}

impl Ended {
    pub fn insert(&mut self, ip: Ip16, mac: Mac, is_lost: bool) {
        let ended_ms = now_ms();
        let former = Former {
            mac,
            is_lost,
            ended_ms,
        };
        self.owners.insert(ip, former);
        self.order.push_back((ip, former));
        if is_lost {
            self.last_loss_ms = Some(ended_ms);
        }
        if self.order.len() > CAPACITY
            && let Some((ip, oldest)) = self.order.pop_front()
            && self.owners.get(&ip) == Some(&oldest)
        {
            self.remove(&ip);
        }
    }

    pub fn remove(&mut self, ip: &Ip16) {
        self.owners.remove(ip);
    }
}

impl Tables {
    /// Sets the addresses that containers on any host may have as floating ones.
    pub fn floating_set(&mut self, vni: Vni, ips: &[IpAddr]) {
        let net = net_or_new(&mut self.nets, vni, &self.local);
        net.ended.floating = ips.iter().copied().map(ip16).collect();
        self.forget_net_if_empty(vni);
    }

    /// The task or VIP that has had an address until recently, unless somebody else may have it now.
    pub(crate) fn former_owner(&self, vni: u32, ip: &Ip16) -> Option<Former> {
        let net = self.nets.get(&vni)?;
        let former = *net.ended.owners.get(ip)?;
        // A machine behind a static VTEP only shows itself when it is asked for.
        let is_free = net.statics.is_empty() && !net.ended.floating.contains(ip);
        (is_free && now_ms().wrapping_sub(former.ended_ms) < LIFETIME_MS).then_some(former)
    }

    /// The networks that have just lost tasks with their host.
    pub fn networks_with_losses(&self) -> Vec<Vni> {
        let is_recent = |loss_ms| now_ms().wrapping_sub(loss_ms) < PROBING_MS;
        let nets = self.nets.values();
        let nets = nets.filter(|net| net.ended.last_loss_ms.is_some_and(is_recent));
        nets.map(|net| net.vni).collect()
    }

    /// The MAC of a connection's peer, if that is a lost task, or a VIP which may stand for one.
    pub fn mac_of_doubted_peer(&self, vni: Vni, peer: IpAddr) -> Option<Mac> {
        let (net, ip) = (self.nets.get(&vni.get())?, ip16(peer));
        if let Some(lost) = net.ended.owners.get(&ip).filter(|former| former.is_lost) {
            return Some(lost.mac);
        }
        let mac = net.neighbour(ip)?.mac;
        net.fdb(MacAddr(mac))?.is_service().then_some(mac)
    }
}
