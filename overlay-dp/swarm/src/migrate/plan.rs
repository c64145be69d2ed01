//! Reads how far a migration has come, and describes the rest.

use anyhow::{Context as _, Result, bail, ensure};
use ipnetwork::IpNetwork;
use overlay_docker::client::{Client, Node, text};
use overlay_docker::installation::PLAN_LABEL;
use serde_json::{Value, json};

use super::Migration;
use super::network::{request_for, subnets, temporary_name};
use super::service::{self, Service, names};
use super::stage::Saved;

/// The key in the stored request that records `--pause`. Docker ignores it.
const PAUSES: &str = "Pauses";

pub struct Plan<'a> {
    pub migration: &'a Migration,
    /// The request that creates the final network.
    pub wanted: Value,
    /// The network with the old driver, until it is removed.
    pub old: Option<Value>,
    /// The temporary network, if the migration has begun.
    pub temporary: Option<Value>,
    /// Swarm's networks, and this node's own.
    pub networks: Vec<Value>,
    pub nodes: Vec<Node>,
    pub services: Vec<Service>,
}

impl<'a> Plan<'a> {
    /// Returns `None` if nothing is left to do.
    pub async fn read(client: &Client, migration: &'a Migration) -> Result<Option<Self>> {
        let Migration {
            network: name,
            driver,
            ..
        } = migration;
        let (networks, nodes) = (
            client.list("networks", json!({})).await?,
            client.nodes().await?,
        );
        let find = |name: &str| {
            networks
                .iter()
                .find(|network| network["Name"] == name && network["Scope"] == "swarm")
        };
        let (current, temporary) = (find(name), find(&temporary_name(name)));
        let mut wanted = match (current, temporary) {
            (_, Some(temporary)) => {
                let plan =
                    serde_json::from_str::<Value>(text(&temporary["Labels"][PLAN_LABEL])).ok();
                plan.filter(|plan| plan["Name"] == *name && plan["IPAM"].is_object())
                    .with_context(|| {
                        format!(
                            "network {} has the name that the migration needs for its temporary \
                        network: remove it",
                            temporary["Name"]
                        )
                    })?
            }
            (Some(current), None) => request_for(current),
            (None, None) => bail!(
                "Swarm has no network '{}': see 'docker network ls'",
                name.escape_debug()
            ),
        };
        let old = current.filter(|current| current["Driver"] != *driver);
        if let Some(subnet) = migration.subnet {
            ensure!(
                subnet.ip() == subnet.network(),
                "{subnet} has host bits: use {}/{}",
                subnet.network(),
                subnet.prefix()
            );
            ensure!(
                old.is_some()
                    || current.is_none_or(|current| subnets(current).eq([IpNetwork::V4(subnet)])),
                "{name} already has the driver {driver}, and its subnet can only change with the \
                 driver: omit --subnet"
            );
            wanted["IPAM"]["Config"] = json!([{"Subnet": subnet}]);
        }
        if let (None, Some(current)) = (old, current) {
            wanted["IPAM"] = current["IPAM"].clone();
        }
        if old.or(temporary).is_none() {
            return Ok(None);
        }
        let services = service::on_networks(
            client,
            &Vec::from_iter(current.into_iter().chain(temporary)),
            &nodes,
        )
        .await?;
        let has_stopped = services.iter().any(Saved::is_stopped);
        wanted[PAUSES] = json!(migration.pauses || has_stopped || wanted[PAUSES] == true);
        wanted["Driver"] = json!(driver);
        Ok(Some(Self {
            migration,
            wanted,
            old: old.cloned(),
            temporary: temporary.cloned(),
            networks,
            nodes,
            services,
        }))
    }

    pub fn pauses(&self) -> bool {
        self.wanted[PAUSES] == true
    }

    /// The final subnet.
    pub fn subnet(&self) -> Option<IpNetwork> {
        subnets(&self.wanted).next()
    }

    /// The addresses that a subnet needs. An update may run all tasks twice, and each node takes an address.
    pub fn addresses(&self) -> usize {
        self.services
            .iter()
            .map(|service| 2 * service.desired_tasks() + 1)
            .sum::<usize>()
            + self.nodes.len()
            + 3
    }

    /// The plan for the user. `spare` is the temporary subnet.
    pub fn describe(&self, spare: IpNetwork) -> String {
        let Migration {
            network, driver, ..
        } = self.migration;
        let (temporary, all) = (temporary_name(network), names(&self.services));
        let (first, last) = if self.pauses() {
            (
                format!(
                    "stop them, and keep their settings with the temporary network {temporary}"
                ),
                format!("start them on {network}"),
            )
        } else {
            (
                format!(
                    "connect them to the temporary network {temporary}, with the subnet {spare}, \
                    and disconnect them from {network}"
                ),
                format!("connect them to {network}, disconnect them from {temporary}"),
            )
        };
        let title = if self.temporary.is_some() {
            "resuming the plan"
        } else {
            "plan"
        };
        let subnet = self
            .subnet()
            .map(|subnet| format!(" and the subnet {subnet}"))
            .unwrap_or_default();
        let mut lines = vec![
            format!(
                "{title} for {network}, with the services: {}",
                if all.is_empty() { "none" } else { &all }
            ),
            format!("  1. {first}"),
            format!("  2. create {network} again, with the driver {driver}{subnet}"),
            format!("  3. {last}, and remove the temporary network"),
        ];
        for service in self
            .services
            .iter()
            .filter(|service| service.needs_pinning())
        {
            let nodes = crate::names(
                self.nodes
                    .iter()
                    .filter(|node| service.nodes().contains(&*node.id)),
            );
            lines.push(format!(
                "{} stays on {nodes}, because it has a volume or a bind mount",
                service.name()
            ));
        }
        if self.temporary.is_none() && !all.is_empty() {
            let down = names(
                self.services
                    .iter()
                    .filter(|service| service.is_down_in_updates()),
            );
            let (effect, best) = match &*down {
                "" => ("no service is down".to_owned(), "rolling updates"),
                _ => (format!("each time these are down: {down}"), "--pause"),
            };
            lines.extend([
                format!("rolling updates restart each task 4 times, and {effect}"),
                "--pause restarts each task once, and all services are down meanwhile".to_owned(),
                format!("recommended: {best}"),
            ]);
        }
        lines.join("\n")
    }
}
