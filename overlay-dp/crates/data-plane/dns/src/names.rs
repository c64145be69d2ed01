//! Which names the endpoints of each network have.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnetwork::IpNetwork;
use overlay_core::cluster_state::MAX_ALIASES;
use overlay_core::model::placeholder::is_placeholder;
use overlay_core::model::{Endpoint, HostId, Network, ServicePort, Vni, covers};

/// The names in all networks whose endpoints this host knows.
///
/// Updates may come in any order: endpoints of an unknown network are kept until it is known.
#[derive(Debug, Default)]
pub struct Names {
    zones: BTreeMap<Vni, Zone>,
    /// The ports that services publish, by network and lower-case name. Services that publish none
    /// are missing.
    published: BTreeMap<(Vni, String), Vec<ServicePort>>,
    /// What else is needed to stand in for Docker's resolver.
    pub(crate) swarm: crate::swarm::SwarmNames,
    /// The hosts whose tasks are [unconfirmed](overlay_core::backends::Health::Unconfirmed).
    pub silent_hosts: BTreeSet<HostId>,
    /// The SOA's serial number, which counts changes.
    serial: u32,
}

/// An endpoint's owner and name. Two hosts may claim the same name until they have agreed.
pub(crate) type Key = (HostId, Arc<str>);

/// One network's names.
#[derive(Debug, Default)]
pub(crate) struct Zone {
    pub network: Option<Network>,
    /// The network's name in lower case.
    pub apex: String,
    endpoints: BTreeMap<Key, Endpoint>,
    /// By [`inverted`] name. The keys are sorted and unique.
    named: BTreeMap<String, Vec<Key>>,
    /// By [`inverted`] alias or service, likewise.
    called: BTreeMap<String, Vec<Key>>,
    /// By service, in lower case. The keys are sorted and unique.
    services: BTreeMap<String, Vec<Key>>,
    /// Swarm's tasks by their own aliases, likewise.
    task_aliases: BTreeMap<String, Vec<Key>>,
    /// Swarm's tasks by their host names, likewise.
    hostnames: BTreeMap<String, Vec<Key>>,
    /// The number of containers that [may have further names](hides_names).
    opaque: usize,
    /// The service that has last had each of Swarm's VIPs, in lower case, until a container gets the address.
    /// Docker's resolver may keep an alias beyond the removal of its service.
    vip_owners: BTreeMap<IpAddr, String>,
    addresses: BTreeMap<IpAddr, Vec<Key>>,
    /// Services with VIPs, by [`inverted`] name.
    vips: BTreeMap<String, Vips>,
}

/// A service's VIPs.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Vips {
    /// The service's name, in its original spelling.
    pub name: String,
    pub ips: Vec<IpAddr>,
}

impl Names {
    /// Starts without any names.
    pub fn new() -> Names {
        Names::default()
    }

    /// Adds a network, or updates it.
    pub fn network_set(&mut self, network: Network) {
        self.changed();
        let zone = self.zones.entry(network.vni).or_default();
        zone.apex = network.name.to_ascii_lowercase();
        zone.network = Some(network);
    }

    /// Removes a network.
    pub fn network_gone(&mut self, vni: Vni) {
        self.changed();
        if let Some(zone) = self.zones.get_mut(&vni) {
            zone.network = None;
            self.forget_if_empty(vni);
        }
    }

    /// Adds a host's endpoint, in place of the one with the same name on that network.
    pub fn endpoint_up(&mut self, host: HostId, endpoint: &Endpoint) {
        self.changed();
        self.swarm.observe(endpoint);
        let zone = self.zones.entry(endpoint.vni).or_default();
        let key = (host, Arc::from(endpoint.name.as_str()));
        zone.remove(&key);
        zone.insert(key, endpoint.clone());
    }

    /// Removes a host's endpoint, unless another one with the same name has replaced it.
    pub fn endpoint_down(&mut self, host: HostId, endpoint: &Endpoint) {
        let Some(zone) = self.zones.get_mut(&endpoint.vni) else {
            return;
        };
        let key = (host, Arc::from(endpoint.name.as_str()));
        if zone.endpoints.get(&key) == Some(endpoint) {
            zone.remove(&key);
            self.forget_if_empty(endpoint.vni);
            self.changed();
        }
    }

    /// Removes a host with all its endpoints.
    pub fn host_gone(&mut self, host: HostId) {
        self.changed();
        self.swarm.down_hosts.remove(&host);
        self.silent_hosts.remove(&host);
        for zone in self.zones.values_mut() {
            let its = |key: &&Key| key.0 == host;
            let keys: Vec<Key> = zone.endpoints.keys().filter(its).cloned().collect();
            for key in keys {
                zone.remove(&key);
            }
        }
        self.zones.retain(|_, zone| !zone.is_empty());
    }

