//! The simulated executor, with the agent's ports and records.

use std::collections::BTreeMap;

use overlay_agent::{Bridge, SwarmTask};
use overlay_core::model::Ingress;

use super::World;
use super::docker::{NETWORKS, Phase, Simulated, vni};
use crate::model::{
    Attachment, ClusterView, Container, GatewayBridge, Input, Job, Leftover, Model, Outcome,
    RestoredPort, Running, Work,
};

#[derive(Default)]
pub struct Agent {
    /// By endpoint. Each holds an address.
    pub records: BTreeMap<String, Attachment>,
    pub ports: BTreeMap<String, Port>,
    pub cluster: ClusterView,
    /// The number of times that Docker's file of tasks was read.
    pub reads: usize,
    starts: u32,
}

pub struct Port {
    /// `None` if it is closed.
    pub container: Option<Box<Container>>,
    pub bridge: Bridge,
    pub task: Option<SwarmTask>,
}

impl Agent {
    pub fn has_copies(&self) -> bool {
        !self.cluster.with_copies.is_empty()
    }
}

impl Port {
    pub fn is_ready(&self) -> bool {
        matches!(self.task, Some(SwarmTask::Ready { .. }))
    }
}

impl World {
    /// Replaces the agent. Its jobs and the starts in progress end with it.
    pub fn start_agent(&mut self, has_copies: bool) {
        self.model = Model::default();
        self.agent.starts += 1;
        for (endpoint, attachment) in self.agent.records.clone() {
            let port = match self.agent.ports.get(&endpoint) {
                None => RestoredPort::Missing,
                Some(port) if port.container.is_none() => RestoredPort::Closed,
                Some(port) => RestoredPort::Enforced(port.task.clone()),
            };
            self.submit(Input::Created(endpoint.clone(), attachment));
            self.submit(Input::Restored {
                endpoint,
                is_bridged: true,
                port,
            });
        }
        for id in self
            .docker
            .ids_where(|container| container.phase < Phase::Running)
        {
            self.remove(id);
        }
        let networks = NETWORKS.into_iter().filter(|_| has_copies);
        self.agent.cluster.with_copies = networks
            .map(|id| (id.to_owned(), (vni(id), Ingress::Overlay)))
            .collect();
        self.submit(Input::Connected(false));
        self.submit(Input::Cluster(self.agent.cluster.clone()));
        self.after(20, World::connect);
    }

    pub fn connect(&mut self) {
        if !self.docker.is_starting {
            self.submit(Input::Connected(true));
            self.submit(Input::TasksChanged);
        }
    }

    pub fn delete(&mut self, endpoint: String) {
        self.agent.ports.remove(&endpoint);
        self.agent.records.remove(&endpoint);
        self.submit(Input::Deleted(endpoint));
    }

    /// Does some work after a delay, and reports its outcome after another.
    pub fn spawn(&mut self, job: Job, work: Work) {
        let starts = self.agent.starts;
        self.after(50, move |world| {
            let is_local = matches!(job, Job::Port(_) | Job::Announce | Job::Release(_));
            let result = match work {
                _ if world.agent.starts != starts => return,
                _ if !is_local && world.docker.hangs_until > Some(world.now) => {
                    return world.spawn(job, work);
                }
                Work::Identify(..) if world.docker.is_starting => Some(Outcome::Unavailable),
                _ if !is_local && world.docker.is_starting || world.fails(0.03) => None,
                // Work may take effect, and fail all the same.
                work => world.execute(work).filter(|_| !world.fails(0.02)),
            };
            world.after(50, move |world| {
                if world.agent.starts == starts {
                    world.submit(Input::Done(job, result.ok_or_else(|| "a fault".to_owned())));
                }
            });
        });
    }

    fn execute(&mut self, work: Work) -> Option<Outcome> {
        let World { docker, agent, .. } = self;
        let find = |endpoint: &str| docker.endpoints().find(|(id, ..)| *id == endpoint);
        let on = |network: String| {
            docker
                .endpoints()
                .filter(move |(_, attachment, _)| attachment.network == network)
        };
        Some(match work {
            Work::Identify(id, _) => Outcome::Container(
                find(&id).map(|(.., container)| Box::new(container.shown.clone())),
            ),
            Work::Inspect { endpoint, .. } => {
                Outcome::Container(find(&endpoint).map(|(.., container)| inspect(container)))
            }
            Work::ListBridge => Outcome::Bridge(docker.bridge()),
            Work::ListEndpoints(network) => {
                let listed = on(network).map(|(id, _, Simulated { shown, .. })| {
                    (id.clone(), (shown.id.clone(), shown.name.clone()))
                });
                Outcome::Endpoints(Some(listed.collect()))
            }
            Work::ReadTasks(_) if docker.hides_tasks => return None,
            Work::ReadTasks(ids) => {
                agent.reads += 1;
                let read = |id: String| {
                    let task = docker.containers.get(&id.parse().unwrap());
                    (id, task.map(Simulated::assigned))
                };
                Outcome::Tasks(ids.into_iter().map(read).collect())
            }
            Work::Attach(id, container) => {
                let is_identified = container.is_some();
                let listed = if is_identified {
                    docker.bridge()
                } else {
                    GatewayBridge::default()
                };
                let bridge = listed.interface_of(container.as_deref());
                agent.records.get(&id)?;
                agent.ports.insert(
                    id,
                    Port {
                        container,
                        bridge,
                        task: None,
                    },
                );
                Outcome::Port {
                    is_identified,
                    has_name: true,
                }
            }
            Work::Describe(id, mut container, bridge) => {
                let port = agent.ports.get_mut(&id)?;
                if let Some(known) = &port.container {
                    container.labels.of_service = known.labels.of_service.clone();
                }
                (port.container, port.bridge) =
                    (Some(container), bridge.unwrap_or(port.bridge.clone()));
                Outcome::Port {
                    is_identified: true,
                    has_name: true,
                }
            }
            Work::Announce(tasks) => {
                for (id, task) in tasks.clone() {
                    agent
                        .ports
                        .entry(id)
                        .and_modify(|port| port.task = Some(task));
                }
                Outcome::Announced(tasks)
            }
            Work::Sweep => Outcome::Swept {
                networks: Vec::new(),
                unused: Vec::new(),
            },
            Work::Swarm => Outcome::Swarm {
                is_member: true,
                is_manager: true,
                problems: Vec::new(),
            },
            Work::Services(names) if agent.has_copies() => {
                let all = docker.services.clone().into_iter();
                agent.cluster.services.extend(
                    all.filter(|(name, _)| names.as_ref().is_none_or(|names| names.contains(name))),
                );
                self.after(50, |world| {
                    world.submit(Input::Cluster(world.agent.cluster.clone()))
                });
                Outcome::Done
            }
            Work::Release(Leftover::Endpoint(id)) => {
                self.delete(id);
                Outcome::Done
            }
            _ => Outcome::Done,
        })
    }
}

fn inspect(container: &Simulated) -> Box<Container> {
    let running = Running {
        pid: container.shown.id.parse().unwrap(),
        is_unhealthy: container.phase == Phase::Running,
        ..Running::default()
    };
    Box::new(Container {
        running: (container.phase >= Phase::Running).then_some(running),
        ..container.shown.clone()
    })
}
