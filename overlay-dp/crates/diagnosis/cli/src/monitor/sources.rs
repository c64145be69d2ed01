//! Polls the hosts for their drops. A host stops collecting them soon after the last request.

use std::collections::HashMap;
use std::time::Duration;

use anyhow::{Result, ensure};
use overlay_api::Instance;
use overlay_api::admin::HostInfo;
use overlay_api::all_hosts::ONLY_MANAGERS;
use overlay_api::client::{get, post};
use overlay_api::monitor::{DroppedFlow, DroppedFlows, MonitorRequest};
use tokio::sync::mpsc::Sender;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::visible::visible;

/// How often a host is asked.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// In a large cluster, the interval is this time for each host, up to a limit.
const TIME_PER_HOST: Duration = Duration::from_millis(10);
const MAX_INTERVAL: Duration = Duration::from_secs(2);
/// How often the list of hosts is read again.
const LIST_INTERVAL: Duration = Duration::from_secs(5);

/// One response.
pub struct Batch {
    /// The host's name, if several are watched.
    pub host: Option<String>,
    /// Its drops since the last one.
    pub flows: Vec<DroppedFlow>,
}

/// Sends the drops of this host or of all, until this host's agent fails.
pub async fn watch(instance: &Instance, all_hosts: bool, batches: Sender<Batch>) -> Result<()> {
    if all_hosts {
        return watch_all(instance, batches).await;
    }
    let mut request = MonitorRequest::default();
    loop {
        let DroppedFlows { flows, next } = post(instance, "/v1/monitor", &request).await?;
        if request.after.replace(next).is_none() {
            eprintln!("watching the drops of this host only: on a manager, add --all-hosts");
        }
        batches.send(Batch { host: None, flows }).await?;
        sleep(POLL_INTERVAL).await;
    }
}

/// Each host has a task of its own, so that a slow one delays no other.
async fn watch_all(instance: &Instance, batches: Sender<Batch>) -> Result<()> {
    let mut tasks = HashMap::new();
    loop {
        let hosts: Vec<HostInfo> = get(instance, "/v1/hosts").await?;
        ensure!(
            hosts.iter().any(|host| host.this && host.manager),
            ONLY_MANAGERS
        );
        if tasks.is_empty() {
            eprintln!("watching the drops of all hosts");
        }
        tasks.retain(|id, _| hosts.iter().any(|host| host.id == *id));
        let interval =
            (TIME_PER_HOST * u32::try_from(hosts.len())?).clamp(POLL_INTERVAL, MAX_INTERVAL);
        for host in hosts {
            // Dropping the set ends its task.
            tasks.entry(host.id).or_insert_with(|| {
                JoinSet::from_iter([watch_host(
                    instance.clone(),
                    host,
                    interval,
                    batches.clone(),
                )])
            });
        }
        sleep(LIST_INTERVAL).await;
    }
}

async fn watch_host(
    instance: Instance,
    host: HostInfo,
    interval: Duration,
    batches: Sender<Batch>,
) -> Result<()> {
    let path = format!("/v1/hosts/{}/monitor", host.id);
    let name = visible(&host.name, &[]);
    let (mut request, mut was_watched) = (MonitorRequest::default(), true);
    loop {
        let response: Result<DroppedFlows> = post(&instance, &path, &request).await;
        match (was_watched, &response) {
            (true, Err(error)) => eprintln!(
                "warning: {name}: NOT WATCHED: {}",
                visible(&format!("{error:#}"), &[])
            ),
            (false, Ok(_)) => eprintln!("{name}: watched again"),
            _ => {}
        }
        was_watched = response.is_ok();
        if let Ok(DroppedFlows { flows, next }) = response {
            request.after = Some(next);
            batches
                .send(Batch {
                    host: Some(host.name.clone()),
                    flows,
                })
                .await?;
        }
        sleep(if was_watched { interval } else { MAX_INTERVAL }).await;
    }
}
