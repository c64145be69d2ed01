//! What a migration needs to know about the users of a network.

use anyhow::Result;
use overlay_docker::replacement::Workload;
use overlay_docker_api::{Client, Network, Node, ServiceTask, UpdateConfig};

/// Lists the services on any of these networks, by name.
pub async fn on_networks(
    client: &Client,
    networks: &[&Network],
    nodes: &[Node],
) -> Result<Vec<Workload>> {
    let mut all = client.services(&[]).await?;
    all.retain(|service| {
        networks
            .iter()
            .any(|network| service.spec.is_on(&network.id))
    });
    // A killed command may have left one of its jobs on a network.
    all.retain(|service| !service.spec.name.starts_with(crate::STEP));
    Workload::read(client, all, nodes).await
}

/// Lists the tasks that stand for plain containers on any of these networks, and prevent their removal.
pub async fn attachments(client: &Client, networks: &[&Network]) -> Result<Vec<ServiceTask>> {
    let mut all = client.attachments().await?;
    all.retain(|task| networks.iter().any(|network| task.is_on(&network.id)));
    Ok(all)
}

/// The services' names, for a message.
pub fn names<'a>(services: impl IntoIterator<Item = &'a Workload>) -> String {
    Vec::from_iter(services.into_iter().map(Workload::name)).join(", ")
}

/// Whether services are down, and none runs. That is more likely the network's fault than theirs.
pub fn is_outage(services: &[Workload]) -> bool {
    services.iter().any(Workload::is_down)
        && services
            .iter()
            .all(|service| service.running_tasks().next().is_none())
}

/// Whether an image's name is one of Traefik's.
pub fn is_traefiks_image(image: &str) -> bool {
    image
        .rsplit('/')
        .next()
        .is_some_and(|name| name.starts_with("traefik"))
}

/// The part that a service plays in its stack, which decides when it is updated.
pub trait Role {
    /// Whether it takes requests from outside, as a proxy does.
    fn is_front(&self) -> bool;
    /// Whether it is Traefik.
    fn is_traefik(&self) -> bool;
    /// Whether one of its labels begins with this.
    fn has_label(&self, prefix: &str) -> bool;
    /// Whether an update leaves it without a task for a moment.
    fn is_down_in_updates(&self) -> bool;
    /// Whether it serves nobody, although it should.
    fn is_down(&self) -> bool;
}

impl Role for Workload {
    fn is_front(&self) -> bool {
        !self.service.endpoint.ports.is_empty() || self.is_traefik()
    }

    fn is_traefik(&self) -> bool {
        let container = &self.spec().task_template.container_spec;
        let mut words = container.command.iter().chain(&container.args);
        is_traefiks_image(&container.image) || words.any(|word| word.contains("--providers."))
    }

    fn has_label(&self, prefix: &str) -> bool {
        self.spec().labels.keys().any(|key| key.starts_with(prefix))
    }

    fn is_down_in_updates(&self) -> bool {
        let config = self
            .intended_spec()
            .update_config
            .unwrap_or_else(UpdateConfig::implied);
        let at_once = if self.is_crowded() {
            1
        } else {
            config.parallelism
        };
        (config.order != "start-first" || self.is_crowded())
            && !self.is_periodic()
            && !self.has_finished()
            && self.desired_tasks() > 0
            && (at_once == 0 || at_once >= self.desired_tasks())
    }

    fn is_down(&self) -> bool {
        let has_no_task = self.lacks_tasks() && self.running_tasks().next().is_none();
        !self.is_periodic()
            && !self.has_finished()
            && !self.spec().is_job()
            && (self.is_stopped() || has_no_task)
    }
}
