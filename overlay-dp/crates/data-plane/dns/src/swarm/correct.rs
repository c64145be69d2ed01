//! Corrects the response of Docker's resolver, as far as the tasks' announcements prove it wrong.

use std::collections::BTreeSet;
use std::net::IpAddr;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{RData, RecordType};
use overlay_core::cluster_state::MAX_ALIASES;
use overlay_core::model::{Endpoint, check_name};

use super::{Reading, ServiceName, has_name, tasks_in_service};
use crate::answer::Random;
use crate::wire::is_truncated;
use crate::{addresses_in, encode};

impl ServiceName<'_> {
    /// Returns Docker's response, with the ready tasks that it lacks, and without the VIPs of services that no longer
    /// have the name. `dockers` is `None` if Docker has said that it lacks the name. So is the result, if we could only
    /// guess then. `seed` is random, and orders the addresses.
    pub fn correct(&self, dockers: Option<&[u8]>, seed: u64) -> Option<Vec<u8>> {
        let Some(response) = dockers else {
            let only = self.only_reading().filter(|_| self.keeper().is_none());
            let ready = only.map(|reading| &reading.ready);
            return Some(self.encode(ready.or_else(|| self.waiting())?, seed));
        };
        if !self.is_for_ipv4() || is_truncated(response) {
            return Some(response.to_vec());
        }
        let listed = BTreeSet::from_iter(
            addresses_in(self.question, response)
                .into_iter()
                .map(|(ip, _)| ip),
        );
        if let Some(keeper) = listed.first().and_then(|ip| self.keeper_before(*ip)) {
            return Some(self.encode(keeper.addresses(), seed));
        }
        let mut ips = listed.clone();
        ips.retain(|ip| !self.is_obsolete(*ip));
        let reading = if ips.is_empty() {
            let mut there = self.readings_at(&listed);
            there
                .find(|reading| !reading.ready.is_empty())
                .or_else(|| self.only_reading())
        } else {
            self.chosen_reading(&listed)
        };
        if let Some(reading) = reading {
            let missing = reading
                .ready
                .iter()
                .filter(|ip| !reading.is_behind(**ip, &listed));
            ips.extend(missing);
        } else if ips.is_empty() && !listed.is_empty() {
            ips.extend(self.waiting().into_iter().flatten());
        }
        Some(if ips == listed {
            response.to_vec()
        } else if ips.is_empty() {
            self.question.no_such_name()
        } else {
            self.encode(&ips, seed)
        })
    }

    /// Whether a response has an address that [`ServiceName::correct`] would remove, if it is one of Docker's own.
    pub fn doubts(&self, response: &[u8]) -> bool {
        self.is_for_ipv4()
            && !self.readings.is_empty()
            && addresses_in(self.question, response)
                .iter()
                .any(|(ip, _)| self.is_obsolete(*ip) || self.keeper_before(*ip).is_some())
    }

    /// The [keeper](ServiceName::keeper) of the name, if Docker has passed over its network to one with this address.
    fn keeper_before(&self, ip: IpAddr) -> Option<&Reading<'_>> {
        let (place, keeper) = self.keeper()?;
        let answered = self
            .readings
            .iter()
            .position(|reading| reading.contains(ip))?;
        (answered > place).then_some(keeper)
    }

    /// The reading that Docker has answered with these addresses. A container may have an alias that looks like
    /// `NAME.NETWORK`, so such a name needs one of the service's own addresses as proof.
    fn chosen_reading(&self, ips: &BTreeSet<IpAddr>) -> Option<&Reading<'_>> {
        match Vec::from_iter(self.readings_at(ips))[..] {
            [only] => Some(only),
            ref all => all.iter().copied().find(|reading| {
                let services = reading.services();
                ips.iter()
                    .filter_map(|ip| reading.service_at(*ip))
                    .any(|service| services.contains(&service))
            }),
        }
    }

    /// The readings in the network that has these addresses.
    fn readings_at(&self, ips: &BTreeSet<IpAddr>) -> impl Iterator<Item = &Reading<'_>> {
        let first = ips.first().copied();
        let all = self.readings.iter();
        all.filter(move |reading| first.is_some_and(|ip| reading.contains(ip)))
    }

    /// The first reading with ready tasks, unless the order of the networks would decide between different services.
    fn only_reading(&self) -> Option<&Reading<'_>> {
        let mut found = self
            .readings
            .iter()
            .filter(|reading| !reading.owned.is_empty());
        let first = found.next().filter(|first| !first.ready.is_empty())?;
        let agrees = |other: &Reading<'_>| {
            other.is_qualified != first.is_qualified || other.services() == first.services()
        };
        found.all(agrees).then_some(first)
    }

    /// Whether an address is known as the VIP of a service that no longer has the name, or no longer has that VIP.
    fn is_obsolete(&self, ip: IpAddr) -> bool {
        if self.owns(ip) {
            return false;
        }
        let owners = self
            .readings
            .iter()
            .filter_map(|reading| Some((reading, reading.zone.vip_owner(ip)?)));
        let mut owners = owners.peekable();
        let has_lost_name = |(reading, service): (&Reading<'_>, &str)| {
            let mut tasks = tasks_in_service(reading.zone, service).peekable();
            let is_called = self
                .names
                .swarm
                .services_called(reading.vni, &reading.name)
                .any(|other| other == service);
            // Docker may know a service's first task before we do.
            if is_called {
                tasks.peek().is_some()
            } else {
                tasks.all(|(_, task)| lacks_name(task, &reading.name))
            }
        };
        self.readings
            .iter()
            .any(|reading| reading.replaced.contains(&ip))
            || owners.peek().is_some() && owners.all(has_lost_name)
    }

    pub(super) fn is_for_ipv4(&self) -> bool {
        self.question.query.query_type() == RecordType::A
    }

    /// A response with these addresses. Swarm's names have no IPv6 addresses.
    pub(super) fn encode(&self, ips: &BTreeSet<IpAddr>, seed: u64) -> Vec<u8> {
        let mut records = Vec::from_iter(
            ips.iter()
                .filter(|_| self.is_for_ipv4())
                .map(|ip| RData::from(*ip)),
        );
        Random(seed).shuffle(&mut records);
        let message = self.question.response(ResponseCode::NoError);
        encode::with_answers(&message, &records, 0, &[], self.question.loopback_limit())
            .unwrap_or_else(|| self.question.failure())
    }
}

