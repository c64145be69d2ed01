//! What the agent knows about the names of Swarm's services.
//!
//! Docker's resolver decides which network or link a name belongs to. But its gossip loses tasks, and in a rolling update
//! it neither adds nor removes an alias. Each task announces its own names, which corrects both.

mod correct;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use hickory_proto::rr::RecordType;
use overlay_core::backends::Health;
use overlay_core::model::{Endpoint, HostId, SwarmService, Vni, is_same_name};

use crate::names::Zone;
use crate::{Names, Question};

/// The mark of the agent's own queries to Docker's resolver. Setting a mark needs a capability.
pub const AGENT_MARK: u32 = 0x2000_0000;
/// The TTL of all records of Docker's resolver, in seconds.
pub(crate) const DOCKERS_TTL: u32 = 600;
/// A TSIG record (RFC 8945) without a name or data.
const SIGNATURE: [u8; 11] = [0, 0, 250, 0, 255, 0, 0, 0, 0, 0, 0];
/// The offset of the low byte of ARCOUNT in a message.
const ADDITIONAL_COUNT: usize = 11;

/// What the endpoints of Swarm's tasks don't show.
#[derive(Debug, Default)]
pub(crate) struct SwarmNames {
    /// The services by network and by the aliases in their latest specs, all in lower case.
    aliases: BTreeMap<(Vni, String), BTreeSet<String>>,
    /// The VIPs of the services for which Swarm wants a task, by the service's name in lower case.
    vips: BTreeMap<String, BTreeMap<Vni, IpAddr>>,
    /// The names that ready tasks of these services have had, each with its network. Only they outlast the tasks.
    established: BTreeMap<String, BTreeSet<(Vni, String)>>,
    /// The services whose tasks have names before they are healthy, likewise.
    resolving_unready: BTreeSet<String>,
    /// The hosts whose agents are down. Docker knows better which of their tasks still run.
    pub down_hosts: BTreeSet<HostId>,
}

/// A question about the addresses of a service, or of `tasks.NAME`, with the tasks that have this name.
#[derive(Debug)]
pub struct ServiceName<'a> {
    names: &'a Names,
    pub(crate) question: &'a Question,
    /// The ways to read the name in the client's networks. Docker tries the whole name first.
    readings: Vec<Reading<'a>>,
    /// Whether Docker tries the networks in the order of the readings, too.
    is_ordered: bool,
}

/// A name in one network.
#[derive(Debug)]
struct Reading<'a> {
    zone: &'a Zone,
    vni: Vni,
    /// The name without `tasks.`, and without the network's if `is_qualified`.
    name: String,
    is_qualified: bool,
    /// The addresses of the ready tasks that have the name, or their VIP.
    ready: BTreeSet<IpAddr>,
    /// All addresses that Docker may list for the tasks that have it, and that Swarm has not withdrawn.
    owned: BTreeSet<IpAddr>,
    /// What the name stands for while Docker lacks it and no task is ready: the VIPs of services whose tasks Swarm
    /// replaces, or a task that has names before it is healthy.
    waiting: BTreeSet<IpAddr>,
    /// The VIPs that Swarm has taken from these tasks.
    replaced: BTreeSet<IpAddr>,
    /// Whether all these tasks are ready, have an agent, and share their VIP with no other task. Docker then has `ready` too.
    is_settled: bool,
}

/// Keeps Docker's resolver from passing a query on to the host's. It ignores a signature for the names
/// that it knows, and has no key to sign the query again.
pub fn without_forwarding(query: &[u8]) -> Vec<u8> {
    let mut signed = [query, &SIGNATURE].concat();
    if let Some(count) = signed.get_mut(ADDITIONAL_COUNT) {
        *count = count.saturating_add(1);
    }
    signed
}

impl Names {
    /// Whether `name` may end with the name of one of a client's networks that isn't the cluster's name for it.
    /// `dockers` are Docker's names for these networks, and empty while they are unknown.
    pub fn has_other_suffix(&self, name: &str, networks: &[Vni], dockers: &[String]) -> bool {
        let name = name.trim_prefix("tasks.");
        name.match_indices('.').any(|(dot, _)| {
            let suffix = &name[dot + 1..];
            (dockers.is_empty() || dockers.iter().any(|network| is_same_name(network, suffix)))
                && networks
                    .iter()
                    .filter_map(|vni| self.zone(*vni))
                    .all(|zone| zone.apex != suffix)
        })
    }

    /// Whether `dockers`, Docker's names for a client's networks, include the cluster's name for each of Swarm's.
    pub fn has_dockers_names(&self, networks: &[Vni], dockers: &[String]) -> bool {
        let ours = networks
            .iter()
            .filter_map(|vni| self.zone(*vni)?.network.as_ref());
        ours.filter(|network| network.is_swarm())
            .all(|network| dockers.contains(&network.name))
    }