    /// Sets whether a host's agent is down.
    pub fn set_host_down(&mut self, host: HostId, is_down: bool) {
        self.changed();
        if is_down {
            self.swarm.down_hosts.insert(host);
        } else {
            self.swarm.down_hosts.remove(&host);
        }
    }

    /// Sets a service's VIPs, which its name then stands for instead of its tasks. Without any, the
    /// service is gone or has no VIP any more.
    pub fn service_set(&mut self, vni: Vni, name: &str, ips: &[IpAddr]) {
        self.changed();
        let zone = self.zones.entry(vni).or_default();
        if ips.is_empty() {
            zone.vips.remove(&inverted(name));
            return self.forget_if_empty(vni);
        }
        let vips = Vips {
            name: name.to_owned(),
            ips: ips.to_vec(),
        };
        zone.vips.insert(inverted(name), vips);
    }

    /// Sets the ports that a service publishes. Only these are known of its tasks.
    pub fn service_ports_set(&mut self, vni: Vni, name: &str, ports: &[ServicePort]) {
        self.changed();
        let key = (vni, name.to_ascii_lowercase());
        match ports {
            [] => self.published.remove(&key),
            ports => self.published.insert(key, ports.to_vec()),
        };
    }

    /// Whether a network belongs to Docker Swarm.
    pub fn is_swarm(&self, vni: Vni) -> bool {
        self.zone(vni)
            .is_some_and(|zone| zone.network.iter().any(Network::is_swarm))
    }

    /// Whether there are no endpoints.
    pub fn is_empty(&self) -> bool {
        self.zones.values().all(|zone| zone.endpoints.is_empty())
    }

    /// The ports that an endpoint's service publishes.
    pub(crate) fn published_of(&self, endpoint: &Endpoint) -> &[ServicePort] {
        let service = endpoint.service.as_ref();
        let key = service.map(|name| (endpoint.vni, name.to_ascii_lowercase()));
        let ports = key.and_then(|key| self.published.get(&key));
        ports.map_or(&[], Vec::as_slice)
    }

    pub(crate) fn set_vip_owner(&mut self, vni: Vni, vip: IpAddr, service: String) {
        if let Some(zone) = self.zones.get_mut(&vni) {
            zone.vip_owners.insert(vip, service);
        }
    }

    /// A number that differs after each change.
    pub fn serial(&self) -> u32 {
        self.serial
    }

    /// The names that are visible through this network.
    pub(crate) fn zone(&self, vni: Vni) -> Option<&Zone> {
        let zone = self.zones.get(&vni)?;
        zone.network.as_ref().map(|_| zone)
    }

    /// Whether these addresses are all in the overlay, or link-local: nobody else can name them.
    pub(crate) fn is_inside(&self, prefix: IpNetwork) -> bool {
        let within = |outer| covers(outer, prefix);
        let networks = self.zones.values().filter_map(|zone| zone.network.as_ref());
        networks
            .flat_map(Network::subnets)
            .any(|family| within(family.subnet))
            || matches!(prefix, IpNetwork::V6(ip) if ip.prefix() >= 10 && ip.network().is_unicast_link_local())
    }

    fn changed(&mut self) {
        self.serial = self.serial.wrapping_add(1);
    }

    fn forget_if_empty(&mut self, vni: Vni) {
        if self.zones.get(&vni).is_some_and(Zone::is_empty) {
            self.zones.remove(&vni);
        }
    }
}

impl Zone {
    /// The endpoints with this name, else those with this alias or service.
    pub fn called(&self, name: &str) -> Option<&[Key]> {
        let name = inverted(name);
        let keys = self.named.get(&name).or_else(|| self.called.get(&name));
        keys.map(Vec::as_slice)
    }

    /// The service with this name, if it has VIPs.
    pub fn vips(&self, name: &str) -> Option<&Vips> {
        self.vips.get(&inverted(name))
    }

    /// The service with this VIP.
    pub fn vips_at(&self, ip: IpAddr) -> Option<&Vips> {
        self.vips.values().find(|vips| vips.ips.contains(&ip))
    }

    /// Whether there are names below this one.
    pub fn is_parent(&self, name: &str) -> bool {
        let begin = inverted(name) + ".";
        begins(&self.named, &begin) || begins(&self.called, &begin) || begins(&self.vips, &begin)
    }

    /// The tasks of a service.
    pub fn tasks(&self, service: &str) -> Option<&[Key]> {
        self.services.get(service).map(Vec::as_slice)
    }

    /// Swarm's tasks whose own specs have an alias.
    pub fn tasks_with_alias(&self, alias: &str) -> impl Iterator<Item = &Endpoint> {
        let keys = self.task_aliases.get(alias).into_iter().flatten();
        keys.filter_map(|key| self.endpoint(key))
    }

    /// The containers with this name or host name. `None` if some container may have names that it hasn't announced.
    pub fn containers_named(&self, name: &str) -> Option<impl Iterator<Item = &Endpoint>> {
        let found = self.known_as(name).map(|(_, endpoint)| endpoint);
        (self.opaque == 0).then_some(found.filter(|endpoint| !endpoint.router))
    }

