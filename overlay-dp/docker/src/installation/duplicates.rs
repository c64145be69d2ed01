//! Replaces the tasks whose address Swarm has assigned again. A leader that starts without our plugin forgets the
//! addresses on our networks. Once it has the plugin, it gives them to VIPs and to any later tasks.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use serde_json::{Value, json};

use crate::SWARM_DRIVER;
use crate::client::{Client, SwarmService, items, text};

/// For each address that is in use twice, one running task, by the name of its service.
///
/// # Errors
/// Fails unless this node is a manager.
pub async fn duplicate_tasks(client: &Client) -> Result<BTreeMap<String, Value>> {
    let services = client.services().await?;
    Ok(find(
        &services,
        &client
            .list("tasks", json!({"desired-state": ["running"]}))
            .await?,
    ))
}

/// Updates those tasks' services, and returns a message for each. `client` must be unversioned, and without credentials.
///
/// # Errors
/// Fails unless this node is a manager, or if another one has just done the same.
pub async fn replace_duplicate_tasks(client: &Client) -> Result<Vec<String>> {
    let mut messages = Vec::new();
    for (name, task) in duplicate_tasks(client).await? {
        let Some(mut service) = client.object("services", &name).await? else {
            continue;
        };
        let count = &mut service["Spec"]["TaskTemplate"]["ForceUpdate"];
        // With another count, the task's replacement is under way.
        if *count == task["Spec"]["ForceUpdate"] && !runs_once(&task) {
            *count = (count.as_u64().unwrap_or(0) + 1).into();
            client.update("services", &service).await?;
            messages.push(format!(
                "replacing the tasks of {name}, because Swarm has assigned an address of theirs \
                 twice: its leader has started without an agent"
            ));
        }
    }
    Ok(messages)
}

fn runs_once(task: &Value) -> bool {
    task["Spec"]["RestartPolicy"]["Condition"] == "none"
}

fn find(services: &[SwarmService], tasks: &[Value]) -> BTreeMap<String, Value> {
    let vips = services
        .iter()
        .flat_map(|service| service.endpoint.vips.iter().flatten());
    let mut taken =
        BTreeSet::from_iter(vips.map(|vip| (vip.network_id.as_str(), vip.addr.as_str())));
    let mut running = Vec::from_iter(
        tasks
            .iter()
            .filter(|task| task["Status"]["State"] == "running"),
    );
    // The task that has more to lose stays, or else the later one, whose address Swarm knows.
    running.sort_by_key(|task| {
        (
            runs_once(task),
            items(&task["Spec"]["ContainerSpec"]["Mounts"]).len() > 0,
            text(&task["CreatedAt"]),
        )
    });
    let mut found = BTreeMap::new();
    for task in running.into_iter().rev() {
        for own in items(&task["NetworksAttachments"])
            .filter(|own| own["Network"]["DriverState"]["Name"] == SWARM_DRIVER)
        {
            if !taken.insert((text(&own["Network"]["ID"]), text(&own["Addresses"][0]))) {
                let service = services
                    .iter()
                    .find(|service| task["ServiceID"] == service.id);
                found.extend(service.map(|service| (service.spec.name.clone(), task.clone())));
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_task_gives_way_to_a_vip_or_another_task() {
        let services = [("web", "10.0.1.2/24"), ("db", "10.0.1.3/24")].map(|(name, vip)| {
            let service = json!({
                "ID": name,
                "Spec": {"Name": name},
                "Endpoint": {"VirtualIPs": [{"NetworkID": "net", "Addr": vip}]},
            });
            serde_json::from_value(service).unwrap()
        });
        let mut tasks = [
            ("web", "running", "10.0.1.3/24"),
            ("db", "running", "10.0.1.5/24"),
            ("db", "failed", "10.0.1.2/24"),
        ]
        .map(|(service, state, address)| {
            let network = json!({"ID": "net", "DriverState": {"Name": SWARM_DRIVER}});
            json!({
                "ServiceID": service,
                "Status": {"State": state},
                "NetworksAttachments": [{"Network": network, "Addresses": [address]}],
            })
        });
        let names = |tasks: &[Value]| Vec::from_iter(find(&services, tasks).into_keys());
        assert_eq!(names(&tasks), ["web"]);
        tasks[0]["NetworksAttachments"] = tasks[1]["NetworksAttachments"].clone();
        tasks[0]["CreatedAt"] = json!("2026");
        assert_eq!(names(&tasks), ["db"]);
        tasks[1]["Spec"] = json!({"ContainerSpec": {"Mounts": [{}]}});
        assert_eq!(names(&tasks), ["web"]);
    }
}