    /// Replaces the copy of one of Swarm's services.
    pub fn swarm_service_set(
        &mut self,
        name: &str,
        before: Option<&SwarmService>,
        after: Option<&SwarmService>,
    ) {
        let key = |(vni, alias): &(Vni, String)| (*vni, alias.to_ascii_lowercase());
        let (service, aliases) = (name.to_ascii_lowercase(), &mut self.swarm.aliases);
        for key in before.iter().flat_map(|copy| &copy.aliases).map(key) {
            let mut services = aliases.remove(&key).unwrap_or_default();
            services.remove(&service);
            aliases.extend((!services.is_empty()).then_some((key, services)));
        }
        for key in after.iter().flat_map(|copy| &copy.aliases).map(key) {
            aliases.entry(key).or_default().insert(service.clone());
        }
        match after.filter(|copy| copy.wants_tasks()) {
            Some(copy) => self.swarm.vips.insert(service.clone(), copy.vips.clone()),
            None => self.swarm.vips.remove(&service),
        };
        self.reconcile_established(&service, before, after);
        if after.is_some_and(|copy| copy.resolves_unready) {
            self.swarm.resolving_unready.insert(service.clone());
        } else {
            self.swarm.resolving_unready.remove(&service);
        }
        for (vni, vip) in after.iter().flat_map(|copy| &copy.vips) {
            self.set_vip_owner(*vni, *vip, service.clone());
        }
    }

    /// Forgets the names that a service has given up, and adds those of its tasks, which may be known before it.
    fn reconcile_established(
        &mut self,
        service: &str,
        before: Option<&SwarmService>,
        after: Option<&SwarmService>,
    ) {
        let mut names = self.swarm.established.remove(service).unwrap_or_default();
        let is_same = |copy: &&SwarmService| {
            before.is_none_or(|before| before.matches_id(copy.id.as_deref()))
        };
        let Some(copy) = after.filter(is_same).filter(|copy| copy.wants_tasks()) else {
            return;
        };
        let zones = copy.vips.keys().filter_map(|vni| self.zone(*vni));
        let tasks = zones.flat_map(|zone| tasks_in_service(zone, service));
        names.extend(tasks.flat_map(|(_, task)| names_of_ready(task)));
        names.retain(|(vni, name)| {
            copy.vips.contains_key(vni)
                && self
                    .swarm
                    .services_called(*vni, name)
                    .any(|owner| owner == service)
        });
        self.swarm.established.insert(service.to_owned(), names);
    }
}

impl SwarmNames {
    /// Records the names of an endpoint, if it is a ready task.
    pub(crate) fn observe(&mut self, endpoint: &Endpoint) {
        let service = endpoint.service.as_deref().map(str::to_ascii_lowercase);
        if let Some(service) = service.filter(|service| self.vips.contains_key(service)) {
            let names = self.established.entry(service).or_default();
            names.extend(names_of_ready(endpoint));
        }
    }

    /// The services whose latest specs have a name.
    fn services_called<'a>(&'a self, vni: Vni, name: &'a str) -> impl Iterator<Item = &'a str> {
        let aliased = self
            .aliases
            .get(&(vni, name.to_owned()))
            .into_iter()
            .flatten();
        aliased.map(String::as_str).chain([name])
    }

    /// See [`Reading::waiting`]. A service's own name takes precedence over other services' aliases.
    fn waiting_addresses(&self, zone: &Zone, vni: Vni, name: &str) -> BTreeSet<IpAddr> {
        let vip_of = |service: &str| {
            self.established
                .get(service)?
                .get(&(vni, name.to_owned()))?;
            self.vips.get(service)?.get(&vni).copied()
        };
        if let Some(vip) = vip_of(name) {
            return [vip].into();
        }
        let tasks = zone.known_as(name).filter(|(host, task)| {
            let service = task.service.as_deref().unwrap_or_default();
            self.resolving_unready
                .contains(&service.to_ascii_lowercase())
                && !self.down_hosts.contains(host)
                && Health::of(task) == Health::Failing
        });
        let own = tasks.filter_map(|(_, task)| task.ips.first().copied());
        own.chain(self.services_called(vni, name).filter_map(vip_of))
            .collect()
    }
}

