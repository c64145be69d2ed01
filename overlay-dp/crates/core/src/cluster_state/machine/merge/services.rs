//! Merges the services. Two of them conflict if they share a name or a published port. If they have
//! the same name, network and VIP, they are versions of one service, and the later one counts.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::Merger;
use crate::cluster_state::lineage::Object;
use crate::cluster_state::machine::services;
use crate::cluster_state::{Change, ClusterState, Refusal, ServiceSpec};
use crate::format::fingerprint;
use crate::model::{Protocol, Service, ServicePort};

/// A service of the merged state.
pub(super) struct Chosen<'a> {
    pub service: &'a Service,
    /// False if something else has got the address of its VIP.
    pub keeps_vip: bool,
}

/// The published ports of the chosen services, by their first port on the hosts.
#[derive(Default)]
struct Published<'a>(BTreeMap<(Protocol, u16), (&'a ServicePort, &'a str)>);

impl<'a> Published<'a> {
    fn add(&mut self, service: &'a Service) {
        for port in &service.publish {
            let key = (port.protocol, port.host_port);
            self.0.insert(key, (port, &service.name));
        }
    }

    /// The name of the service that has one of these ports.
    fn holder(&self, wanted: &ServicePort) -> Option<String> {
        // The ranges don't overlap, so only the last one that begins early enough can reach it.
        let end = (wanted.protocol, wanted.host_ports().last);
        let (_, (port, name)) = self.0.range(..=end).next_back()?;
        port.conflict(wanted)
            .map(|_| name.escape_debug().to_string())
    }
}

impl<'a> Merger<'a> {
    /// Chooses the services by name, and removes the others from the state.
    pub(super) fn choose_services(&mut self) -> BTreeMap<&'a str, Chosen<'a>> {
        let mut chosen: BTreeMap<&str, Chosen<'_>> = BTreeMap::new();
        let mut published = Published::default();
        let (candidates, outdated) = self.service_candidates();
        for service in outdated {
            self.drop_service(service, "this version gives way to a later one");
        }
        for service in candidates {
            let name = service.name.as_str();
            let mut ports = service.publish.iter();
            let reason = match ports.find_map(|port| published.holder(port)) {
                _ if chosen.contains_key(name) => "another service has its name".to_owned(),
                Some(other) => format!("service {other} publishes one of its ports"),
                None => {
                    published.add(service);
                    let keeps_vip = service.vip.is_none();
                    chosen.insert(name, Chosen { service, keeps_vip });
                    continue;
                }
            };
            self.drop_service(service, &reason);
        }
        chosen
    }

    /// Adds the chosen services that the state lacks. Those that need a new VIP come last, so that
    /// they don't take another's.
    pub(super) fn add_services(&mut self, mut chosen: Vec<Chosen<'a>>) {
        chosen.sort_by_key(|it| !it.keeps_vip);
        for Chosen { service, keeps_vip } in chosen {
            let what = self.describe_service(service);
            if self.state.service(&service.name).is_none() {
                if let Err(refusal) = self.add_service(service, keeps_vip) {
                    self.report.dropped.push(format!("{what}: {refusal}"));
                    continue;
                }
                if !keeps_vip {
                    let line =
                        format!("the VIP of {what}: it is in use, so the service gets another");
                    self.report.dropped.push(line);
                }
            }
            if !self.has_service(&self.machine.state, service) {
                self.report.taken_in.push(what);
            } else if self.is_brought_back(|state| self.has_service(state, service)) {
                self.report.brought_back.push(what);
            }
        }
    }

    pub(super) fn has_service(&self, state: &ClusterState, service: &Service) -> bool {
        self.same_pool(state, service.vni).is_some()
            && state.service(&service.name) == Some(service)
    }

    /// The services of all sources whose network is in the merged state, the highest rank first.
    /// Also returns their outdated versions.
    fn service_candidates(&self) -> (Vec<&'a Service>, Vec<&'a Service>) {
        let (mut seen, mut positions) = (BTreeSet::new(), BTreeMap::new());
        let (mut all, mut outdated) = (Vec::<&Service>::new(), Vec::new());
        for source in &self.sources {
            for mut service in source.state.services() {
                let Some(pool) = self.same_pool(source.state, service.vni) else {
                    continue;
                };
                let object = Object::Service(pool.id, service);
                if self.was_deleted(source, service.vni, &object)
                    || !seen.insert(fingerprint(&object))
                {
                    continue;
                }
                let key = (&service.name, service.vni, service.vip);
                let position = *positions.entry(key).or_insert(all.len());
                let Some(known) = all.get_mut(position) else {
                    all.push(service);
                    continue;
                };
                // Later sources come first. But a host that a recovery has missed may have an
                // update of what that recovery saw.
                let (epoch, other) = (source.state.version.epoch, Object::Service(pool.id, known));
                if source.missed
                    && source.is_trusted()
                    && self.machine.lineage.has_seen(epoch, &other)
                {
                    std::mem::swap(known, &mut service);
                }
                outdated.push(service);
            }
        }
        let rank = |it: &Service| self.rank(it.vni, |state| self.has_service(state, it));
        all.sort_by_cached_key(|service| Reverse(rank(service)));
        (all, outdated)
    }

    fn drop_service(&mut self, service: &Service, reason: &str) {
        let line = format!("{}: {reason}", self.describe_service(service));
        self.report.dropped.push(line);
        if self.state.service(&service.name) == Some(service) {
            self.apply(Change::ServiceGone(service.name.clone()));
        }
    }

    /// Checks and adds a service as if it were created now.
    fn add_service(&mut self, service: &Service, keeps_vip: bool) -> Result<(), Refusal> {
        let vni = service.vni;
        let network = self.state.network(vni).ok_or(Refusal::NoVni(vni))?;
        let vip = service.vip.filter(|_| keeps_vip);
        let spec = ServiceSpec {
            name: service.name.clone(),
            network: network.name.clone(),
            publish: service.publish.clone(),
            mode: service.mode(),
            ip: vip.and_then(|vip| network.address_at(vip).first().copied()),
            check: service.check.clone(),
            balancing: service.balancing,
        };
        // An outdated lease of the VIP's address passes to the service.
        let holder = vip.and_then(|vip| self.state.owner(vni, vip));
        let mut changes = Vec::new();
        match service.swarm {
            Some(_) => services::set_swarm(&self.state, service, &mut changes)?,
            None => drop(services::create(&self.state, &spec, holder, &mut changes)?),
        }
        changes.into_iter().for_each(|change| self.apply(change));
        Ok(())
    }

    pub(super) fn describe_service(&self, service: &Service) -> String {
        let network = self.state.network(service.vni);
        let network = network.map_or("", |network| &network.name);
        format!("service {} on {network}", service.name.escape_debug())
    }
}
