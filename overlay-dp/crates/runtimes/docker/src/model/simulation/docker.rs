//! The simulated Docker, and its operator.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use overlay_agent::SwarmTask;
use overlay_core::model::{SwarmService, Vni};
use overlay_core::policy::labels::LabelSet;
use rand::RngExt as _;
use rand::seq::IteratorRandom as _;

use super::World;
use crate::client::PublishedPort;
use crate::client::worker::{AssignedTask, TaskNetwork};
use crate::model::{Attachment, Container, GatewayBridge, Input};

/// The ids of the networks, which are also their VNIs.
pub const NETWORKS: [&str; 2] = ["1", "2"];

#[derive(Default)]
pub struct Docker {
    /// By name, as their copies should be.
    pub services: BTreeMap<String, SwarmService>,
    /// Whether its file of tasks is unreadable.
    pub hides_tasks: bool,
    pub containers: BTreeMap<u32, Simulated>,
    /// Whether the daemon restarts its containers, and doesn't serve its API yet.
    pub is_starting: bool,
    pub hangs_until: Option<Instant>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    Created,
    OnBridge,
    Running,
    Ready,
    Withdrawn,
}

/// A container.
pub struct Simulated {
    pub shown: Container,
    /// Its service, as that was at the container's creation.
    pub spec: SwarmService,
    pub phase: Phase,
    pub bridge_ip: IpAddr,
    pub is_restarted: bool,
    endpoints: BTreeMap<String, Attachment>,
}

pub fn vni(network: &str) -> Vni {
    Vni::new(network.parse().unwrap()).unwrap()
}

pub fn vip(service: &SwarmService, network: &str) -> Option<IpAddr> {
    service.vips.get(&vni(network)).copied()
}

impl Simulated {
    /// Its record in the file of tasks. It publishes the ports that its service binds.
    pub fn assigned(&self) -> AssignedTask {
        let ports = self.spec.bind.keys().map(|port| PublishedPort {
            protocol: "tcp".to_owned(),
            target_port: 80,
            published_port: (*port).into(),
            ..PublishedPort::default()
        });
        let networks = self
            .endpoints
            .values()
            .map(|Attachment { network, ips, .. }| {
                let (ips, vip) = (ips.clone(), vip(&self.spec, network));
                (
                    network.clone(),
                    TaskNetwork {
                        ips,
                        vip,
                        aliases: Vec::new(),
                    },
                )
            });
        AssignedTask {
            is_over: self.phase == Phase::Withdrawn,
            ports: ports.collect(),
            networks: networks.collect(),
        }
    }
}

impl Docker {
    pub fn endpoints(&self) -> impl Iterator<Item = (&String, &Attachment, &Simulated)> {
        self.containers.values().flat_map(|container| {
            container
                .endpoints
                .iter()
                .map(move |(id, attachment)| (id, attachment, container))
        })
    }

    pub fn bridge(&self) -> GatewayBridge {
        let on_bridge = self
            .containers
            .values()
            .filter(|container| container.phase >= Phase::OnBridge);
        GatewayBridge {
            addresses: on_bridge
                .map(|container| (container.shown.id.clone(), vec![container.bridge_ip]))
                .collect(),
            ..GatewayBridge::default()
        }
    }

    pub fn ids_where(&self, is_selected: impl Fn(&Simulated) -> bool) -> Vec<u32> {
        self.containers
            .iter()
            .filter_map(|(id, container)| is_selected(container).then_some(*id))
            .collect()
    }
}

impl World {
    /// Does something that an operator or a fault would.
    pub fn operate(&mut self) {
        let name = format!("service{}", self.rng.random_range(0..3));
        match self
            .rng
            .random_range(0..if self.has_faults { 12 } else { 9 })
        {
            _ if self.docker.is_starting => {}
            0..6 => self.deploy(&name),
            6 => self.create(None),
            7 | 8 => {
                let id = self.docker.containers.keys().copied().choose(&mut self.rng);
                id.into_iter().for_each(|id| self.withdraw(id));
            }
            9 => {
                self.docker.hangs_until =
                    Some(self.now + Duration::from_secs(self.rng.random_range(1..20)))
            }
            10 => self.start_agent(self.agent.has_copies()),
            _ => self.restart_docker(),
        }
    }

    /// Changes a service's port, or replaces it by one of the same name. Either replaces its tasks.
    fn deploy(&mut self, name: &str) {
        let serial = self.next_serial();
        let kept = self
            .docker
            .services
            .remove(name)
            .filter(|_| self.rng.random());
        let mut service = kept.unwrap_or_else(|| SwarmService {
            id: Some(serial.to_string()),
            vips: NETWORKS
                .map(|network| (vni(network), self.next_ip()))
                .into(),
            policies: LabelSet::select([(&format!("overlay-dp.policy.p{serial}"), &String::new())]),
            ..SwarmService::default()
        });
        service.bind = [(self.rng.random_range(1..=u16::MAX), Vec::new())].into();
        self.docker.services.insert(name.to_owned(), service);
        self.emit(Input::ServiceChanged(name.to_owned()));
        for id in self
            .docker
            .ids_where(|container| container.shown.service.as_deref() == Some(name))
        {
            self.withdraw(id);
        }
        (0..2).for_each(|_| self.create(Some(name)));
    }