impl<'a> ServiceName<'a> {
    /// Reads a question in a client's networks. Returns `None` if it is about other records, or if `is_opaque`
    /// says that only Docker knows what the name means, as with a link.
    pub fn find(
        names: &'a Names,
        networks: &[Vni],
        question: &'a Question,
        is_opaque: impl Fn(&str) -> bool,
    ) -> Option<ServiceName<'a>> {
        if !matches!(
            question.query.query_type(),
            RecordType::A | RecordType::AAAA
        ) {
            return None;
        }
        let (whole, mut readings) = (question.name(), Vec::new());
        for vni in networks.iter().filter(|vni| names.is_swarm(**vni)) {
            let zone = names.zone(*vni)?;
            let short = whole
                .strip_suffix(&zone.apex)
                .and_then(|rest| rest.strip_suffix('.'));
            for name in [whole.as_str()].into_iter().chain(short) {
                if is_opaque(name) {
                    return None;
                }
                readings.push(Reading::new(names, zone, *vni, name, name != whole));
            }
        }
        readings.sort_by_key(|reading| reading.is_qualified);
        Some(ServiceName {
            names,
            question,
            readings,
            is_ordered: false,
        })
    }

    /// Says that Docker tries the client's networks by their names, and internal ones last. A service then keeps
    /// its name from the services of later networks, also while Docker knows none of its tasks.
    pub fn assume_usual_order(&mut self) {
        self.readings.sort_by_key(|reading| {
            let network = reading.zone.network.as_ref();
            (
                reading.is_qualified,
                network.map(|network| (network.internal, &network.name)),
            )
        });
        self.is_ordered = true;
    }

    /// The first reading that has the name, if it keeps that name without ready tasks, and the order is known.
    fn keeper(&self) -> Option<(usize, &Reading<'_>)> {
        let mut all = self.readings.iter().enumerate().filter(|_| self.is_ordered);
        let first =
            all.find(|(_, reading)| !reading.ready.is_empty() || !reading.waiting.is_empty());
        first.filter(|(_, reading)| !reading.waiting.is_empty())
    }

    /// The version of the names that this was read from.
    pub(crate) fn serial(&self) -> u32 {
        self.names.serial()
    }

    /// Whether a task has the name, or a service that waits for one.
    pub fn exists(&self) -> bool {
        self.readings
            .iter()
            .any(|reading| !reading.owned.is_empty() || !reading.waiting.is_empty())
    }

    /// What the name stands for while Docker lacks it: see [`Reading::waiting`].
    fn waiting(&self) -> Option<&BTreeSet<IpAddr>> {
        if let Some((_, keeper)) = self.keeper() {
            return Some(keeper.addresses());
        }
        let has_ready = self
            .readings
            .iter()
            .any(|reading| !reading.ready.is_empty());
        let mut all = self.readings.iter().map(|reading| &reading.waiting);
        all.find(|waiting| !has_ready && !waiting.is_empty())
    }

    /// The name of the container with an address, unless Swarm has withdrawn it.
    pub(crate) fn container_at(&self, ip: IpAddr) -> Option<&str> {
        let mut owners = self
            .readings
            .iter()
            .filter_map(|reading| reading.endpoint_at(ip));
        Some(
            &owners
                .find(|owner| Health::of(owner) != Health::Withdrawn)?
                .name,
        )
    }

    /// The response if nothing else on the client's networks of Swarm could have the name. `seed` is random, and
    /// orders the addresses.
    pub fn respond_alone(&self, seed: u64) -> Option<Vec<u8>> {
        let ready = self.unique_reading().map(|reading| &reading.ready);
        Some(self.encode(ready.or_else(|| self.waiting())?, seed))
    }

    /// The addresses that Docker would respond with, if the client has no other networks and the tasks prove them.
    pub(crate) fn proven_addresses(&self) -> Option<impl Iterator<Item = IpAddr>> {
        let reading = self.unique_reading().filter(|reading| reading.is_settled)?;
        Some(reading.ready.iter().copied().filter(|_| self.is_for_ipv4()))
    }

    /// The reading with ready tasks, if no other network or container could have the name.
    fn unique_reading(&self) -> Option<&Reading<'_>> {
        let is_known = |Reading { zone, name, .. }: &Reading<'_>| {
            zone.containers_named(name)
                .is_some_and(|mut named| named.all(|container| has_name(container, name)))
        };
        let mut found = self
            .readings
            .iter()
            .filter(|reading| !reading.owned.is_empty());
        let only = found.next().filter(|_| found.next().is_none())?;
        let is_first = self
            .keeper()
            .is_none_or(|(_, keeper)| keeper.vni == only.vni);
        (is_first && !only.ready.is_empty() && self.readings.iter().all(is_known)).then_some(only)
    }

    /// Whether an address leads to a task that has the name, and that Swarm has not withdrawn.
    pub(crate) fn owns(&self, ip: IpAddr) -> bool {
        self.readings
            .iter()
            .any(|reading| reading.owned.contains(&ip))
    }

    /// Whether the names will change when an address is withdrawn: it is a VIP with the name, or belongs to a ready
    /// endpoint whose agent runs.
    pub(crate) fn tracks(&self, ip: IpAddr) -> bool {
        self.readings.iter().any(
            |Reading {
                 zone, owned, ready, ..
             }| match zone.at(ip) {
                Some(keys) => keys
                    .iter()
                    .filter(|(host, _)| !self.names.swarm.down_hosts.contains(host))
                    .any(|key| zone.endpoint(key).is_some_and(|owner| !owner.unready)),
                None => owned.contains(&ip) && !ready.is_empty(),
            },
        )
    }
}

