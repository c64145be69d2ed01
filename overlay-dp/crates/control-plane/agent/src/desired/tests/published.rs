//! The published ports of Swarm's services while their tasks differ. Ports are written as for `--publish`.

use overlay_api::Publish;
use overlay_core::model::{FormerPorts, TaskSpec};

use super::*;

fn ports(text: &str) -> Vec<ServicePort> {
    let parse = |word: &str| {
        let Publish {
            host_port,
            port,
            count,
            ..
        } = word.parse().unwrap();
        ServicePort {
            host_port,
            port,
            count,
            protocol: Protocol::Tcp,
        }
    };
    text.split_whitespace().map(parse).collect()
}

/// A node with a router in one network.
struct Node {
    world: World,
    network: Network,
}

impl Node {
    fn new() -> Node {
        let mut world = World::new();
        let network = world.swarm_network("net");
        world.set_ingress(&network, Ingress::Overlay);
        world.add_router(&network);
        Node { world, network }
    }

    fn copy(&mut self, name: &str, current: &str, removed: &str) {
        let swarm = SwarmService {
            former: vec![FormerPorts {
                publish: ports(removed),
                tasks: BTreeMap::new(),
            }],
            bind: ports(current)
                .iter()
                .map(|port| (port.host_port, Vec::new()))
                .collect(),
            ..SwarmService::default()
        };
        let service = model::Service {
            name: name.to_owned(),
            vni: self.network.vni,
            publish: ports(current),
            vip: None,
            check: None,
            balancing: Balancing::default(),
            swarm: Some(swarm),
        };
        self.world
            .agree(Command::SwarmServiceSet(service, Only))
            .unwrap();
    }

    fn task(&mut self, number: u8, service: &str, own: &str, is_withdrawn: bool) {
        self.world
            .attach(number, number, &self.network, Some(service));
        let spec = TaskSpec {
            ports: ports(own),
            is_withdrawn,
            ..TaskSpec::default()
        };
        self.world.change(number, |port| {
            port.endpoint.task_spec = Some(Box::new(spec))
        });
    }

    /// Where new connections go, as host ports with their targets.
    fn leads(&mut self) -> String {
        self.world.update();
        let services = self.world.desired.services.values();
        let ports = services.flat_map(|service| service.ports.iter().zip(&service.backends));
        let open = ports.flat_map(|(port, backends)| {
            let open = backends.iter().filter(|backend| !backend.draining);
            open.map(|backend| format!("{}:{}", port.host_ports(), backend.port))
        });
        Vec::from_iter(open).join(" ")
    }
}

#[test]
fn a_port_leads_only_to_the_tasks_that_have_it() {
    let mut node = Node::new();
    node.copy("web", "1-4:81-84", "");
    node.task(1, "web", "", false);
    assert_eq!(node.leads(), "");
    // No task can open a port that its service has never had.
    node.task(1, "web", "2:70 22:22", false);
    node.task(2, "web", "1-4:81-84", false);
    assert_eq!(node.leads(), "1:81 2:70 2:82 3-4:83");
    let bind = &node.world.desired.services["web"]
        .swarm
        .as_ref()
        .unwrap()
        .bind;
    assert!(
        bind.keys().eq(&[1, 2, 3]),
        "each part of a range stays bound"
    );
    node.task(2, "web", "1-4:81-84", true);
    assert_eq!(node.leads(), "2:70");
}

#[test]
fn a_removed_port_stays_with_old_tasks_until_another_service_takes_it() {
    let mut node = Node::new();
    node.copy("blue", "", "1-2:81-82");
    node.task(1, "blue", "1-2:81-82", false);
    node.task(2, "green", "2:90", false);
    assert_eq!(node.leads(), "1-2:81");
    node.copy("green", "2:90", "");
    assert_eq!(node.leads(), "1:81 2:90");
    node.copy("green", "", "2:90");
    assert_eq!(node.leads(), "1-2:81");
    node.task(1, "blue", "1-2:81-82", true);
    assert_eq!(node.leads(), "2:90");
}

#[test]
fn the_router_stays_for_the_task_of_a_removed_service() {
    let mut node = Node::new();
    node.task(1, "web", "1:81", true);
    assert!(node.world.has_router(&node.network));
    assert_eq!(node.world.desired.task_ports[&node.network.vni].len(), 1);
    node.world.detach(1);
    assert!(!node.world.has_router(&node.network));
    assert!(node.world.desired.task_ports.is_empty());
}
