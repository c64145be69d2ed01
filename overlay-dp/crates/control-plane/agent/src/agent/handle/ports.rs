//! Attaching and detaching containers.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use overlay_api::attachments::AttachmentRef;
use overlay_api::{Publish, Unavailable};
use overlay_core::model::{Network, Vni};
use tokio::time::timeout;

use super::{Agent, AgentHandle};
use crate::egress::Readiness;
use crate::local::{ContainerPort, LocalState, Lookup};
use crate::ports::{Attach, Attached, DockerName, SwarmTask};

/// How long an attach waits for its network's egress.
const EGRESS_TIMEOUT: Duration = Duration::from_secs(5);

impl AgentHandle {
    /// Attaches an endpoint. Also returns what is wrong with its network's egress here, if anything.
    ///
    /// # Errors
    /// Nothing of the endpoint is left after an error. It is one if its ports can't be published, or if
    /// its policies don't hold on all of its container's interfaces.
    pub async fn attach(&self, spec: Attach) -> Result<(ContainerPort, Option<String>)> {
        let network = spec.network.name.clone();
        let Attached { port, ready, dns } = self.attacher.attach(spec).await?;
        if let Some(dns) = dns
            && let Err(error) = dns.await
        {
            self.attacher.undo(&port).await?;
            bail!(
                "its egress policies need its DNS queries, which can't be intercepted: {error:#}"
            );
        }
        let problem = within_timeout(ready).await;
        let ifindex = port.ifindex();
        if port.docker.is_some()
            && let Err(error) = self.enforce(move |other| other.ifindex() == ifindex).await
        {
            self.attacher.undo(&port).await?;
            bail!("its policies can't be enforced: {error:#}");
        }
        if let Some(problem) = &problem {
            if !port.publish.is_empty() {
                self.attacher.undo(&port).await?;
                bail!("ports can't be published: {problem}");
            }
            if self
                .call(move |it| it.parts.egress.filters_pod(ifindex))
                .await?
            {
                self.attacher.undo(&port).await?;
                let why = format!("the rules of its network policies can't be loaded: {problem}");
                return Err(Unavailable(why).into());
            }
            tracing::warn!(%network, "there is no route out of this host: {problem}");
        }
        let vni = port.endpoint.vni;
        let conflict = self.call(move |agent| agent.parts.egress.conflict(vni));
        Ok((port, problem.or(conflict.await.unwrap_or_default())))
    }

    /// Removes the ports of the container with exactly this name, in one network or in all.
    pub async fn detach(&self, name: String, vni: Option<Vni>) -> Result<Vec<ContainerPort>> {
        self.remove_ports(move |local| {
            let named = local.find(&Lookup::Name(name.clone()));
            let ports = named.filter(|port| vni.is_none_or(|vni| vni == port.endpoint.vni));
            let ports: Vec<ContainerPort> = ports.cloned().collect();
            ensure!(
                ports.iter().all(|port| port.docker.is_none()),
                "'{name}' is a Docker container: use 'docker network disconnect', or remove it with \
                 Docker"
            );
            Ok(ports)
        })
        .await
    }

    /// Removes the ports of a runtime's container. It's no error if there are none: the runtime may
    /// say this twice, or after the network namespace has gone.
    pub async fn detach_attachment(&self, which: AttachmentRef) -> Result<Vec<ContainerPort>> {
        let select = move |local: &LocalState| Ok(ports_of(&which, local));
        self.remove_ports(select).await
    }

    /// Removes the port of a Docker endpoint, if it has one.
    pub async fn detach_docker(&self, id: &str) -> Result<()> {
        let key = Lookup::Docker(id.to_owned());
        let select = move |local: &LocalState| Ok(local.find(&key).cloned().collect());
        self.remove_ports(select).await.map(drop)
    }

    /// The ports of this host's containers.
    pub async fn ports(&self) -> Result<Vec<ContainerPort>> {
        self.call(|agent| agent.parts.ports.state().containers().cloned().collect())
            .await
    }

    /// This host's own port in a network.
    pub async fn router(&self, vni: Vni) -> Result<Option<ContainerPort>> {
        self.call(move |agent| agent.parts.ports.state().router(vni).cloned())
            .await
    }

