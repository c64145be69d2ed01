//! Asks the nodes for what Swarm doesn't know: their plain containers, and which of them has a service's data or image.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Result;
use overlay_docker::replacement::Workload;
use overlay_docker_api::Node;
use tokio::time::timeout;

use crate::REACTION_TIMEOUT;
use crate::dispatch::nodes::Nodes;
use crate::work::containers::{Destination, Plain};
use crate::work::{Findings, Work};

/// How long a broken node may delay the way back while a service is down.
const EMERGENCY_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a registry may take to say whether it has an image.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(5);

/// The nodes' responses.
#[derive(Default)]
pub struct Survey {
    /// The nodes that have responded.
    pub found: Vec<(Node, Findings)>,
    /// The others, each with the reason.
    pub missed: Vec<(Node, String)>,
    /// The images that only one node has, and no registry that can be asked without a login.
    pub local_images: BTreeSet<String>,
}

impl Survey {
    /// Asks the Linux nodes among `asked` about these services, and about the plain containers on these networks.
    pub async fn take(
        nodes: &Nodes<'_>,
        asked: impl Iterator<Item = &Node>,
        services: &[Workload],
        networks: Vec<Destination>,
    ) -> Result<Self> {
        let mut survey = Self::default();
        let is_searchable = |service: &&Workload| {
            service.awaits_node_with_data()
                && service
                    .local_mounts()
                    .all(|mount| !mount.source.contains("{{"))
        };
        let searched = services.iter().filter(is_searchable);
        let mounts = BTreeMap::from_iter(searched.map(|service| {
            (
                service.name().to_owned(),
                service.local_mounts().cloned().collect(),
            )
        }));
        // It is worth waiting for a node that may have a service's data.
        let is_urgent =
            mounts.is_empty() && services.iter().any(|service| service.failure().is_some());
        let limit = if is_urgent {
            EMERGENCY_TIMEOUT
        } else {
            REACTION_TIMEOUT
        };
        let unresolved = services
            .iter()
            .filter(|service| service.may_have_local_image());
        let images = BTreeSet::from_iter(unresolved.map(|service| image_of(service).clone()));
        let work = Work::Survey {
            networks,
            mounts,
            images: images.clone(),
        };
        let linux = asked.filter(|node| node.is_linux);
        for (node, result) in nodes.run(&work, linux, limit).await? {
            let node = node.clone();
            match result {
                Ok(Some(findings)) => survey.found.push((node, findings)),
                Ok(None) => survey.missed.push((
                    node,
                    "Swarm can't fetch its logs until Docker restarts there".to_owned(),
                )),
                Err(error) => survey.missed.push((node, format!("{error:#}"))),
            }
        }
        let is_rare = |image: &String| {
            let holders = survey
                .found
                .iter()
                .filter(|(_, found)| found.images.contains(image));
            holders.count() == 1 && survey.found.len() + survey.missed.len() > 1
        };
        let lookups = images.into_iter().filter(is_rare).map(async |image| {
            let digest = timeout(REGISTRY_TIMEOUT, nodes.client.registry_digest(&image)).await;
            (!matches!(digest, Ok(Ok(Some(_))))).then_some(image)
        });
        survey.local_images = futures_util::future::join_all(lookups)
            .await
            .into_iter()
            .flatten()
            .collect();
        Ok(survey)
    }

    /// Tells the services what the nodes have found.
    pub fn add_to(&self, services: &mut [Workload]) {
        for service in services {
            let found = self.found.iter();
            service.survey.changes = found
                .filter_map(|(node, findings)| {
                    Some((node.id.clone(), *findings.data.get(service.name())?))
                })
                .collect();
            let mut remote = self
                .found
                .iter()
                .filter_map(|(_, found)| found.remote_mounts.get(service.name()));
            let first = remote.next().cloned().unwrap_or_default();
            service.survey.remote_mounts = remote.fold(first, |common, own| &common & own);
            service.survey.is_image_local = self.local_images.contains(image_of(service));
        }
    }

    /// The plain containers, each with its node.
    pub fn containers(&self) -> impl Iterator<Item = (&Node, &Plain)> {
        let found = self.found.iter();
        found
            .flat_map(|(node, findings)| findings.containers.iter().map(move |plain| (node, plain)))
    }
}

fn image_of(service: &Workload) -> &String {
    &service.spec().task_template.container_spec.image
}