impl<'a> Reading<'a> {
    /// What the name stands for in this network.
    fn addresses(&self) -> &BTreeSet<IpAddr> {
        if self.ready.is_empty() {
            &self.waiting
        } else {
            &self.ready
        }
    }

    /// Whether an address is in this network.
    fn contains(&self, ip: IpAddr) -> bool {
        let network = self.zone.network.as_ref();
        network.is_some_and(|network| network.subnet.contains(ip))
    }

    fn endpoint_at(&self, ip: IpAddr) -> Option<&'a Endpoint> {
        self.zone.endpoint(self.zone.at(ip)?.first()?)
    }

    fn new(names: &Names, zone: &'a Zone, vni: Vni, full: &str, is_qualified: bool) -> Reading<'a> {
        let name = full.trim_prefix("tasks.");
        let current = BTreeSet::from_iter(names.swarm.services_called(vni, name));
        let by_tasks = zone
            .tasks_with_alias(name)
            .filter_map(|task| task.service.as_deref());
        let services = current
            .iter()
            .copied()
            .chain(by_tasks)
            .map(str::to_ascii_lowercase);
        let (mut ready, mut owned, mut replaced) =
            (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
        let mut is_settled = true;
        for service in BTreeSet::from_iter(services) {
            let (named, others): (Vec<_>, Vec<_>) =
                tasks_in_service(zone, &service).partition(|(_, task)| {
                    has_name(task, name)
                        || task.task_spec.is_none() && current.contains(service.as_str())
                });
            // Such a VIP would also lead to tasks without the name.
            let mixed = BTreeSet::from_iter(others.iter().filter_map(|(_, task)| task.swarm_vip));
            for (host, task) in named {
                let own = task.ips.first().copied().filter(IpAddr::is_ipv4);
                let vip = task.swarm_vip.filter(|_| name == full);
                owned.extend(own.into_iter().chain(vip));
                let first_vip = task.task_spec.as_ref().and_then(|spec| spec.first_vip);
                replaced.extend(first_vip.filter(|first| vip.is_some_and(|vip| vip != *first)));
                let is_ready = !task.unready && !names.swarm.down_hosts.contains(&host);
                is_settled &= is_ready && !vip.is_some_and(|vip| mixed.contains(&vip));
                let is_listed = name != full
                    && names.swarm.resolving_unready.contains(&service)
                    && !names.swarm.down_hosts.contains(&host);
                if is_ready || is_listed {
                    ready.extend(vip.filter(|vip| !mixed.contains(vip)).or(own));
                }
            }
        }
        Reading {
            zone,
            vni,
            name: name.to_owned(),
            is_qualified,
            ready,
            owned,
            waiting: names.swarm.waiting_addresses(zone, vni, full),
            replaced,
            is_settled,
        }
    }
}

/// A service's tasks that have been ready or have announced their names, and that Swarm has not withdrawn.
fn tasks_in_service<'a>(
    zone: &'a Zone,
    service: &str,
) -> impl Iterator<Item = (HostId, &'a Endpoint)> {
    let keys = zone.tasks(service).into_iter().flatten();
    let tasks = keys.filter_map(|key| Some((key.0, zone.endpoint(key)?)));
    tasks.filter(|(_, task)| {
        Health::of(task) != Health::Withdrawn && (!task.unready || task.task_spec.is_some())
    })
}

/// The names that a task gives to its service, in lower case and with their network. It has none unless it is ready.
fn names_of_ready(task: &Endpoint) -> impl Iterator<Item = (Vni, String)> {
    let aliases = task.task_spec.iter().flat_map(|spec| &spec.aliases);
    let all = task.service.iter().chain(aliases);
    all.filter(|_| Health::of(task) == Health::Passing)
        .map(|name| (task.vni, name.to_ascii_lowercase()))
}

/// Whether a task's own spec gives its service a name.
fn has_name(task: &Endpoint, name: &str) -> bool {
    let mut aliases = task.task_spec.iter().flat_map(|spec| &spec.aliases);
    task.is_task_of(name) || aliases.any(|alias| is_same_name(alias, name))
}
