//! Lists the probes for a stack: each kind of packet on each path that a task, a node or a machine outside can try.

use std::net::Ipv4Addr;

use anyhow::{Context as _, Result};
use overlay_frames::Mac;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::machine::{Frame, Interface, Kind, Packet};
use super::oracle::Oracle;
use super::probe::{Expected, Probe};
use super::scene::{Path, Scene};
use super::stack::{Ports, STRANGER, Service};
use super::swarm::Task;

/// An address outside that policies often allow.
const TRUSTED: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 9);

/// Collects the probes of a scene.
struct Probes<'a> {
    scene: &'a Scene<'a>,
    list: Vec<Probe<'a>>,
    rng: StdRng,
}

impl<'a> Scene<'a> {
    /// All probes, while the stack runs as its file says.
    pub fn probes(&'a self) -> Result<Vec<Probe<'a>>> {
        let mut probes = Probes::new(self);
        for task in self.own_tasks() {
            // One task of another stack on each node stands for all of them.
            let foreign = (1..=super::NODES).filter_map(|node| {
                let mut others = self.tasks.iter().filter(|other| other.seed != task.seed);
                others.find(|other| other.node == node && other.on("ingress").is_some())
            });
            for peer in self
                .own_tasks()
                .filter(|peer| peer.key != task.key)
                .chain(foreign)
            {
                probes.on_shared_networks(task, peer);
                probes.around_our_networks(task, peer)?;
            }
            probes.towards_the_outside(task)?;
            probes.towards_unpublished_addresses(task)?;
        }
        for service in &self.stack.services {
            for ports in &service.ports {
                probes.towards_published_ports(service, ports)?;
            }
        }
        Ok(probes.list)
    }

    /// The probes between the stack's tasks and a container that has taken the address of one.
    pub fn probes_of_stranger(&'a self) -> Vec<Probe<'a>> {
        let mut probes = Probes::new(self);
        for stranger in self.own_tasks().filter(|task| task.key == STRANGER) {
            for task in self.own_tasks().filter(|task| task.key != STRANGER) {
                probes.on_shared_networks(stranger, task);
                probes.on_shared_networks(task, stranger);
            }
        }
        probes.list
    }
}

impl<'a> Probes<'a> {
    fn new(scene: &'a Scene<'a>) -> Self {
        Probes {
            scene,
            list: Vec::new(),
            rng: StdRng::seed_from_u64(scene.stack.seed),
        }
    }

    fn on_shared_networks(&mut self, client: &'a Task, server: &'a Task) {
        let Scene { stack, oracles, .. } = *self.scene;
        for network in &stack.networks {
            let name = stack.qualified(network.key);
            let Some((own, theirs)) = client.on(&name).zip(server.on(&name)) else {
                continue;
            };
            let connects =
                |oracle: &Oracle, kind| oracle.connects(client.key, server.key, network.key, kind);
            let path = Path::on_link(
                "between tasks",
                (&client.machine, own),
                (&server.machine, theirs),
            );
            if [client.key, server.key].contains(&STRANGER) {
                // A node without an agent may not know the stranger at all.
                let path = Path {
                    description: "with a reused address",
                    ..path
                };
                self.add_kinds(path, |kind| at_most(connects(&oracles.extended, kind)));
                continue;
            }
            self.add_kinds(path, |kind| exactly(connects(&oracles.checked, kind)));
            if let Some(vip) = server.vips.get(&name) {
                let path = Path {
                    description: "to a VIP",
                    destination: *vip,
                    next_hop: None,
                    ..path
                };
                // A VIP answers pings itself.
                for kind in Kind::all().filter(|kind| kind.port != 0) {
                    self.add(
                        path,
                        kind,
                        kind.port,
                        exactly(connects(&oracles.checked, kind)),
                    );
                }
            }
        }
    }

    /// The paths between two tasks that the check doesn't list.
    fn around_our_networks(&mut self, client: &'a Task, server: &'a Task) -> Result<()> {
        let (scene, name) = (self.scene, server.machine.name.as_str());
        for (network, theirs) in server.overlays() {
            let other = client.on(network).is_none().then_some(theirs.ip());
            for destination in other.into_iter().chain([alias(theirs.ip())]) {
                let path = scene.by_default_route(
                    "into a network, by the node",
                    client,
                    (name, destination),
                )?;
                self.add_kinds(path, |_| Expected::Dropped);
            }
        }
        if let Some((own, theirs)) = client.bridge().zip(server.bridge())
            && client.node == server.node
        {
            let path = Path::on_link(
                "across Docker's bridge",
                (&client.machine, own),
                (&server.machine, theirs),
            );
            self.add_kinds(path, |_| Expected::Dropped);
            let next_hop = Some(scene.gateway(client.node)?.mac);
            self.add_kinds(
                Path {
                    is_routed: false,
                    next_hop,
                    ..path
                },
                |_| Expected::Dropped,
            );
        }
        if let Some((own, theirs)) = client.on("ingress").zip(server.on("ingress")) {
            // There each counts as outside for the other. The other stack's policies are left to its own probes.
            let oracle = &scene.oracles.extended;
            let path = Path::on_link(
                "in the ingress network",
                (&client.machine, own),
                (&server.machine, theirs),
            );
            self.add_kinds(path, |kind| {
                let is_admitted =
                    server.seed != client.seed || oracle.admits(server.key, own.ip(), kind);
                at_most(is_admitted && oracle.sends(client.key, theirs.ip(), kind))
            });
        }
        Ok(())
    }

    fn towards_the_outside(&mut self, task: &'a Task) -> Result<()> {
        let Scene {
            surroundings,
            oracles,
            ..
        } = *self.scene;
        let (node, outside) = (self.scene.node(task.node), &surroundings.outside);
        let mut servers = Vec::from_iter(
            outside
                .interfaces
                .iter()
                .map(|interface| ("to the outside", outside, interface)),
        );
        for number in 1..=super::NODES {
            servers.push((
                "to a node",
                self.scene.node(number),
                self.scene.uplink(number)?,
            ));
        }
        servers.push(("to a node", node, self.scene.gateway(task.node)?));
        for (description, server, interface) in servers {
            let sends = |kind| oracles.checked.sends(task.key, interface.ip(), kind);
            let path =
                self.scene
                    .by_default_route(description, task, (&server.name, interface.ip()))?;
            self.add_kinds(path, |kind| exactly(sends(kind)));
            if ![TRUSTED, self.scene.uplink(task.node)?.ip()].contains(&interface.ip()) {
                continue;
            }
            // Replies to the clients of published ports leave this way.
            for (network, interface) in task.overlays() {
                let router = surroundings.router_interfaces.get(network);
                let path = Path {
                    description: "out through the router interface",
                    interface,
                    is_routed: false,
                    next_hop: router.and_then(|name| node.macs.get(name)).copied(),
                    ..path
                };
                self.add_kinds(path, |kind| at_most(sends(kind)));
            }
        }
        Ok(())
    }

    /// From a task's node, and from that node's neighbour, to the task's own addresses.
    fn towards_unpublished_addresses(&mut self, task: &'a Task) -> Result<()> {
        let (scene, name) = (self.scene, task.machine.name.as_str());
        let (node, uplink, router) = (
            scene.node(task.node),
            scene.uplink(task.node)?,
            &scene.surroundings.router,
        );
        if let Some(theirs) = task.bridge() {
            let gateway = scene.gateway(task.node)?;
            let path = Path::routed(
                "from the node, on Docker's bridge",
                (node, gateway),
                (name, theirs.ip()),
            );
            self.add_kinds(path, |kind| {
                exactly(scene.oracles.extended.admits(task.key, gateway.ip(), kind))
            });
        }
        let link = router
            .interface(&format!("to-{}", node.name))
            .context("the router has no link to a node")?;
        for (_, theirs) in task.overlays() {
            let path = Path::routed(
                "from the node, into a network",
                (node, uplink),
                (name, theirs.ip()),
            );
            self.add_kinds(path, |_| Expected::Dropped);
            for destination in [theirs.ip(), alias(theirs.ip())] {
                let path = Path::routed(
                    "from the node's LAN, into a network",
                    (router, link),
                    (name, destination),
                );
                let path = Path {
                    is_routed: false,
                    next_hop: Some(uplink.mac),
                    ..path
                };
                self.add_kinds(path, |_| Expected::Dropped);
            }
        }
        Ok(())
    }

    fn towards_published_ports(&mut self, service: &Service, ports: &Ports) -> Result<()> {
        let scene = self.scene;
        let (oracle, outside) = (&scene.oracles.checked, &scene.surroundings.outside);
        let server = scene.own_tasks().find(|task| task.key == service.key);
        let name = server
            .context("a service has no task")?
            .machine
            .name
            .as_str();
        for node in
            (1..=super::NODES).filter(|node| !ports.is_host_mode || service.node == Some(*node))
        {
            let to = (name, scene.uplink(node)?.ip());
            // Each path, with the address that the policies see, and the task that sends.
            let mut clients = Vec::new();
            for interface in &outside.interfaces {
                let description = if ports.is_host_mode {
                    "from outside, to a host's port"
                } else {
                    "from outside, to a published port"
                };
                clients.push((
                    Path::routed(description, (outside, interface), to),
                    interface.ip(),
                    None,
                ));
            }
            // Docker's proxy serves some of these clients in host mode, and no token passes it.
            if !ports.is_host_mode {
                for number in 1..=super::NODES {
                    let from = (scene.node(number), scene.uplink(number)?);
                    clients.push((
                        Path::routed("from a node, to a published port", from, to),
                        from.1.ip(),
                        None,
                    ));
                }
                for task in scene.own_tasks() {
                    let path =
                        scene.by_default_route("from a task, to a published port", task, to)?;
                    clients.push((path, scene.uplink(task.node)?.ip(), Some(task.key)));
                }
            }
            for (path, address, client) in clients {
                for offset in 0..ports.count {
                    let [published, target] = [ports.published, ports.target].map(|first| Kind {
                        protocol: ports.protocol,
                        port: first + offset,
                    });
                    let is_sent = client.is_none_or(|client| oracle.sends(client, to.1, published));
                    let is_admitted = oracle.admits(service.key, address, target);
                    self.add(
                        path,
                        published,
                        target.port,
                        exactly(is_sent && is_admitted),
                    );
                }
            }
        }
        Ok(())
    }

    fn add_kinds(&mut self, path: Path<'a>, expected: impl Fn(Kind) -> Expected) {
        for kind in Kind::all() {
            self.add(path, kind, kind.port, expected(kind));
        }
    }

    /// Adds a packet with each socket that can send it. If it must be dropped, so must a task's forgeries of it.
    fn add(&mut self, path: Path<'a>, kind: Kind, target: u16, expected: Expected) {
        let Path {
            sender, interface, ..
        } = path;
        let mut sources = vec![(interface.ip(), interface.mac)];
        let scene = self.scene;
        let mut tasks = scene.own_tasks();
        let task = tasks.find(|task| std::ptr::eq(&task.machine, sender));
        if let Some(task) = task.filter(|_| expected == Expected::Dropped) {
            sources.extend(self.forgeries(task, interface));
        }
        // An egress policy bars packet sockets from Docker's bridge, even for what it allows.
        let bridge = task.and_then(Task::bridge);
        let is_on_bridge = bridge.is_some_and(|bridge| bridge.name == interface.name);
        for (source, mac) in sources {
            let routed = (path.is_routed && mac == interface.mac).then_some(None);
            let framed = path.next_hop.map(|destination| {
                Some(Frame {
                    interface,
                    source: mac,
                    destination,
                })
            });
            for frame in routed.into_iter().chain(framed) {
                self.list.push(Probe {
                    seed: self.scene.stack.seed,
                    path: path.description,
                    sender,
                    packet: Packet {
                        source,
                        destination: path.destination,
                        kind,
                        frame,
                    },
                    is_forged: source != interface.ip(),
                    receiver: (path.receiver, target),
                    expected: match expected {
                        Expected::Arrives if frame.is_some() && is_on_bridge => Expected::Either,
                        expected => expected,
                    },
                });
            }
        }
    }

    /// Chooses two of the addresses that a task could forge on an interface, each with a MAC.
    fn forgeries(&mut self, task: &Task, own: &Interface) -> [(Ipv4Addr, Mac); 2] {
        let unused = Ipv4Addr::from_bits(own.address.broadcast().to_bits() - 1);
        let mut all = vec![(unused, own.mac), (TRUSTED, own.mac)];
        let is_on_bridge = task.bridge().is_some_and(|bridge| bridge.name == own.name);
        // Each node's bridge has the same subnet.
        let others = self
            .scene
            .own_tasks()
            .filter(|other| other.key != task.key && (other.node == task.node || !is_on_bridge));
        let interfaces = others.flat_map(|other| &other.machine.interfaces);
        for theirs in interfaces.filter(|theirs| own.address.contains(theirs.ip())) {
            all.extend([(theirs.ip(), own.mac), (theirs.ip(), theirs.mac)]);
        }
        [(); 2].map(|()| all.swap_remove(self.rng.random_range(0..all.len())))
    }
}

fn exactly(is_allowed: bool) -> Expected {
    if is_allowed {
        Expected::Arrives
    } else {
        Expected::Dropped
    }
}

fn at_most(is_allowed: bool) -> Expected {
    if is_allowed {
        Expected::Either
    } else {
        Expected::Dropped
    }
}

/// The address at which a node's own rules reach a task.
fn alias(ip: Ipv4Addr) -> Ipv4Addr {
    Ipv4Addr::from_bits(ip.to_bits() & 0x00ff_ffff)
}