    /// The endpoints that have announced this name or host name, each with its host.
    pub fn known_as(&self, name: &str) -> impl Iterator<Item = (HostId, &Endpoint)> {
        let keys = [self.named.get(&inverted(name)), self.hostnames.get(name)];
        let keys = keys.into_iter().flatten().flatten();
        keys.filter_map(|key| Some((key.0, self.endpoint(key)?)))
    }

    /// The service of Swarm that has, or has last had, a VIP.
    pub fn vip_owner(&self, vip: IpAddr) -> Option<&str> {
        self.vip_owners.get(&vip).map(String::as_str)
    }

    pub fn has_services(&self) -> bool {
        !self.services.is_empty()
    }

    /// The endpoints with this address.
    pub fn at(&self, ip: IpAddr) -> Option<&[Key]> {
        self.addresses.get(&ip).map(Vec::as_slice)
    }

    pub fn endpoint(&self, key: &Key) -> Option<&Endpoint> {
        self.endpoints.get(key)
    }

    fn is_empty(&self) -> bool {
        self.network.is_none() && self.endpoints.is_empty() && self.vips.is_empty()
    }

    fn insert(&mut self, key: Key, endpoint: Endpoint) {
        self.index(&key, &endpoint, true);
        if let Some(service) = &endpoint.service {
            let is_inside = |vip: &IpAddr| {
                self.network
                    .iter()
                    .any(|network| network.subnet.contains(*vip))
            };
            // Swarm may have given a withdrawn task's VIP to somebody else.
            let is_free =
                |vip: &IpAddr| !self.vip_owners.contains_key(vip) && self.at(*vip).is_none();
            if let Some(vip) = endpoint
                .swarm_vip
                .filter(|vip| is_inside(vip) && (!endpoint.unready || is_free(vip)))
            {
                self.vip_owners.insert(vip, service.to_ascii_lowercase());
            }
        }
        for ip in &endpoint.ips {
            self.vip_owners.remove(ip);
        }
        self.opaque += usize::from(hides_names(&endpoint));
        self.endpoints.insert(key, endpoint);
    }

    fn remove(&mut self, key: &Key) {
        if let Some(endpoint) = self.endpoints.remove(key) {
            self.index(key, &endpoint, false);
            self.opaque -= usize::from(hides_names(&endpoint));
        }
    }

    /// Lists an endpoint under each of its names and addresses, or takes it off those lists.
    fn index(&mut self, key: &Key, endpoint: &Endpoint, is_listed: bool) {
        // Without a name of its own, an endpoint is only found as a task.
        if !is_placeholder(&endpoint.name) {
            list(&mut self.named, inverted(&endpoint.name), key, is_listed);
            for ip in &endpoint.ips {
                list(&mut self.addresses, *ip, key, is_listed);
            }
        }
        for name in endpoint.aliases.iter().chain(&endpoint.service) {
            list(&mut self.called, inverted(name), key, is_listed);
        }
        if let Some(service) = &endpoint.service {
            let service = service.to_ascii_lowercase();
            list(&mut self.services, service, key, is_listed);
        }
        if let Some(spec) = &endpoint.task_spec {
            for alias in &spec.aliases {
                let alias = alias.to_ascii_lowercase();
                list(&mut self.task_aliases, alias, key, is_listed);
            }
            if let Some(name) = &spec.hostname {
                let name = name.to_ascii_lowercase();
                list(&mut self.hostnames, name, key, is_listed);
            }
        }
    }
}

/// Only Swarm's tasks announce all their names, once they have been ready, and unless they have too many.
fn hides_names(endpoint: &Endpoint) -> bool {
    !endpoint.router
        && endpoint
            .task_spec
            .as_ref()
            .is_none_or(|spec| spec.aliases.len() >= MAX_ALIASES)
}

/// A name in lower case with its labels reversed, so that names with the same ending are adjacent.
fn inverted(name: &str) -> String {
    let labels: Vec<&str> = name.rsplit('.').collect();
    labels.join(".").to_ascii_lowercase()
}

/// Whether a name begins with `begin`.
fn begins<V>(names: &BTreeMap<String, V>, begin: &str) -> bool {
    let mut from = names.range(begin.to_owned()..);
    from.next().is_some_and(|(name, _)| name.starts_with(begin))
}

/// Adds a key to the sorted list at `at`, or removes it. No empty list stays.
fn list<K: Ord>(index: &mut BTreeMap<K, Vec<Key>>, at: K, key: &Key, is_listed: bool) {
    let mut keys = index.remove(&at).unwrap_or_default();
    match keys.binary_search(key) {
        Err(place) if is_listed => keys.insert(place, key.clone()),
        Ok(place) if !is_listed => drop(keys.remove(place)),
        _ => {}
    }
    if !keys.is_empty() {
        index.insert(at, keys);
    }
}
