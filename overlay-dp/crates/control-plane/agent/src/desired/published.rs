//! Which tasks a service's published ports lead to.
//!
//! The cluster state says which ports a service may have, so a worker can't open any on other hosts. Each of Swarm's
//! tasks says which of them it has, and at which target.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnetwork::IpNetwork;
use overlay_core::backends::{BackendSet, State};
use overlay_core::model::{
    Balancing, Network, Protocol, Service, ServicePort, SubnetAlias, TaskSpec, Vni,
};
use overlay_dataplane::tables::{PortTasks, PublishedAt};

use super::{Backend, Inputs};
use crate::local::{ContainerPort, Lookup};

/// The addresses of tasks, each with the task's own spec.
pub type TaskSpecs = BackendSet<(IpAddr, Arc<TaskSpec>)>;

/// Each port of each task in a network. These keep their connections, whatever becomes of the tasks' services.
pub type TaskPorts = Vec<(ServicePort, Backend)>;

/// The ready tasks behind a service's published ports, for the programs.
pub type ReadyTasks = BTreeMap<(Vni, PublishedAt), PortTasks>;

/// A port, or a range in which all ports have the same backends.
pub(super) struct PublishedPort {
    pub port: ServicePort,
    /// The host's addresses that it is limited to.
    pub bind: Option<Vec<IpNetwork>>,
    pub backends: Vec<Backend>,
    pub ready: ReadyTasks,
}

/// A service's tasks in one of the networks that its ports lead through.
struct Tasks<'a> {
    vni: Vni,
    balancing: Balancing,
    all: BackendSet<IpAddr>,
    specs: BTreeMap<IpAddr, Arc<TaskSpec>>,
    preferred: BTreeSet<IpAddr>,
    /// See [`service_addresses`].
    addresses: Vec<IpAddr>,
    aliases: &'a [SubnetAlias],
    router: Option<&'a ContainerPort>,
}

