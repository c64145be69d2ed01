//! One endpoint's claims: its MAC and addresses, each with a sequence number.

use std::net::IpAddr;
use std::sync::Arc;

use overlay_common::wire::{Ip16, ip16};
use overlay_core::backends::Health;
use overlay_core::model::{Endpoint, MacAddr, Stack, TaskSpec};
use overlay_core::policy::identity;

use super::Error;

/// The most addresses that an endpoint may have.
pub const MAX_IPS: usize = 16;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Record {
    pub mac: MacAddr,
    pub mac_seq: u64,
    /// In the order given, without duplicates.
    pub ips: Box<[(Ip16, u64)]>,
    /// The service that it is a backend of.
    pub service: Option<Box<str>>,
    /// The [`identity`] of the service whose backend or VIP it is, or 0.
    pub identity: u32,
    pub stack: Stack,
    /// Whether the endpoint is a host, not a container.
    pub router: bool,
    pub health: Health,
    /// See [`Endpoint::own_vip`].
    pub own_vip: Option<Ip16>,
    /// See [`Endpoint::task_spec`].
    pub task_spec: Option<Arc<TaskSpec>>,
    /// See [`Tables::abandon_tasks`](super::Tables::abandon_tasks).
    pub is_abandoned: bool,
}

impl Record {
    /// Creates the record of an endpoint whose addresses are valid ([`check`]). Claims that `old`
    /// has too keep their sequence numbers.
    pub fn new(mac: MacAddr, ips: &[IpAddr], old: Option<&Record>, seq: &mut u64) -> Record {
        let mut next = || {
            *seq += 1;
            *seq
        };
        let mac_seq = match old {
            Some(old) if old.mac == mac => old.mac_seq,
            _ => next(),
        };
        let mut claims: Vec<(Ip16, u64)> = Vec::with_capacity(ips.len());
        for ip in ips {
            let ip = ip16(*ip);
            if claims.iter().all(|(have, _)| *have != ip) {
                let seq = old.and_then(|old| old.seq_of(ip)).unwrap_or_else(&mut next);
                claims.push((ip, seq));
            }
        }
        Record {
            mac,
            mac_seq,
            ips: claims.into(),
            service: None,
            identity: 0,
            stack: Stack::None,
            router: false,
            health: Health::Passing,
            own_vip: None,
            task_spec: None,
            is_abandoned: false,
        }
    }

    /// Creates the record of an endpoint; see [`Record::new`].
    pub fn of_endpoint(endpoint: &Endpoint, old: Option<&Record>, seq: &mut u64) -> Record {
        Record {
            service: endpoint.service.as_deref().map(Into::into),
            identity: endpoint.service.as_deref().map_or(0, identity),
            stack: endpoint.stack.clone(),
            router: endpoint.router,
            health: Health::of(endpoint),
            own_vip: endpoint.swarm_vip.map(ip16),
            task_spec: endpoint.task_spec.clone().map(Arc::from),
            ..Record::new(endpoint.mac, &endpoint.ips, old, seq)
        }
    }

    /// Whether the endpoint makes exactly these claims.
    pub fn is_of(&self, endpoint: &Endpoint) -> bool {
        self.is(endpoint.mac, &endpoint.ips)
            && self.service.as_deref() == endpoint.service.as_deref()
            && self.stack == endpoint.stack
            && self.router == endpoint.router
            && self.health.with_silence(false) == Health::of(endpoint)
            && self.own_vip == endpoint.swarm_vip.map(ip16)
            && self.task_spec.as_deref() == endpoint.task_spec.as_deref()
    }

    /// Whether it is a task of Docker Swarm that has been ready, and may still have connections.
    pub fn is_serving_task(&self) -> bool {
        !self.is_abandoned && (self.own_vip.is_some() || self.task_spec.is_some())
    }

    /// The same claims with new sequence numbers, so that they come last.
    pub fn renewed(&self, seq: &mut u64) -> Record {
        let mut renewed = self.clone();
        *seq += 1;
        renewed.mac_seq = *seq;
        for (_, place) in &mut renewed.ips {
            *seq += 1;
            *place = *seq;
        }
        renewed
    }

    /// Whether it claims exactly this MAC and these addresses.
    pub fn is(&self, mac: MacAddr, ips: &[IpAddr]) -> bool {
        self.mac == mac
            && ips.len() <= MAX_IPS
            && ips.iter().all(|ip| self.seq_of(ip16(*ip)).is_some())
            && self
                .ips
                .iter()
                .all(|(have, _)| ips.iter().any(|ip| ip16(*ip) == *have))
    }

    pub fn seq_of(&self, ip: Ip16) -> Option<u64> {
        let claim = self.ips.iter().find(|(have, _)| *have == ip);
        claim.map(|(_, seq)| *seq)
    }
}

/// Checks that an endpoint can have these addresses.
pub(super) fn check(mac: MacAddr, ips: &[IpAddr]) -> Result<(), Error> {
    if !mac.is_unicast() {
        return Err(Error::Mac(mac));
    }
    if ips.len() > MAX_IPS {
        return Err(Error::TooManyAddresses(ips.len()));
    }
    match ips.iter().find(|ip| !is_one_hosts(**ip)) {
        Some(ip) => Err(Error::Ip(*ip)),
        None => Ok(()),
    }
}

/// True for an address that one host can have on a network.
pub(super) fn is_one_hosts(ip: IpAddr) -> bool {
    let ip = ip.to_canonical();
    let broadcast = matches!(ip, IpAddr::V4(ip) if ip.is_broadcast());
    !(ip.is_unspecified() || ip.is_multicast() || ip.is_loopback() || broadcast)
}
