//! Tests of the desired state, against the managers' real state machine.

mod published;

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use overlay_core::backends::Health;
use overlay_core::cluster_state::{
    ClusterState, Command, LeaseRequest, NetworkSpec, PolicySpec, Reply, Secrets, ServiceSpec,
    StateId, StateMachine, Version,
};
use overlay_core::format::Only;
use overlay_core::model::{
    self, Balancing, Endpoint, Host, HostId, Ingress, Network, PortCount, Protocol, SWARM_LABEL,
    ServicePort, SwarmService,
};
use overlay_core::policy::labels::LabelSet;
use overlay_core::policy::{PolicyAction, PolicyRule, PortRange, Selector};
use proptest::prelude::*;

use super::*;
use crate::local::{self, Bridge, BridgeIps, LocalState};

/// The inputs, and the desired state that follows them.
pub struct World {
    managers: StateMachine,
    index: u64,
    seen: StateId,
    local: LocalState,
    lans: Vec<(IpNetwork, String)>,
    is_swarm_node: bool,
    released: BTreeSet<String>,
    triggers: BTreeSet<Trigger>,
    desired: Desired,
}

impl World {
    pub fn new() -> World {
        let host = Host {
            id: HostId(1),
            name: "host1".to_owned(),
            vtep: [192, 0, 2, 1].into(),
            data_port: 4789,
            esp_port: 4500,
            control_port: 2377,
            gossip_port: 7946,
            manager: true,
        };
        World {
            managers: StateMachine::new(host, Secrets::default(), [0xfd, 0, 0, 0, 0, 1], 1),
            index: 0,
            seen: StateId::default(),
            local: LocalState::default(),
            lans: Vec::new(),
            is_swarm_node: true,
            released: BTreeSet::new(),
            triggers: BTreeSet::new(),
            desired: Desired::default(),
        }
    }

    pub fn network(&mut self, name: &str, internal: bool) -> Network {
        let spec = NetworkSpec {
            name: name.to_owned(),
            internal,
            ..NetworkSpec::default()
        };
        let avoid = Vec::new();
        self.agree(Command::NetworkCreate { spec, avoid });
        self.managers.state().network_named(name).unwrap().clone()
    }

    pub fn state(&self) -> &ClusterState {
        self.managers.state()
    }

    pub fn changes_since(&self, have: Version) -> StateUpdate {
        self.managers.since(have)
    }

    /// Takes the next step towards encryption, if the network exists and has one left.
    pub fn advance_encryption(&mut self, name: &str) {
        let network = self.state().network_named(name);
        if let Some(to) = network.and_then(|it| it.encryption().next()) {
            let (name, since) = (name.to_owned(), Only);
            self.agree(Command::NetworkSwitch { name, to, since })
                .unwrap();
        }
    }

    pub fn swarm_network(&mut self, name: &str) -> Network {
        let spec = NetworkSpec {
            name: name.to_owned(),
            labels: [(SWARM_LABEL.to_owned(), format!("swarm/{name}"))].into(),
            ..NetworkSpec::default()
        };
        let avoid = Vec::new();
        self.agree(Command::NetworkCreate { spec, avoid });
        self.managers.state().network_named(name).unwrap().clone()
    }

    fn lease(&mut self, network: &Network, offset: u32) {
        self.agree(Command::Grant {
            host: HostId(1),
            vni: network.vni,
            want: LeaseRequest::Ip(network.address_at(offset)[0]),
        });
    }

    /// Changes port `number`, if it exists.
    fn change(&mut self, number: u8, change: impl FnOnce(&mut ContainerPort)) {
        if let Some(mut port) = self.local.port_at(number.into()).cloned() {
            change(&mut port);
            self.trigger(&port);
            self.local.apply(local::Change::Port(Box::new(port)));
        }
    }

    /// Returns `None` if the managers refuse.
    pub fn agree(&mut self, command: Command) -> Option<Reply> {
        self.index += 1;
        self.managers.apply(self.index, &command).ok()
    }

