//! Asks Docker about the container of one endpoint, and tells the agent.

use anyhow::Result;
use overlay_agent::{DockerName, Labels, Placement};
use overlay_api::NetnsSpec;
use overlay_core::cluster_state::MAX_ALIASES;
use overlay_core::model::{Vni, check_name, is_same_name};

use super::Watch;
use crate::Plugin;
use crate::client::Attached;
use crate::endpoint::attach_spec;
use crate::identity::Identity;
use crate::network::short;
use crate::records::DockerEndpoint;
use crate::swarm::{self, Task};

impl Plugin {
    /// Asks Docker about an endpoint's container. The container's name is published at once,
    /// because Docker only replies with the rest when the container has started.
    pub(super) async fn ask_for(
        &self,
        id: &str,
        endpoint: &DockerEndpoint,
        container: &str,
        attached: &Attached,
    ) -> Result<Option<Known>> {
        let network = self.network_of(&endpoint.network).await?;
        let vni = network.vni;
        let first = DockerName {
            id: id.to_owned(),
            name: attached.name.clone(),
            aliases: Vec::new(),
            service: None,
            pid: None,
            is_first: true,
            labels: Labels::default(),
            mesh_ip: None,
            bridge_udp_ports: Vec::new(),
            bridge: None,
        };
        if check_name(&first.name).is_ok() && self.is_free(vni, &first).await? {
            self.agent.name_docker_port(first).await?;
        }
        let Some(found) = self.client.container(container).await? else {
            return Ok(None);
        };
        let mut settings = found.network_settings.networks.iter();
        let Some((network_name, here)) = settings.find(|(_, it)| it.endpoint_id == id) else {
            return Ok(None);
        };
        let mut name = found.name.trim_start_matches('/').to_owned();
        let (mut aliases, mut ignored, mut task) = (Vec::new(), Vec::new(), None);
        let Identity {
            mut service,
            is_task,
            labels,
        } = Identity::of(found.config.labels.as_ref(), network.is_swarm());
        self.record_labels(&labels)?;
        let mut mesh_ip = None;
        if network.is_swarm() {
            // Docker's resolver serves the aliases.
            name = swarm::fit_name(&name);
            task = Task::of(&found, endpoint, network_name);
            if is_task {
                mesh_ip = self.mesh_ip(&found).await?;
            }
        } else {
            (aliases, ignored) = aliases_of(&name, here.aliases.clone().unwrap_or_default());
        }
        ignored.extend(service.take_if(|service| check_name(service).is_err()));
        let udp_ports = found.network_settings.udp_ports();
        let bridge_udp_ports = udp_ports
            .filter(|_| endpoint.bridged && service.is_some())
            .collect();
        Ok(Some(Known {
            vni,
            container: container.to_owned(),
            endpoint: endpoint.clone(),
            ignored,
            task,
            name: DockerName {
                id: id.to_owned(),
                name,
                aliases,
                service,
                pid: Some(found.state.pid).filter(|pid| *pid > 0),
                is_first: false,
                labels,
                mesh_ip,
                bridge_udp_ports,
                bridge: None,
            },
        }))
    }

    pub(super) async fn take_name(&self, watch: &mut Watch, known: Known) -> Result<()> {
        let Known {
            vni,
            container,
            endpoint,
            mut name,
            ignored,
            task,
        } = known;
        let id = name.id.clone();
        // Docker doesn't show these to plugins in time for a refusal.
        if !ignored.is_empty() && !watch.named.contains_key(&id) && name.pid.is_some() {
            tracing::warn!(
                container = %name.name, ?ignored,
                "aliases or a service label have no effect: they are not valid names, or there are \
                 more than {MAX_ALIASES} aliases"
            );
        }
        let is_portless = self.store.portless.lock().contains(&id);
        if let Some(pid) = name.pid
            && is_portless
        {
            self.plug_again(&name, &endpoint, pid).await?;
            self.store.portless.lock().remove(&id);
        }
        if check_name(&name.name).is_err() || !self.is_free(vni, &name).await? {
            if watch.taken.insert(id.clone()) {
                tracing::warn!(
                    container = %name.name, called = %short(&id),
                    "the name is taken on that network, or invalid: the container is named after \
                     its endpoint instead"
                );
            }
            name.name = short(&id).to_owned();
        } else {
            watch.taken.remove(&id);
        }
        let is_settled = name.pid.is_some() && !watch.taken.contains(&id);
        self.agent.name_docker_port(name).await?;
        if let Some(task) = task {
            self.swarm.tasks.watch(&id, task);
        }
        if is_settled || watch.taken.contains(&id) {
            watch.named.insert(id, container);
        }
        Ok(())
    }

    /// Whether an endpoint can have this name: no other endpoint on the network has it.
    async fn is_free(&self, vni: Vni, name: &DockerName) -> Result<bool> {
        let port = self.agent.docker_port(&name.id).await?;
        if port.is_some_and(|port| is_same_name(&port.endpoint.name, &name.name)) {
            return Ok(true);
        }
        Ok(self
            .agent
            .cluster
            .whose_name(vni, &name.name)
            .await
            .is_none())
    }

    /// Creates the port of a running container again, if the previous agent removed it when it
    /// stopped.
    async fn plug_again(
        &self,
        name: &DockerName,
        endpoint: &DockerEndpoint,
        pid: u32,
    ) -> Result<()> {
        let id = &name.id;
        if self.agent.docker_port(id).await?.is_some() {
            return Ok(());
        }
        let network = self.network_of(&endpoint.network).await?;
        endpoint.check_network(&network)?;
        let placement = Placement::Container {
            netns: NetnsSpec::Pid(pid),
            ifname: None,
        };
        let mut spec = attach_spec(id, endpoint, endpoint.ips.clone(), &network, placement);
        spec.service.clone_from(&name.service);
        spec.labels.clone_from(&name.labels);
        spec.bridge.clone_from(&name.bridge);
        self.agent.attach(spec).await.map(drop)
    }
}

/// An endpoint, and what Docker says about its container.
pub(super) struct Known {
    vni: Vni,
    pub container: String,
    pub endpoint: DockerEndpoint,
    pub name: DockerName,
    /// The aliases and the service label that the endpoint can't have.
    ignored: Vec<String>,
    /// Set if the container is a running task of Swarm.
    task: Option<Task>,
}

/// Splits a container's aliases into those that its endpoint can have, and the others.
fn aliases_of(name: &str, mut all: Vec<String>) -> (Vec<String>, Vec<String>) {
    all.retain(|alias| !is_same_name(alias, name));
    all.sort_unstable();
    all.dedup();
    let (mut valid, mut ignored): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|alias| check_name(alias).is_ok());
    ignored.extend(valid.drain(valid.len().min(MAX_ALIASES)..));
    (valid, ignored)
}
