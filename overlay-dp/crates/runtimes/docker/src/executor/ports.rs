//! Creates and updates the agent's ports for Docker's endpoints.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use overlay_agent::{AssignedAddresses, Attach, Bridge, DockerName, Placement, SwarmTask};
use overlay_api::NetnsSpec;
use overlay_core::cluster_state::MAX_ALIASES;
use overlay_core::model::{Network, check_name, fit_task_name, is_same_name};
use tokio::time::timeout;

use super::Executor;
use crate::model::{Container, Input, Outcome, RestoredPort};
use crate::observer::empty_bridge;
use crate::wire::short;

/// How long a starting container waits to hear whether another host has its name.
const NAME_TIMEOUT: Duration = Duration::from_secs(1);

impl Executor {
    /// Tells the model what the previous agent has left.
    pub async fn restore(&self) -> Result<()> {
        let ids = self
            .store
            .read(|records| Vec::from_iter(records.endpoints.keys().cloned()));
        for id in ids {
            let record = self.endpoints.record(&id)?;
            self.endpoints.submit_created(&id, &record);
            let is_swarm = self.store.read(|records| records.is_swarm(&record));
            let port = match self.agent.docker_port(&id).await? {
                None if record.sandbox.is_none() => continue,
                // Docker's deletion may have been lost. The port's policies must not apply to the next
                // container with its address on the gateway bridge.
                Some(_) if record.sandbox.is_none() => {
                    if let Err(error) = self.agent.detach_docker(&id).await {
                        tracing::warn!(endpoint = %short(&id), "can't remove its unused port: {error:#}");
                    }
                    continue;
                }
                None => RestoredPort::Missing,
                Some(port) if port.is_unidentified || port.labels.is_pending => {
                    RestoredPort::Closed
                }
                Some(port) => {
                    let is_task = is_swarm && port.endpoint.service.is_some();
                    RestoredPort::Enforced(SwarmTask::of(&port.endpoint).filter(|_| is_task))
                }
            };
            self.lifecycle.submit(Input::Restored {
                endpoint: id,
                is_bridged: record.bridged,
                port,
            });
        }
        self.lifecycle.submit(Input::Connected(false));
        Ok(())
    }

    /// Creates an endpoint's port: for Docker to move it into a container, or inside one that runs.
    pub(super) async fn attach(&self, id: &str, container: Option<&Container>) -> Result<Outcome> {
        let record = self.endpoints.record(id)?;
        let network = self.endpoints.network_of(&record.network).await?;
        record.check_network(&network)?;
        let (mut ips, mac) = (record.ips, record.mac);
        let placement = match container.and_then(|container| container.running.as_ref()) {
            Some(running) => Placement::Container {
                netns: NetnsSpec::Pid(running.pid),
                ifname: None,
            },
            None => {
                // Docker gives containers without an IPv6 address no link-local one, either.
                ips.extend(
                    ips.iter()
                        .any(IpAddr::is_ipv6)
                        .then(|| IpAddr::from(mac.link_local())),
                );
                let sandbox = record
                    .sandbox
                    .context("the endpoint has left its container")?;
                let found_at = self
                    .client
                    .daemon()
                    .await
                    .unwrap_or_default()
                    .path(&sandbox);
                Placement::Docker { sandbox, found_at }
            }
        };
        let mut spec = Attach {
            docker: Some((id.to_owned(), AssignedAddresses { ips, mac })),
            assigned: record.assigned,
            allow_ips: record.allow_ips,
            allow_prefixes: record.allow_prefixes,
            ..Attach::new(network, short(id).to_owned(), placement)
        };
        if self.agent.docker_port(id).await?.is_some() {
            self.agent.detach_docker(id).await?;
        }
        let mut bridge = empty_bridge();
        if let Some(container) = container {
            // A container that is already running has its traffic blocked instead.
            if container.running.is_none()
                && let Some(mistake) = self
                    .agent
                    .cluster
                    .state(|state| container.labels.refusal(state, spec.network.vni))
            {
                bail!(mistake);
            }
            self.record_labels(container)?;
            match timeout(NAME_TIMEOUT, self.free_name(&spec.network, container, None)).await {
                Ok(Some(name)) => spec.name = name,
                Ok(None) | Err(_) => spec.container_name = Some(container.name.clone()),
            }
            spec.service = container
                .service
                .clone()
                .filter(|name| check_name(name).is_ok());
            (spec.labels, spec.mesh) = (container.labels.clone(), container.mesh);
            if record.bridged {
                bridge = self.observer.gateway_bridge().await?;
            }
        } else {
            spec.is_unidentified = true;
            // A container that dockerd restarts has run here before.
            spec.labels.is_pending = self.store.read(|records| records.has_policy_labels);
        }
        spec.bridge = record.bridged.then(|| bridge.interface_of(container));
        let has_name = spec.container_name.is_none();
        self.agent.attach(spec).await?;
        Ok(Outcome::Port {
            is_identified: container.is_some(),
            has_name,
        })
    }