    /// The port with this ifindex, which may also be a router.
    pub async fn port_at(&self, ifindex: u32) -> Result<Option<ContainerPort>> {
        self.call(move |agent| agent.parts.ports.state().port_at(ifindex).cloned())
            .await
    }

    /// The port of a Docker endpoint.
    pub async fn docker_port(&self, id: &str) -> Result<Option<ContainerPort>> {
        let id = id.to_owned();
        self.call(move |agent| agent.parts.ports.docker_port(&id).cloned())
            .await
    }

    /// Announces the name of a Docker container, and intercepts its DNS queries once it runs.
    pub async fn name_docker_port(&self, named: DockerName) -> Result<()> {
        let saved = self.call_async(|agent| {
            Box::pin(async {
                let parts = &mut agent.parts;
                if let (Some(port), Some(pid)) = (parts.ports.docker_port(&named.id), named.pid) {
                    let netns = format!("/proc/{pid}/ns/net");
                    parts.dns.intercept(port, netns.as_ref()).await;
                }
                parts.ports.name_docker_port(named, &parts.datapath).await
            })
        });
        match saved.await?? {
            Some(saved) => saved.wait().await,
            None => Ok(()),
        }
    }

    /// Announces the state of the Swarm task with this Docker endpoint.
    pub async fn set_swarm_task(&self, id: &str, task: SwarmTask) -> Result<()> {
        let id = id.to_owned();
        self.call(move |Agent { parts, .. }| parts.ports.set_swarm_task(&id, task, &parts.datapath))
            .await?
    }

    /// Replaces the published ports of a Docker endpoint. If one is taken, it has none.
    pub async fn publish_docker_ports(&self, id: &str, publish: Vec<Publish>) -> Result<()> {
        let id = id.to_owned();
        let published = self.call(move |agent| {
            let parts = &mut agent.parts;
            let Some(mut port) = parts.ports.docker_port(&id).cloned() else {
                let problem = "it is not attached, so its ports can't be published";
                ensure!(publish.is_empty(), problem);
                return Ok(None);
            };
            if port.publish == publish {
                return Ok(None);
            }
            port.publish = publish;
            let reserved = parts.egress.reserve(&port, parts.ports.state());
            if reserved.is_err() {
                port.publish.clear();
            }
            let saved = parts.ports.update(port, &parts.datapath)?;
            reserved.map(|()| Some(saved))
        });
        match published.await?? {
            Some(saved) => saved.wait().await,
            None => Ok(()),
        }
    }

    /// Waits until a network has egress through this host. Returns what is wrong, if anything.
    pub async fn wait_for_egress(&self, network: &Network) -> Result<Option<String>> {
        let vni = network.vni;
        let readiness = self.call(move |it| it.parts.egress.readiness(vni)).await?;
        Ok(within_timeout(readiness).await)
    }

    async fn remove_ports(
        &self,
        select: impl FnOnce(&LocalState) -> Result<Vec<ContainerPort>> + Send + 'static,
    ) -> Result<Vec<ContainerPort>> {
        self.attacher.settle().await;
        let removed = self.call_async(|agent| {
            Box::pin(async {
                let parts = &mut agent.parts;
                let ports = select(parts.ports.state())?;
                let saved = parts.ports.remove(&ports, &mut parts.datapath).await;
                anyhow::Ok((ports, saved))
            })
        });
        let (ports, saved) = removed.await??;
        saved.wait().await?;
        Ok(ports)
    }
}

/// The ports of a runtime's container.
pub(super) fn ports_of(which: &AttachmentRef, local: &LocalState) -> Vec<ContainerPort> {
    let is_wanted = |port: &&ContainerPort| {
        let ifname = which.ifname.as_ref();
        port.local.attachment.as_ref() == Some(&which.attachment)
            && ifname.is_none_or(|ifname| *ifname == port.local.ifname)
    };
    let ports = local.find(&Lookup::RuntimeId(which.attachment.id.clone()));
    ports.filter(is_wanted).cloned().collect()
}

async fn within_timeout(readiness: Readiness) -> Option<String> {
    let late = |_| {
        Some(format!(
            "it is not ready after {EGRESS_TIMEOUT:?}: this host is busy, or the managers have not leased it an \
             address yet"
        ))
    };
    timeout(EGRESS_TIMEOUT, readiness)
        .await
        .unwrap_or_else(late)
}
