//! Completes the ports of Docker's containers. When Docker asks for a port, the container doesn't run yet.

use std::net::IpAddr;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use overlay_api::{NetnsSpec, Publish};
use overlay_core::cluster_state::{Change, StateUpdate};
use overlay_core::model::{Endpoint, TaskSpec};
use overlay_dataplane::Datapath;

use super::Ports;
use crate::local::{Bridge, ContainerPort, Labels, Lookup, Saved, open_netns};

/// What Docker says about an endpoint's container.
pub struct DockerName {
    /// Docker's id of the endpoint.
    pub id: String,
    /// The container's name.
    pub name: String,
    /// The container's aliases in this network.
    pub aliases: Vec<String>,
    /// The service that the container is a task of.
    pub service: Option<String>,
    /// A process in the container, once there is one.
    pub pid: Option<u32>,
    /// See [`ContainerPort::container_name`].
    pub container_name: Option<String>,
    /// The container's interface on Docker's gateway bridge, if this endpoint relies on that.
    pub bridge: Option<Bridge>,
    /// See [`ContainerPort::mesh_ip`].
    pub mesh_ip: Option<IpAddr>,
    /// See [`ContainerPort::sandbox`].
    pub sandbox: Option<PathBuf>,
    /// See [`ContainerPort::bridge_udp_ports`].
    pub bridge_udp_ports: Vec<Publish>,
    /// The container's labels. Those of its service are added here.
    pub labels: Labels,
}

/// What Swarm says about one of its tasks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SwarmTask {
    /// It is not healthy yet, but already has its names.
    Starting(Box<TaskSpec>),
    /// It gets new connections.
    Ready {
        /// Its VIP, unless it uses DNS round robin.
        vip: Option<IpAddr>,
        /// Its own ports and names, unless they can't be read.
        spec: Option<Box<TaskSpec>>,
    },
    /// It only gets new connections while no other task is ready.
    Draining,
    /// It is about to be stopped, and only keeps the connections that it has.
    Withdrawn,
}

impl SwarmTask {
    /// What has been announced for a task in one of Swarm's networks. `None` if it has never been ready.
    pub fn of(endpoint: &Endpoint) -> Option<SwarmTask> {
        let (vip, spec) = (endpoint.swarm_vip, endpoint.task_spec.clone());
        match spec {
            _ if !endpoint.unready => Some(SwarmTask::Ready { vip, spec }),
            Some(spec) if spec.is_withdrawn => Some(SwarmTask::Withdrawn),
            spec => spec.map(|_| SwarmTask::Draining),
        }
    }

    /// Whether it gets new connections.
    pub fn is_ready(&self) -> bool {
        matches!(self, SwarmTask::Ready { .. })
    }

    fn apply_to(&self, endpoint: &mut Endpoint) {
        endpoint.unready = !self.is_ready();
        if let SwarmTask::Ready { vip, spec } = self {
            let replaced =
                std::mem::replace(&mut endpoint.swarm_vip, *vip).filter(|old| Some(*old) != *vip);
            if let (Some(old), Some(spec)) = (replaced, &mut endpoint.task_spec) {
                spec.retire_vip(old);
            }
            // A new leader of Swarm writes a service's latest ports into its running tasks, where they have no effect.
            endpoint.task_spec = endpoint.task_spec.take().or_else(|| spec.clone());
        }
        if let SwarmTask::Starting(spec) = self {
            endpoint.task_spec.get_or_insert_with(|| spec.clone());
        }
        if let Some(spec) = &mut endpoint.task_spec {
            spec.is_withdrawn = *self == SwarmTask::Withdrawn;
        }
    }
}

impl Ports {
    /// The port of the endpoint with Docker's `id`.
    pub fn docker_port(&self, id: &str) -> Option<&ContainerPort> {
        self.store.find(&Lookup::Docker(id.to_owned())).next()
    }

    /// Announces a container's name, and finds its interface if it runs. Returns `None` if nothing
    /// has changed.
    ///
    /// # Errors
    /// Same as [`Ports::update`].
    pub async fn name_docker_port(
        &mut self,
        named: DockerName,
        datapath: &Datapath,
    ) -> Result<Option<Saved>> {
        let Some(before) = self.docker_port(&named.id).cloned() else {
            return Ok(None);
        };
        let mut port = before.clone();
        port.endpoint.name = named.name;
        port.container_name = named.container_name;
        port.endpoint.aliases = named.aliases;
        port.endpoint.service = named.service;
        port.is_unidentified = false;
        port.is_starting &= named.pid.is_none();
        port.bridge = named.bridge.or(port.bridge);
        port.mesh_ip = named.mesh_ip;
        port.sandbox = named.sandbox.or(port.sandbox);
        port.bridge_udp_ports = named.bridge_udp_ports;
        // An identified task has followed its service's labels, which may be gone by now.
        let of_service = if before.is_unidentified {
            named.labels.of_service.clone()
        } else {
            port.labels.of_service
        };
        port.labels = Labels {
            of_service,
            ..named.labels
        };
        port.update_stack();
        self.copy_service_labels(&mut port);
        if port.endpoint.service != before.endpoint.service {
            port.endpoint.unready = self.is_checked(&port.endpoint);
        }
        if let Some(pid) = named.pid {
            if let Err(error) = self.find_inside(&mut port, pid).await {
                tracing::debug!(port = %port.local.port, pid, "the interface inside: {error:#}");
            }
            // A switch to encryption can't reach the interface while Docker moves it.
            let network = port.network(&self.attacher.cluster);
            if network.is_some_and(|network| network.switched.is_prepared())
                && let Err(error) = self.lower_mtu(&port, port.local.mtu).await
            {
                tracing::debug!(port = %port.local.port, "its MTU: {error:#}");
            }
            if let Err(error) = self.add_swarm_ipv6(&before, &port).await {
                tracing::warn!(container = %port.endpoint.name, "can't add its IPv6 address: {error:#}");
            }
            let (host, owner) = (&self.attacher.host, &self.attacher.owner);
            host.give_headroom(&port.local.port, owner).await;
        }
        if port == before {
            return Ok(None);
        }
        if port.local.netns != before.local.netns {
            self.move_siblings(&before, &port.local.netns, datapath)?;
        }
        let saved = self.update(port.clone(), datapath)?;
        if port.endpoint != before.endpoint {
            let Endpoint { name, aliases, .. } = &port.endpoint;
            tracing::info!(container = %name, ?aliases, port = %port.local.port, "Docker container named");
        }
        Ok(Some(saved))
    }