    fn next_ip(&mut self) -> IpAddr {
        Ipv4Addr::from(self.next_serial()).into()
    }

    fn create(&mut self, service: Option<&str>) {
        let id = self.next_serial();
        let spec = service
            .map(|name| self.docker.services[name].clone())
            .unwrap_or_default();
        let mut shown = Container {
            id: id.to_string(),
            name: format!("c{id}"),
            service: service.map(str::to_owned),
            is_task: service.is_some(),
            task_id: service.map(|_| id.to_string()),
            mesh: service.map(|_| self.next_ip().into()),
            ..Container::default()
        };
        shown.labels.service_id = spec.id.clone();
        let container = Simulated {
            shown,
            spec,
            phase: Phase::Created,
            bridge_ip: self.next_ip(),
            is_restarted: self.docker.is_starting,
            endpoints: BTreeMap::new(),
        };
        self.docker.containers.insert(id, container);
        self.after(500, move |world| world.proceed(id));
    }

    /// Takes the next step of a container's start.
    fn proceed(&mut self, id: u32) {
        let ip = self.next_ip();
        let Some(container) = self.docker.containers.get_mut(&id) else {
            return;
        };
        let networks = &NETWORKS[..=id as usize % 2];
        if let Some(network) = networks.get(container.endpoints.len()) {
            let attachment = Attachment {
                network: (*network).to_owned(),
                ips: vec![ip],
                is_swarm: container.shown.is_task,
            };
            let endpoint = format!("{id}.{network}");
            container
                .endpoints
                .insert(endpoint.clone(), attachment.clone());
            self.agent
                .records
                .insert(endpoint.clone(), attachment.clone());
            self.submit(Input::Created(endpoint.clone(), attachment));
            return self.submit(Input::Join {
                endpoint,
                is_bridged: true,
            });
        }
        if container.phase == Phase::OnBridge {
            container.phase = Phase::Running;
            self.after(3000, move |world| world.proceed(id));
        } else {
            container.phase = container.phase.max(Phase::Ready);
        }
        self.emit(Input::ContainerChanged(id.to_string()));
    }

    pub fn on_reply(&mut self, endpoint: &str, is_joined: bool) {
        for id in self
            .docker
            .ids_where(|container| container.endpoints.contains_key(endpoint))
        {
            assert!(is_joined || self.had_faults, "a start has failed");
            self.after(100, move |world| {
                match world.docker.containers.get_mut(&id) {
                    Some(container) if is_joined => {
                        container.phase = Phase::OnBridge;
                        world.after(100, move |world| world.proceed(id));
                    }
                    _ => world.remove(id),
                }
            });
        }
    }

    /// Stops a container. Swarm withdraws a task two seconds earlier, without an event.
    fn withdraw(&mut self, id: u32) {
        match self.docker.containers.get_mut(&id) {
            Some(container) if container.phase >= Phase::Running => {
                container.phase = Phase::Withdrawn
            }
            _ => return self.remove(id),
        }
        self.emit(Input::TasksChanged);
        self.after_exactly(2000, move |world| world.remove(id));
    }

    pub fn remove(&mut self, id: u32) {
        for endpoint in self
            .docker
            .containers
            .remove(&id)
            .into_iter()
            .flat_map(|container| container.endpoints.into_keys())
        {
            let is_serving = self
                .agent
                .ports
                .get(&endpoint)
                .and_then(|port| port.task.as_ref())
                .is_some_and(|task| *task != SwarmTask::Withdrawn);
            assert!(
                !is_serving || self.had_faults,
                "a task has stopped without draining"
            );
            if !self.fails(0.3) {
                self.submit(Input::Left(endpoint.clone()));
                self.delete(endpoint);
            }
        }
        self.emit(Input::ContainerChanged(id.to_string()));
    }

    fn restart_docker(&mut self) {
        self.docker.is_starting = true;
        self.submit(Input::Connected(false));
        for id in self.docker.ids_where(|_| true) {
            self.remove(id);
        }
        self.create(None);
        self.after(5000, |world| {
            world.docker.is_starting = false;
            world.after(1000, World::connect);
        });
    }

    fn emit(&mut self, event: Input) {
        if self.model.is_connected() && !self.fails(0.2) {
            self.after(200, |world| world.submit(event));
        }
    }
}