    fn service(&mut self, name: &str, network: &str, host_port: Option<u16>) {
        let publish = host_port.map(|host_port| ServicePort {
            host_port,
            port: 80,
            protocol: Protocol::Tcp,
            count: PortCount::ONE,
        });
        let spec = ServiceSpec {
            name: name.to_owned(),
            network: network.to_owned(),
            publish: publish.into_iter().collect(),
            ..ServiceSpec::default()
        };
        self.agree(Command::ServiceCreate { spec, from: None });
    }

    /// Sets the copy of a Swarm service whose VIP has this offset.
    fn swarm_service(&mut self, name: &str, network: &Network, offset: u32, prefer_local: bool) {
        let port = ServicePort {
            host_port: 8000 + offset as u16,
            port: 80,
            protocol: Protocol::Tcp,
            count: PortCount::ONE,
        };
        let swarm = SwarmService {
            vips: [(network.vni, network.address_at(offset)[0])].into(),
            bind: [(port.host_port, Vec::new())].into(),
            ..SwarmService::default()
        };
        let service = model::Service {
            name: name.to_owned(),
            vni: network.vni,
            publish: vec![port],
            vip: None,
            check: None,
            balancing: Balancing {
                sticky: false,
                prefer_local,
                ..Balancing::default()
            },
            swarm: Some(swarm),
        };
        self.agree(Command::SwarmServiceSet(service, Only));
    }

    fn set_ingress(&mut self, network: &Network, ingress: Ingress) {
        self.agree(Command::NetworkIngress(network.name.clone(), ingress, Only));
    }

    /// Gives a network its router, unless it has one.
    fn add_router(&mut self, network: &Network) {
        let number = 100 + network.vni.get() as u8 % 100;
        let mut port = local::tests::port(number, number.into());
        (port.endpoint.vni, port.endpoint.router) = (network.vni, true);
        port.subnet_aliases
            .extend(network.swarm_subnet().map(model::SubnetAlias::preferred));
        self.trigger(&port);
        self.local.apply(local::Change::Port(Box::new(port)));
    }

    pub fn allow_from(&mut self, name: &str, network: &str, container: &str) {
        let spec = PolicySpec {
            unlimited: false,
            name: name.to_owned(),
            network: network.to_owned(),
            rule: PolicyRule {
                direction: Default::default(),
                audit: false,
                to: Selector::Any,
                from: Selector::Container(container.to_owned()),
                protocol: None,
                ports: None,
                action: PolicyAction::Allow,
            },
        };
        self.agree(Command::PolicyAdd { spec });
    }

    /// Attaches port `number`, in place of an earlier one, to the namespace `netns`.
    fn attach(&mut self, number: u8, netns: u8, network: &Network, service: Option<&str>) {
        self.detach(number);
        let mut port = local::tests::port(number, number.into());
        port.local.netns = netns.to_string();
        port.endpoint.vni = network.vni;
        port.endpoint.ips = network.address_at(u32::from(number) + 10);
        port.endpoint.service = service.map(str::to_owned);
        self.trigger(&port);
        self.local.apply(local::Change::Port(Box::new(port)));
    }

    fn detach(&mut self, number: u8) {
        if let Some(port) = self.local.port_at(number.into()).cloned() {
            self.trigger(&port);
            self.local.apply(local::Change::PortGone(port.local.port));
        }
    }

    /// What the ports and the tables report when a port changes.
    fn trigger(&mut self, port: &ContainerPort) {
        let vni = port.endpoint.vni;
        self.triggers.insert(Trigger::Port(port.ifindex(), vni));
        let service = port.endpoint.service.clone();
        let backends = service.map(|name| Trigger::Backends(vni, name));
        self.triggers.extend(backends);
    }