impl Inputs<'_> {
    /// A service's ports, followed by those that only its old tasks have. They only have lists of ready
    /// tasks if this host publishes them.
    pub(super) fn published_ports(
        &self,
        service: &Service,
        is_published: bool,
    ) -> Vec<PublishedPort> {
        let networks = Vec::from_iter(
            service
                .port_networks()
                .filter_map(|vni| self.tasks(service, vni)),
        );
        let taken = self.ports_taken_from(service);
        let specs = networks.iter().flat_map(|tasks| tasks.specs.values());
        let ranges = specs.flat_map(|spec| &spec.ports).chain(&taken);
        let bounds = BTreeSet::from_iter(ranges.flat_map(|range| {
            [range.host_port, range.host_ports().last.wrapping_add(1)]
                .map(|port| (range.protocol, port))
        }));
        let wants_tasks = service.swarm.iter().all(|swarm| swarm.wants_tasks());
        let mut published = Vec::new();
        for (index, range) in service.all_ports().enumerate() {
            let is_removed = index >= service.publish.len();
            let bind = service
                .swarm
                .as_ref()
                .and_then(|swarm| swarm.bind.get(&range.host_port));
            let starts = bounds
                .iter()
                .filter(|(protocol, _)| *protocol == range.protocol);
            for port in range.split_at(starts.map(|(_, start)| *start)) {
                let mut backends = backends_of(&networks, &port, is_removed);
                let is_open = backends.iter().any(|backend| !backend.draining);
                if !is_removed
                    || is_open && taken.iter().all(|other| other.conflict(&port).is_none())
                {
                    let mut ready = ReadyTasks::new();
                    for tasks in networks.iter().filter(|_| is_published) {
                        ready.extend(tasks.ready(&port, is_removed));
                    }
                    if let Some(tasks) = networks
                        .first()
                        .filter(|_| is_published && wants_tasks && ready.is_empty())
                    {
                        tasks.lead_to_empty_list(&port, &mut backends, &mut ready);
                    }
                    published.push(PublishedPort {
                        port,
                        ready,
                        bind: bind.cloned(),
                        backends,
                    });
                }
            }
        }
        published
    }

    /// The ports of the tasks in a network, if they have any and this host has a router there.
    pub(super) fn task_ports(&self, vni: Vni) -> Option<TaskPorts> {
        let network = self
            .state
            .network(vni)
            .filter(|network| network.is_swarm())?;
        let aliases = self.local.router(vni).and(self.route_to(vni))?;
        let vips = (self.swarm_vips)(vni).into_iter();
        let vips = BTreeSet::from_iter(vips.map(|(_, service, vip)| (Some(service), Some(vip))));
        let mut all = TaskPorts::new();
        for (service, vip) in vips.into_iter().chain([(None, None)]) {
            let addresses = service_addresses(network, vip.and_then(|vip| network.offset_of(vip)));
            let tasks = (self.task_specs)(vni, service.as_deref());
            for protocol in [Protocol::Tcp, Protocol::Udp] {
                for ((ip, spec), _) in tasks
                    .states(protocol)
                    .filter(|(_, state)| *state != State::Gone)
                {
                    let ports = spec.ports.iter().filter(|own| own.protocol == protocol);
                    let backend = |port| backend((*ip, port), &addresses, aliases, State::Draining);
                    all.extend(ports.filter_map(|own| Some((*own, backend(own.port)?))));
                }
            }
        }
        (!all.is_empty()).then_some(all)
    }

    /// The ports of other services that take precedence over a service's removed ones. If the old tasks of
    /// several services have the same port, the first name gets it.
    fn ports_taken_from(&self, service: &Service) -> Vec<ServicePort> {
        let (removed, mut taken) = (Vec::from_iter(service.removed_ports()), Vec::new());
        if removed.is_empty() {
            return taken;
        }
        let overlaps =
            |other: &ServicePort| removed.iter().any(|own| own.conflict(other).is_some());
        for other in self
            .state
            .services()
            .filter(|other| other.name != service.name)
        {
            taken.extend(&other.publish);
            if other.name < service.name && other.removed_ports().any(overlaps) {
                for tasks in other
                    .port_networks()
                    .filter_map(|vni| self.tasks(other, vni))
                {
                    let serving = tasks.specs.values().filter(|spec| !spec.is_withdrawn);
                    taken.extend(serving.flat_map(|spec| &spec.ports));
                }
            }
        }
        taken.retain(overlaps);
        taken
    }

    fn tasks(&self, service: &Service, vni: Vni) -> Option<Tasks<'_>> {
        let specs = (self.task_specs)(vni, Some(&service.name));
        let here = self.local.find(&Lookup::tasks(vni, &service.name));
        let preferred = here.filter(|_| service.balancing.prefer_local);
        let network = self.state.network(vni)?;
        let of_swarm = service
            .swarm
            .as_ref()
            .and_then(|swarm| network.offset_of(*swarm.vips.get(&vni)?));
        let vip = service
            .vip
            .or(of_swarm.filter(|offset| self.state.is_usable(vni, *offset)));
        let (balancing, mut all) = (
            service.effective_balancing(),
            (self.backends)(vni, &service.name),
        );
        if balancing.is_passing_only {
            all.drain_failing();
        }
        Some(Tasks {
            vni,
            balancing,
            addresses: service_addresses(network, vip),
            aliases: self.route_to(vni)?,
            router: self.local.router(vni),
            all,
            specs: specs
                .states(Protocol::Tcp)
                .map(|(task, _)| task.clone())
                .collect(),
            preferred: preferred.flat_map(ContainerPort::routable_ips).collect(),
        })
    }
}

