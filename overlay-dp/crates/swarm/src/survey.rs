//! Asks the nodes for what Swarm doesn't know: their plain containers, and which of them has a service's data.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use overlay_docker::replacement::Workload;
use overlay_docker_api::Node;

use crate::REACTION_TIMEOUT;
use crate::dispatch::nodes::Nodes;
use crate::work::containers::{Destination, Plain};
use crate::work::{Findings, Work};

/// How long a broken node may delay the way back while a service is down.
const EMERGENCY_TIMEOUT: Duration = Duration::from_secs(20);

/// The nodes' responses.
#[derive(Default)]
pub struct Survey {
    /// The nodes that have responded.
    pub found: Vec<(Node, Findings)>,
    /// The others, each with the reason.
    pub missed: Vec<(Node, String)>,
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
                    .data_mounts()
                    .all(|mount| !mount.source.is_empty() && !mount.source.contains("{{"))
        };
        let searched = services.iter().filter(is_searchable);
        let mounts = BTreeMap::from_iter(searched.map(|service| {
            (
                service.name().to_owned(),
                service.data_mounts().cloned().collect(),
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
        let linux = asked.filter(|node| node.is_linux);
        for (node, result) in nodes
            .run(&Work::Survey { networks, mounts }, linux, limit)
            .await?
        {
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
        Ok(survey)
    }

    /// Tells the services what the nodes have found in their volumes.
    pub fn add_to(&self, services: &mut [Workload]) {
        for service in services {
            let found = self.found.iter();
            service.survey = found
                .filter_map(|(node, findings)| {
                    Some((node.id.clone(), *findings.data.get(service.name())?))
                })
                .collect();
        }
    }

    /// The plain containers, each with its node.
    pub fn containers(&self) -> impl Iterator<Item = (&Node, &Plain)> {
        let found = self.found.iter();
        found
            .flat_map(|(node, findings)| findings.containers.iter().map(move |plain| (node, plain)))
    }
}