    fn with_inputs<T>(&self, use_them: impl FnOnce(&Inputs<'_>) -> T) -> T {
        let containers = |key| self.local.find(&key).map(|port| &port.endpoint);
        let backends = |vni, name: &str| {
            let tasks = containers(Lookup::tasks(vni, name));
            tasks.map(|it| (it.ips[0], Health::of(it))).collect()
        };
        let swarm_vips = |vni| {
            let announced =
                |it: &Endpoint| Some((Health::of(it), it.service.clone()?, it.swarm_vip?));
            let tasks = containers(Lookup::Containers(vni));
            tasks.filter_map(announced).collect()
        };
        let task_specs = |vni, name: Option<&str>| {
            let tasks =
                containers(name.map_or(Lookup::Containers(vni), |name| Lookup::tasks(vni, name)));
            tasks
                .filter_map(|task| {
                    Some((
                        (task.ips[0], task.task_spec.clone()?.into()),
                        Health::of(task),
                    ))
                })
                .collect()
        };
        use_them(&Inputs {
            task_specs: &task_specs,
            state: self.managers.state(),
            local: &self.local,
            lans: &self.lans,
            connect: &[],
            is_swarm_node: self.is_swarm_node,
            released: &self.released,
            backends: &backends,
            swarm_vips: &swarm_vips,
        })
    }

    /// Brings the desired state up to date. Also returns how many objects that has recomputed.
    fn update(&mut self) -> (Deltas, usize) {
        let update = self.managers.signed_update_for(self.seen).update;
        self.seen = self.managers.id();
        let mut triggers = std::mem::take(&mut self.triggers);
        triggers.extend(Trigger::of_update(&update));
        let mut desired = std::mem::take(&mut self.desired);
        let (stale, deltas) = self.with_inputs(|inputs| {
            (
                desired.stale(inputs, &triggers),
                desired.update(inputs, &triggers),
            )
        });
        self.desired = desired;
        let count = stale.ports.len() + stale.services.len();
        (deltas, count + stale.routers.len() + stale.policies.len())
    }

    fn computed_anew(&self) -> Desired {
        let mut desired = Desired::default();
        self.with_inputs(|inputs| desired.update(inputs, &BTreeSet::from([Trigger::All])));
        desired
    }

    fn has_router(&mut self, network: &Network) -> bool {
        self.update();
        let router = self.desired.routers.get(&network.vni);
        router.is_some_and(|router| router.needed_by.is_some())
    }
}

#[test]
fn containers_and_published_services_need_a_router() {
    let mut world = World::new();
    let (net, internal) = (world.network("net", false), world.network("db", true));
    world.service("plain", "net", None);
    assert!(!world.has_router(&net));
    world.attach(1, 1, &net, None);
    world.attach(2, 2, &internal, None);
    assert!(world.has_router(&net) && !world.has_router(&internal));
    world.detach(1);
    assert!(!world.has_router(&net));
    world.service("web", "net", Some(8080));
    assert!(world.has_router(&net));

    world.lans.push((net.subnet, "eth1".to_owned()));
    world.triggers.insert(Trigger::Lans);
    assert!(world.has_router(&net));
    assert_eq!(world.desired.routers[&net.vni].aliased, [net.subnet]);
    let conflict = world.desired.routers[&net.vni].conflict.as_ref().unwrap();
    assert!(conflict.contains("dev eth1"), "{conflict}");
}

#[test]
fn the_host_knows_swarms_tasks_only_by_their_aliases() {
    let mut world = World::new();
    let net = world.swarm_network("net");
    world.attach(1, 1, &net, None);
    world.update();
    // Otherwise the task's end would delete the connections of a machine with the same address.
    assert!(world.desired.ports[&1].host_ips.is_empty());
    world.add_router(&net);
    world.update();
    assert_eq!(world.desired.ports[&1].host_ips[0].to_string(), "0.0.0.11");
}

#[test]
fn a_port_has_the_networks_of_its_container_and_its_own_first() {
    let mut world = World::new();
    let [front, back, other] = ["front", "back", "other"].map(|name| world.network(name, false));
    world.attach(1, 7, &front, None);
    world.attach(2, 7, &back, None);
    world.attach(3, 8, &other, None);
    world.update();
    assert_eq!(world.desired.ports[&1].networks, [front.vni, back.vni]);
    assert_eq!(world.desired.ports[&2].networks, [back.vni, front.vni]);
    world.detach(2);
    world.update();
    assert_eq!(world.desired.ports[&1].networks, [front.vni]);
}

#[test]
fn a_container_is_isolated_while_all_its_networks_are_internal() {
    let mut world = World::new();
    let (net, internal) = (world.network("net", false), world.network("db", true));
    let is_isolated = |world: &mut World| {
        world.update();
        world.desired.ports[&1].is_isolated
    };
    world.attach(1, 7, &internal, None);
    assert!(is_isolated(&mut world));
    world.attach(2, 7, &net, None);
    assert!(!is_isolated(&mut world));
    world.detach(2);
    assert!(is_isolated(&mut world));
}

#[test]
fn a_service_and_its_tasks_depend_on_each_other() {
    let mut world = World::new();
    let net = world.network("net", false);
    world.attach(1, 1, &net, Some("WEB"));
    world.update();
    world.service("web", "net", Some(8080));
    world.update();
    let served = &world.desired.ports[&1].served;
    assert_eq!(
        Vec::from_iter(served),
        [&(Protocol::Tcp.into(), PortRange::one(80))]
    );
    world.attach(2, 2, &net, Some("web"));
    world.update();
    let backends = world.desired.services["web"].backends[0].iter();
    let ips: Vec<IpAddr> = backends.map(|backend| backend.ip).collect();
    assert_eq!(ips, [11, 12].map(|offset| net.address_at(offset)[0]));
}

#[test]
fn swarms_vips_take_nobodys_address() {
    let mut world = World::new();
    let (net, plain) = (world.swarm_network("net"), world.network("plain", false));
    let announce = |world: &mut World, number, network: &Network, service, offset, unready| {
        world.attach(number, number, network, Some(service));
        world.change(number, |port| {
            port.endpoint.swarm_vip = Some(network.address_at(offset)[0]);
            port.endpoint.unready = unready;
        });
    };
    let vips = |world: &mut World| {
        world.update();
        let all = world.desired.swarm_vips.values().flatten();
        Vec::from_iter(all.map(|((name, _), vip)| format!("{name} {}", vip.ips[0])))
    };
    announce(&mut world, 1, &net, "gateway", 1, false);
    announce(&mut world, 2, &plain, "elsewhere", 2, false);
    announce(&mut world, 3, &net, "old", 2, true);
    assert_eq!(vips(&mut world), ["old 10.0.0.2"]);
    assert!(!world.has_router(&net));
    // A stopping task loses its VIP to a ready one, but keeps it beside another of the same name.
    announce(&mut world, 4, &net, "new", 2, false);
    announce(&mut world, 5, &net, "new", 3, true);
    assert_eq!(vips(&mut world), ["new 10.0.0.2", "new 10.0.0.3"]);
    world.detach(5);
    world.lease(&net, 2);
    assert_eq!(vips(&mut world), [""; 0]);
    // The cluster state comes first.
    announce(&mut world, 4, &net, "new", 3, false);
    announce(&mut world, 5, &net, "other", 4, false);
    world.swarm_service("new", &net, 4, false);
    assert_eq!(vips(&mut world), ["new 10.0.0.3", "new 10.0.0.4"]);
}

#[test]
fn swarms_ports_follow_the_ingress_and_the_router() {
    let mut world = World::new();
    let net = world.swarm_network("net");
    // Whether a router is wanted, whether the port is bound, and whether each backend drains.
    let published = |world: &mut World| {
        let has_router = world.has_router(&net);
        let service = &world.desired.services["web"];
        let is_bound = !service.swarm.as_ref().unwrap().bind.is_empty();
        let backends = service.backends.iter().flatten();
        (
            has_router,
            is_bound,
            Vec::from_iter(backends.map(|it| it.draining)),
        )
    };
    world.swarm_service("web", &net, 2, false);
    assert_eq!(published(&mut world), (false, false, vec![]));
    assert_eq!(
        world.desired.swarm_vips[&net.vni][&("web".to_owned(), net.mac_at(2))].ips,
        net.address_at(2)
    );
    world.attach(1, 1, &net, Some("web"));
    world.set_ingress(&net, Ingress::Overlay);
    assert_eq!(published(&mut world), (true, true, vec![]));
    world.add_router(&net);
    assert_eq!(published(&mut world), (true, true, vec![false]));
    world.set_ingress(&net, Ingress::Docker);
    assert_eq!(published(&mut world), (true, false, vec![true]));
    world.set_ingress(&net, Ingress::Overlay);
    for (id, is_ours) in [("other", true), ("net", false)] {
        world.released.insert(id.to_owned());
        world.triggers.insert(Trigger::All);
        assert_eq!(published(&mut world), (is_ours, is_ours, vec![!is_ours]));
    }
    world.released.clear();
    world.is_swarm_node = false;
    world.triggers.insert(Trigger::All);
    assert_eq!(published(&mut world), (false, false, vec![true]));
}

fn on_bridge(ips: BridgeIps) -> impl FnOnce(&mut ContainerPort) {
    let ifname = "docker_gwbridge".to_owned();
    |port| port.bridge = Some(Bridge { ifname, ips })
}

fn label(value: &str) -> impl FnOnce(&mut ContainerPort) {
    let set = LabelSet::select([(&"overlay-dp.policy.p".to_owned(), &value.to_owned())]);
    |port| port.labels.of_container = set
}

#[test]
fn queries_are_refused_unless_a_policy_allows_the_outside_or_dns() {
    let mut world = World::new();
    let net = world.network("net", false);
    world.attach(1, 1, &net, None);
    let mut refuses = |rest: &str| {
        world.change(1, label(&format!("--egress {rest}")));
        world.update();
        world.desired.ports[&1]
            .policies
            .dns
            .as_ref()
            .unwrap()
            .refuses_others
    };
    for rest in [
        "--to service:db",
        "--to dns:example.com",
        "--action deny",
        "--to outside --action deny",
        &format!("--to {}", net.subnet),
    ] {
        assert!(refuses(rest), "{rest}");
    }
    for rest in [
        "--to 192.0.2.1",
        "--port 443/tcp",
        "--port 25/tcp --action deny",
        "--to service:db --audit",
        "--to service:dns --port 53/udp",
        &format!("--to {}", net.gateway),
    ] {
        assert!(!refuses(rest), "{rest}");
    }
}

#[test]
fn a_label_applies_to_the_network_that_it_names_and_a_mistake_closes_all() {
    let mut world = World::new();
    for (number, name) in [(1, "shop_front"), (2, "shop_back")] {
        let net = world.network(name, false);
        world.attach(number, 1, &net, None);
        world.change(number, |port| port.labels.stack = Some("shop".to_owned()));
    }
    let mut policies_with = |value: &str| {
        for number in [1, 2] {
            world.change(number, label(value));
        }
        world.update();
        [1, 2].map(|ifindex| {
            let own = world.desired.ports[&ifindex].policies.own.as_ref().unwrap();
            let enforced = own.policies.iter().filter(|policy| !policy.rule.audit);
            (!own.is_closed).then(|| enforced.count())
        })
    };
    assert_eq!(policies_with("--from any"), [Some(1), Some(1)]);
    assert_eq!(policies_with("--from any --audit"), [Some(0), Some(0)]);
    assert_eq!(
        policies_with("--from any --network back"),
        [Some(0), Some(1)]
    );
    assert_eq!(policies_with("--from any --network bakc"), [None, None]);
}

#[test]
fn dockers_mesh_is_filtered_unless_docker_serves_the_ports() {
    let mut world = World::new();
    let (net, ip) = (world.swarm_network("net"), Some([10, 255, 0, 2].into()));
    world.attach(1, 1, &net, None);
    world.change(1, |port| port.mesh_ip = ip);
    world.update();
    assert_eq!(world.desired.ports[&1].filtered_mesh_ip, None);
    world.set_ingress(&net, Ingress::Overlay);
    world.update();
    assert_eq!(world.desired.ports[&1].filtered_mesh_ip, ip);
}

#[test]
fn one_change_recomputes_the_same_on_a_host_of_any_size() {
    let recomputed = |size: u8| {
        let mut world = World::new();
        let net = world.network("net", false);
        for number in 1..=size {
            let name = format!("s{number}");
            world.network(&format!("n{number}"), false);
            world.service(&name, "net", Some(9000 + u16::from(number)));
            world.attach(number, number, &net, Some(&name));
        }
        world.update();
        world.network("more", false);
        let network = world.update().1;
        world.service("web", "net", Some(8080));
        let service = world.update().1;
        world.attach(200, 200, &net, Some("web"));
        [network, service, world.update().1]
    };
    assert_eq!([recomputed(5), recomputed(50)], [[2, 2, 3]; 2]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    /// A missing dependency would leave a stale object behind.
    #[test]
    fn updates_by_key_give_the_same_as_computing_everything(
        steps in prop::collection::vec((0..17_u8, 0..4_u8, 0..2_u8, any::<bool>(), any::<bool>()), 1..60),
    ) {
        let mut world = World::new();
        for (kind, number, which, flag, is_updated) in steps {
            let (network, name) = (format!("n{which}"), format!("s{number}"));
            let existing = world.managers.state().network_named(&network).cloned();
            match (kind, existing) {
                (_, None) if number < 2 => drop(world.swarm_network(&network)),
                (_, None) => drop(world.network(&network, flag)),
                (0, _) => drop(world.agree(Command::NetworkRemove { name: network })),
                (1 | 2, _) => world.service(&name, &network, flag.then_some(80 + u16::from(number))),
                (3, _) => drop(world.agree(Command::ServiceRemove { name })),
                (4, _) => world.allow_from(&name, &network, &format!("c{number}")),
                (5, _) if flag => drop(world.agree(Command::PolicyRemove { name })),
                (5, _) if number == 0 => drop(world.agree(Command::PolicyAudit(network, Only))),
                (5, _) => drop(world.agree(Command::PolicyDefault { network, deny: number > 1 })),
                (6, _) => world.detach(number),
                (7, _) if flag => world.change(number, label(&format!("--from any --network n{}", number % 3))),
                (7, _) => world.change(number, on_bridge(BridgeIps::Known(Vec::new()))),
                (8, Some(network)) if flag => world.lease(&network, u32::from(number) + 2),
                (8 | 9, Some(network)) => world.change(number, |port| {
                    port.endpoint.swarm_vip = Some(network.address_at(u32::from(number) + 2)[0]);
                }),
                (13, Some(network)) => world.swarm_service(&name, &network, u32::from(number / 2) + 2, flag),
                (14, Some(network)) => world.set_ingress(&network, [Ingress::Docker, Ingress::Overlay][usize::from(flag)]),
                (15, Some(network)) => world.add_router(&network),
                (16, _) => world.change(number, |port| port.mesh_ip = Some([10, 255, 0, number].into())),
                (_, Some(network)) => {
                    let service = format!("S{}", number / 2);
                    world.attach(number, number % 2, &network, flag.then_some(&service));
                }
            }
            if is_updated {
                world.update();
                prop_assert_eq!(&world.desired, &world.computed_anew());
            }
        }
    }
}
