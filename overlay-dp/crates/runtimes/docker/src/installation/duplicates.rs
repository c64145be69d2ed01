//! Replaces the tasks whose address Swarm has assigned again. A leader that starts without our plugin forgets the
//! addresses on our networks. Once it has the plugin, it gives them to VIPs and to any later tasks.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Result, ensure};
use overlay_core::shell;
use overlay_docker_api::{Client, Node};
use tokio::process::Command;

use crate::SWARM_DRIVER;
use crate::replacement::{Saved, Workload, review_restart};

/// Describes each service that must give way because an address is in use twice.
///
/// # Errors
/// Fails unless this node is a manager.
pub async fn describe_duplicates(client: &Client) -> Result<Vec<String>> {
    let (workloads, nodes) = read(client).await?;
    let describe = |workload: &Workload| {
        let name = workload.name();
        let outlook = match restart_refusal(workload, &nodes) {
            Some(refusal) => format!(", and its tasks are not replaced, because {refusal}"),
            None => format!(
                ": if that lasts, run 'overlay-dp swarm restart {}'",
                shell::quote(name)
            ),
        };
        format!("Swarm has assigned the address of a task of '{name}' twice{outlook}")
    };
    Ok(find(&workloads, &nodes).map(describe).collect())
}

/// Begins to restart those services where that is safe, and returns a message for each.
///
/// # Errors
/// Fails unless this node is a manager.
pub async fn replace_duplicate_tasks(client: &Client, socket: &Path) -> Result<Vec<String>> {
    let ((workloads, nodes), mut messages) = (read(client).await?, Vec::new());
    for workload in find(&workloads, &nodes) {
        let name = workload.name();
        if !is_being_replaced(workload) && restart_refusal(workload, &nodes).is_none() {
            if let Err(refusal) = begin_restart(socket, name).await {
                messages.push(format!("Swarm has assigned an address of {name} twice, and its tasks are not replaced: {refusal:#}"));
                continue;
            }
            messages.push(format!(
                "replacing the tasks of {name}, because Swarm has assigned an address of theirs \
                 twice: its leader has started without an agent"
            ));
        }
    }
    Ok(messages)
}

/// Runs the operator's command, because only that can ask the nodes whether files would stay behind.
async fn begin_restart(socket: &Path, name: &str) -> Result<()> {
    let mut command = Command::new("/proc/self/exe");
    command
        .args(["swarm", "restart", "--detach", name, "--docker-socket"])
        .arg(socket);
    let output = command.output().await?;
    let log = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "{}",
        Vec::from_iter(log.lines()).join("; ")
    );
    Ok(())
}

fn is_being_replaced(workload: &Workload) -> bool {
    Saved::of(workload.spec()).is_some() || workload.is_restarting()
}

/// Why a restart needs an operator.
fn restart_refusal(workload: &Workload, nodes: &[Node]) -> Option<String> {
    match review_restart(workload, nodes) {
        _ if workload.is_restarting() => None,
        Ok(risks) => risks.into_iter().next().map(|risk| risk.text),
        Err(obstacle) => Some(obstacle.to_string()),
    }
}

async fn read(client: &Client) -> Result<(Vec<Workload>, Vec<Node>)> {
    let (services, nodes) = (client.services(&[]).await?, client.nodes().await?);
    Ok((Workload::read(client, services, &nodes).await?, nodes))
}

/// For each address that is in use twice, the service of one running task.
fn find<'a>(
    workloads: &'a [Workload],
    nodes: &[Node],
) -> impl Iterator<Item = &'a Workload> + use<'a> {
    let vips = workloads
        .iter()
        .flat_map(|workload| &workload.service.endpoint.vips);
    let mut taken = BTreeSet::from_iter(vips.map(|vip| (&vip.network_id, &vip.addr)));
    let mut running = Vec::new();
    for workload in workloads {
        let stake = (
            !is_being_replaced(workload),
            restart_refusal(workload, nodes).is_some(),
            workload.data_mounts().next().is_some(),
        );
        running.extend(workload.running_tasks().map(|task| (stake, task, workload)));
    }
    // The task that has more to lose stays, or else the later one, whose address Swarm knows.
    running.sort_by_key(|(stake, task, _)| Reverse((*stake, &task.created_at)));
    let mut found = BTreeMap::new();
    for (_, task, workload) in running {
        for own in &task.networks_attachments {
            if own.network.driver_state.name == SWARM_DRIVER
                && let Some(address) = own.addresses.first()
                && !taken.insert((&own.network.id, address))
            {
                found.insert(workload.name(), workload);
            }
        }
    }
    found.into_values()
}

#[cfg(test)]
mod tests {
    use overlay_docker_api::Mount;
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn one_task_gives_way_to_a_vip_or_another_task() {
        let task = |state, address| {
            let network = json!({"ID": "net", "DriverState": {"Name": SWARM_DRIVER}});
            json!({
                "Status": {"State": state},
                "NetworksAttachments": [{"Network": network, "Addresses": [address]}],
            })
        };
        let mut all = [
            (
                "web",
                "10.0.1.2/24",
                json!([task("running", "10.0.1.3/24")]),
            ),
            (
                "db",
                "10.0.1.3/24",
                json!([
                    task("running", "10.0.1.5/24"),
                    task("failed", "10.0.1.2/24")
                ]),
            ),
        ]
        .map(|(name, vip, tasks)| {
            let service = json!({
                "Spec": {"Name": name},
                "Endpoint": {"VirtualIPs": [{"NetworkID": "net", "Addr": vip}]},
            });
            Workload {
                service: from_value(service).unwrap(),
                history: from_value(tasks).unwrap(),
                ..Workload::default()
            }
        });
        let names =
            |all: &[Workload]| Vec::from_iter(find(all, &[]).map(|found| found.name().to_owned()));
        assert_eq!(names(&all), ["web"]);
        all[0].history[0] = all[1].history[0].clone();
        all[0].history[0].created_at = "2026".to_owned();
        assert_eq!(names(&all), ["db"]);
        all[1].service.spec.task_template.container_spec.mounts =
            vec![Mount::bind("/srv", "/data")];
        assert_eq!(names(&all), ["web"]);
        all[0].service.spec.task_template.restart_policy =
            from_value(json!({"Condition": "none"})).unwrap();
        assert_eq!(names(&all), ["db"]);
    }
}