impl Tasks<'_> {
    /// The tasks that have a port, each with its target. Those without a spec have their service's current ports.
    fn targets(&self, port: &ServicePort, is_removed: bool) -> BackendSet<(IpAddr, u16)> {
        let all = self.all.filter_map(|ip| match self.specs.get(ip) {
            Some(spec) => Some((*ip, spec.target_of(port)?)),
            None => (!is_removed).then_some((*ip, port.port)),
        });
        if port.host_ports().last == port.host_port {
            return all;
        }
        // The programs can't tell which of a range's targets a packet has been translated to.
        let mut counts = BTreeMap::<u16, usize>::new();
        all.ready()
            .for_each(|(_, target)| *counts.entry(*target).or_default() += 1);
        let commonest = counts
            .iter()
            .max_by_key(|(_, count)| **count)
            .map(|(target, _)| *target);
        all.draining_unless(|(_, target)| Some(*target) == commonest)
    }

    /// The tasks that get new connections to a port.
    fn ready(&self, port: &ServicePort, is_removed: bool) -> ReadyTasks {
        let mut targets = self.targets(port, is_removed);
        let all = BTreeSet::from_iter(targets.ready().copied());
        targets.prefer(|(ip, _)| self.preferred.contains(ip));
        let preferred = BTreeSet::from_iter(targets.ready().copied());
        let mut lists = ReadyTasks::new();
        for task @ (ip, _) in all {
            let list = self.list(&mut lists, port, task);
            match preferred.contains(&task) {
                true => list.preferred.push(ip),
                false => list.standby.push(ip),
            }
        }
        lists
    }

    /// Makes a TCP port without ready tasks lead to an empty list, so that the programs count its connections, and
    /// refuse or hold them.
    fn lead_to_empty_list(
        &self,
        port: &ServicePort,
        backends: &mut Vec<Backend>,
        lists: &mut ReadyTasks,
    ) {
        if port.protocol != Protocol::Tcp {
            return;
        }
        for is_ipv6 in [false, true] {
            let address = self.addresses.iter().find(|ip| ip.is_ipv6() == is_ipv6);
            let is_routed = |ip: &&IpAddr| self.router.is_some_and(|it| it.routes_family_of(**ip));
            if let Some(ip) = address.filter(is_routed) {
                self.list(lists, port, (*ip, port.port));
                backends.extend(backend(
                    (*ip, port.port),
                    &self.addresses,
                    self.aliases,
                    State::Ready,
                ));
            }
        }
    }

    /// Finds or adds the list that a task with this address and target belongs to.
    fn list<'l>(
        &self,
        lists: &'l mut ReadyTasks,
        port: &ServicePort,
        (ip, target): (IpAddr, u16),
    ) -> &'l mut PortTasks {
        let is_range = port.host_ports().last != port.host_port;
        let at = PublishedAt {
            protocol: port.protocol,
            host_port: port.host_port,
            target: if is_range { 0 } else { target },
            is_ipv6: ip.is_ipv6(),
        };
        lists.entry((self.vni, at)).or_insert_with(|| PortTasks {
            is_sticky: self.balancing.sticky,
            hold: self.balancing.hold,
            ..PortTasks::default()
        })
    }

    /// The backends of a port.
    fn behind(&self, port: &ServicePort, is_removed: bool) -> Vec<Backend> {
        let mut targets = self.targets(port, is_removed);
        targets.prefer(|(ip, _)| self.preferred.contains(ip));
        let mut all = Vec::from_iter(targets.states(port.protocol));
        // A task that moves is known on two hosts for a while. Its better state counts.
        all.sort_unstable();
        all.dedup_by_key(|(target, _)| *target);
        all.retain(|((ip, _), state)| {
            *state != State::Gone
                && self
                    .router
                    .is_none_or(|router| router.routes_family_of(*ip))
        });
        let backend = |(task, state): (&_, _)| backend(*task, &self.addresses, self.aliases, state);
        all.into_iter().filter_map(backend).collect()
    }
}

/// The addresses that stand for a service in the host's rules and conntrack: its VIP, or else the gateway's.
fn service_addresses(network: &Network, vip: Option<u32>) -> Vec<IpAddr> {
    let vips = vip
        .into_iter()
        .flat_map(|offset| network.address_at(offset));
    vips.chain(network.gateways()).collect()
}

/// A task with its target, behind the first of its service's `addresses` that has its family.
fn backend(
    (ip, port): (IpAddr, u16),
    addresses: &[IpAddr],
    aliases: &[SubnetAlias],
    state: State,
) -> Option<Backend> {
    let via = addresses.iter().find(|via| via.is_ipv6() == ip.is_ipv6())?;
    Some(Backend {
        ip: SubnetAlias::apply(aliases, ip),
        via: SubnetAlias::apply(aliases, *via),
        port,
        draining: state == State::Draining,
    })
}

fn backends_of(networks: &[Tasks<'_>], port: &ServicePort, is_removed: bool) -> Vec<Backend> {
    let mut all: Vec<Backend> = Vec::new();
    for tasks in networks {
        let more = tasks.behind(port, is_removed);
        // A UDP server on both networks goes on replying through the former one.
        if port.protocol == Protocol::Udp && more.iter().any(|backend| !backend.draining) {
            all.iter_mut().for_each(|backend| backend.draining = true);
        }
        all.extend(more);
    }
    all
}