    /// Gives an endpoint's port what is known about its container.
    pub(super) async fn describe(
        &self,
        id: &str,
        container: Container,
        bridge: Option<Bridge>,
    ) -> Result<Outcome> {
        let record = self.endpoints.record(id)?;
        let network = self.endpoints.network_of(&record.network).await?;
        self.record_labels(&container)?;
        let port = self.agent.docker_port(id).await?;
        let name = self
            .free_name(
                &network,
                &container,
                port.as_ref().map(|port| &port.endpoint.name),
            )
            .await;
        let Container {
            mut service,
            running,
            ..
        } = container;
        let (pid, running) = (
            running.as_ref().map(|running| running.pid),
            running.unwrap_or_default(),
        );
        let (aliases, mut ignored) = aliases_of(&container.name, running.aliases);
        ignored.extend(service.take_if(|service| check_name(service).is_err()));
        // Docker doesn't show these to plugins in time for a refusal.
        let is_first_run = port
            .zip(pid)
            .is_some_and(|(port, pid)| port.netns != NetnsSpec::Pid(pid));
        if is_first_run && !ignored.is_empty() {
            tracing::warn!(
                container = %container.name, ?ignored,
                "aliases or a service label have no effect: they are not valid names, or there are \
                 more than {MAX_ALIASES} aliases"
            );
        }
        for option in container
            .labels
            .ignored_options
            .iter()
            .filter(|_| is_first_run)
        {
            tracing::warn!(container = %container.name, "{option}");
        }
        let has_name = name.is_some();
        if is_first_run && !has_name {
            tracing::warn!(
                container = %container.name, called = %short(id),
                "the container's name is taken on that network, or invalid: the container is \
                 known by its endpoint's id instead"
            );
        }
        let has_bridge_ports = record.bridged && service.is_some();
        let daemon = self.client.daemon().await.ok();
        let named = DockerName {
            id: id.to_owned(),
            name: name.unwrap_or_else(|| short(id).to_owned()),
            container_name: (!has_name).then_some(container.name),
            aliases,
            service,
            pid,
            bridge,
            mesh_ip: container.mesh.map(|mesh| mesh.ip()),
            sandbox: daemon
                .zip(record.sandbox)
                .map(|(daemon, path)| daemon.path(&path)),
            bridge_udp_ports: if has_bridge_ports {
                running.udp_ports
            } else {
                Vec::new()
            },
            labels: container.labels,
        };
        self.agent.name_docker_port(named).await?;
        Ok(Outcome::Port {
            is_identified: true,
            has_name,
        })
    }

    /// The name for a container's endpoint, unless it is invalid or another endpoint has it.
    async fn free_name(
        &self,
        network: &Network,
        container: &Container,
        current: Option<&String>,
    ) -> Option<String> {
        let name = if network.is_swarm() {
            fit_task_name(&container.name)
        } else {
            container.name.clone()
        };
        check_name(&name).ok()?;
        // The names of Swarm's tasks are unique.
        let is_own =
            container.is_task || current.is_some_and(|current| is_same_name(current, &name));
        (is_own
            || self
                .agent
                .cluster
                .whose_name(network.vni, &name)
                .await
                .is_none())
        .then_some(name)
    }

    /// Records it if a container has policies in its labels.
    fn record_labels(&self, container: &Container) -> Result<()> {
        if container.labels.of_container.is_empty() && container.labels.of_image.is_empty()
            || self.store.read(|records| records.has_policy_labels)
        {
            return Ok(());
        }
        self.store
            .update(|records| records.has_policy_labels = true)
    }
}

/// Splits a container's aliases into those that its endpoint can have, and the others. Earlier ones are preferred.
fn aliases_of(name: &str, mut all: Vec<String>) -> (Vec<String>, Vec<String>) {
    all.retain(|alias| !is_same_name(alias, name));
    let mut seen = BTreeSet::new();
    all.retain(|alias| seen.insert(alias.to_ascii_lowercase()));
    let (mut valid, mut ignored): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|alias| check_name(alias).is_ok());
    ignored.extend(valid.drain(valid.len().min(MAX_ALIASES)..));
    valid.sort_unstable();
    (valid, ignored)
}