    /// Gives the container's other ports the new name of its namespace. That name shows which ports belong together,
    /// and the policies of each network must not stop applying to the others while Docker's names arrive one by one.
    fn move_siblings(
        &mut self,
        port: &ContainerPort,
        netns: &str,
        datapath: &Datapath,
    ) -> Result<()> {
        let all = self.store.find(&Lookup::Netns(port.local.netns.clone()));
        let others = all.filter(|other| other.ifindex() != port.ifindex());
        for mut other in Vec::from_iter(others.cloned()) {
            netns.clone_into(&mut other.local.netns);
            self.update(other, datapath)?;
        }
        Ok(())
    }

    /// Announces the state of one of Swarm's tasks, if its endpoint has a port.
    ///
    /// # Errors
    /// Same as [`Ports::update`].
    pub fn set_swarm_task(&mut self, id: &str, task: SwarmTask, datapath: &Datapath) -> Result<()> {
        let Some(before) = self.docker_port(id) else {
            return Ok(());
        };
        let mut port = before.clone();
        task.apply_to(&mut port.endpoint);
        port.awaits_check =
            task.is_ready() && before.endpoint.unready && self.has_check(&port.endpoint);
        port.endpoint.unready |= port.awaits_check;
        if port != *before {
            let state = match task {
                SwarmTask::Starting(_) => "starting",
                SwarmTask::Ready { .. } => "ready",
                SwarmTask::Draining => "draining",
                SwarmTask::Withdrawn => "withdrawn",
            };
            tracing::info!(container = %port.endpoint.name, state, vip = ?port.endpoint.swarm_vip, "Swarm task changed");
            self.update(port, datapath)?;
        }
        Ok(())
    }

    /// Gives a task the policies in its Swarm service's labels. The tasks of a removed service keep theirs.
    /// So do those whose service gets a mistake: Swarm replaces no task then, and so wouldn't roll back.
    pub(super) fn copy_service_labels(&self, port: &mut ContainerPort) {
        let Endpoint { vni, service, .. } = &port.endpoint;
        let labels = self.attacher.cluster.state(|state| {
            state.network(*vni).filter(|it| it.is_swarm())?;
            let copy = state.service(service.as_ref()?)?.swarm.as_ref()?;
            copy.matches_id(port.labels.service_id.as_deref()).then(|| {
                port.labels
                    .parse(&copy.policies, state)
                    .find_map(Result::err)
                    .map_or_else(|| Ok(copy.policies.clone()), Err)
            })
        });
        match labels {
            Some(Ok(labels)) => {
                (port.labels.of_service, port.labels.service_mistake) = (labels, None)
            }
            Some(Err(mistake)) => port.labels.service_mistake = Some(mistake),
            None => {}
        }
    }

    /// Does that for the tasks of the services that have changed.
    pub(super) fn follow_service_labels(&mut self, update: &StateUpdate, datapath: &Datapath) {
        let tasks_of = |change: &Change| match change {
            Change::ServiceSet(service) if service.swarm.is_some() => {
                let keys = self
                    .store
                    .networks()
                    .map(|vni| Lookup::tasks(vni, &service.name));
                keys.flat_map(|key| self.store.find(&key))
                    .cloned()
                    .collect()
            }
            _ => Vec::new(),
        };
        let tasks: Vec<ContainerPort> = match update {
            StateUpdate::Nothing => return,
            StateUpdate::Changes { changes, .. } => changes.iter().flat_map(tasks_of).collect(),
            StateUpdate::Snapshot(_) => self.store.containers().cloned().collect(),
        };
        for before in tasks {
            let mut port = before.clone();
            self.copy_service_labels(&mut port);
            if port != before
                && let Err(error) = self.update(port, datapath)
            {
                tracing::error!(container = %before.endpoint.name, "can't apply its service's labels: {error:#}");
            }
        }
    }

    /// Swarm only assigns IPv4 addresses. With `--ipv6`, each Docker adds one from a subnet of its own,
    /// which other hosts don't know, so a new container also gets the network's.
    async fn add_swarm_ipv6(&self, before: &ContainerPort, port: &ContainerPort) -> Result<()> {
        let network = port.network(&self.attacher.cluster);
        let is_wanted = network.is_some_and(|network| network.is_swarm() && network.ipv6.is_some());
        match is_wanted && port.netns != before.netns {
            true => self.attacher.restore(port).await,
            false => Ok(()),
        }
    }

    /// Finds the port's interface inside the container, whose name Docker has chosen.
    async fn find_inside(&self, port: &mut ContainerPort, pid: u32) -> Result<()> {
        let netns = NetnsSpec::Pid(pid);
        let inside = open_netns(&netns)?;
        let link = self.attacher.host.container_peer(&inside, port.ifindex());
        port.local.ifname = link.await?.context("it does not exist")?.name;
        port.local.netns = inside.reference().to_string();
        port.netns = netns;
        Ok(())
    }
}
