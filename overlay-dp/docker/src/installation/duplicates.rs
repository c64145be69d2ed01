//! Finds the tasks whose address Swarm has assigned again. A leader that starts without our plugin forgets the
//! addresses on our networks, and gives the services new VIPs once it has the plugin.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use serde_json::{Value, json};

use crate::SWARM_DRIVER;
use crate::client::{Client, SwarmService, items, text};

/// The names of the services with a running task whose address is also a VIP, or another task's.
///
/// # Errors
/// Fails unless this node is a manager.
pub async fn services_with_duplicates(client: &Client) -> Result<BTreeSet<String>> {
    let services = client.services().await?;
    Ok(find(
        &services,
        &client
            .list("tasks", json!({"desired-state": ["running"]}))
            .await?,
    ))
}

fn find(services: &[SwarmService], tasks: &[Value]) -> BTreeSet<String> {
    let vips = services
        .iter()
        .flat_map(|service| service.endpoint.vips.iter().flatten());
    let mut users = BTreeMap::from_iter(
        vips.map(|vip| ((vip.network_id.as_str(), vip.addr.as_str()), vec![""])),
    );
    for task in tasks
        .iter()
        .filter(|task| task["Status"]["State"] == "running")
    {
        for attachment in items(&task["NetworksAttachments"])
            .filter(|attachment| attachment["Network"]["DriverState"]["Name"] == SWARM_DRIVER)
        {
            let address = (
                text(&attachment["Network"]["ID"]),
                text(&attachment["Addresses"][0]),
            );
            users
                .entry(address)
                .or_default()
                .push(text(&task["ServiceID"]));
        }
    }
    let affected = BTreeSet::from_iter(
        users
            .into_values()
            .filter(|users| users.len() > 1)
            .flatten(),
    );
    services
        .iter()
        .filter(|service| affected.contains(service.id.as_str()))
        .map(|service| service.spec.name.clone())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_task_under_a_vip_is_affected() {
        let services = [("web", "10.0.1.2/24"), ("db", "10.0.1.3/24")].map(|(name, vip)| {
            let service = json!({"ID": name, "Spec": {"Name": name}, "Endpoint": {"VirtualIPs": [{"NetworkID": "net", "Addr": vip}]}});
            serde_json::from_value(service).unwrap()
        });
        let tasks = [("web", "running", "10.0.1.3/24"), ("db", "running", "10.0.1.5/24"), ("db", "failed", "10.0.1.2/24")].map(|(service, state, address)| {
            let network = json!({"ID": "net", "DriverState": {"Name": SWARM_DRIVER}});
            json!({"ServiceID": service, "Status": {"State": state}, "NetworksAttachments": [{"Network": network, "Addresses": [address]}]})
        });
        assert_eq!(Vec::from_iter(find(&services, &tasks)), ["web"]);
    }
}