impl Reading<'_> {
    /// The services whose tasks have the name.
    fn services(&self) -> BTreeSet<String> {
        self.owned
            .iter()
            .filter_map(|ip| self.service_at(*ip))
            .collect()
    }

    /// The service that has an address as its task's or as its VIP, in lower case.
    fn service_at(&self, ip: IpAddr) -> Option<String> {
        let of_task = self
            .endpoint_at(ip)
            .and_then(|task| task.service.as_deref());
        Some(of_task.or(self.zone.vip_owner(ip))?.to_ascii_lowercase())
    }

    /// Whether the task with an address is behind one of these VIPs.
    fn is_behind(&self, ip: IpAddr, vips: &BTreeSet<IpAddr>) -> bool {
        self.endpoint_at(ip)
            .and_then(|task| task.swarm_vip)
            .is_some_and(|vip| vips.contains(&vip))
    }
}

/// Whether a task's announcement proves that its service lacks a name. A task that has not been ready has no
/// aliases yet, and no agent announces invalid ones, or too many.
fn lacks_name(task: &Endpoint, name: &str) -> bool {
    check_name(name).is_ok()
        && task
            .task_spec
            .as_ref()
            .is_some_and(|spec| spec.aliases.len() < MAX_ALIASES)
        && !has_name(task, &format!("tasks.{name}"))
}
