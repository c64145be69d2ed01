//! What the status page shows in an incident: all hosts' findings, and how the services' connections fare.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use overlay_api::findings::Finding;
use overlay_core::model::HostId;
use serde::{Deserialize, Serialize};

use crate::all_hosts::check_may_send;
use crate::ctx::Ctx;
use crate::findings::{self, Depth};
use crate::peers::{Question, ask_all};
use crate::services;

/// How long the page waits for a host.
const TIMEOUT: Duration = Duration::from_secs(4);
/// How often a host repeats the comparisons of `verify` while somebody looks at a page.
const VERIFY_INTERVAL: Duration = Duration::from_secs(60);

/// One host's part of the response to `GET /api/health`.
#[derive(Default, Serialize, Deserialize)]
pub struct HostHealth {
    /// The host's name.
    host: String,
    /// Why the rest is missing, if it is.
    error: Option<String>,
    /// The time of the counters, in milliseconds since 1970.
    at_ms: u64,
    findings: Vec<Finding>,
    /// The connections that it has balanced, by service: the accepted and the failed ones.
    connections: BTreeMap<String, [u64; 2]>,
    /// Those that a policy has dropped, for the same services.
    #[serde(default)]
    denied: BTreeMap<String, u64>,
    /// The services that it holds, each with the number of connections that wait.
    #[serde(default)]
    held: BTreeMap<String, u64>,
    /// On a manager of Swarm, the tasks that it wants, by service.
    wanted: BTreeMap<String, usize>,
}

/// Asks all hosts.
pub async fn gather(ctx: &Ctx) -> Vec<HostHealth> {
    let me = ctx.cluster.me();
    let (mut all, own) = tokio::join!(
        ask_all(ctx, &Question::Health, TIMEOUT),
        of_this_host(ctx, me.id)
    );
    all.push((me.name, own));
    let named = all
        .into_iter()
        .map(|(host, health): (_, Result<HostHealth>)| HostHealth {
            host,
            ..health.unwrap_or_else(|error| HostHealth {
                error: Some(format!("{error:#}")),
                ..HostHealth::default()
            })
        });
    let mut all = Vec::from_iter(named);
    for finding in all.iter_mut().flat_map(|host| &mut host.findings) {
        finding.remedy = finding.further_remedy().unwrap_or_default().to_owned();
    }
    all
}

/// This host's part, for the page of the host `requester`.
pub async fn of_this_host(ctx: &Ctx, requester: HostId) -> Result<HostHealth> {
    // The comparisons send frames from containers, which a worker must not cause on other hosts.
    let depth = if check_may_send(ctx, requester).is_ok() {
        Depth::Recent(VERIFY_INTERVAL)
    } else {
        Depth::Known
    };
    let (findings, tasks) = tokio::join!(findings::collect(ctx, depth), ctx.task_counts());
    let services = services::known(ctx);
    let names = Vec::from_iter(services.iter().map(|service| service.name.as_str()));
    let outcomes = ctx.outcomes(&names).await?;
    let mut own = HostHealth::default();
    for (name, all) in names.into_iter().map(str::to_owned).zip(outcomes) {
        let counts = [
            all.accepted + all.redispatched,
            all.refused + all.unanswered,
        ];
        if counts != [0; 2] || all.denied > 0 {
            own.connections.insert(name.clone(), counts);
            own.denied.insert(name.clone(), all.denied);
        }
        own.held.extend(all.waiting.map(|waiting| (name, waiting)));
    }
    Ok(HostHealth {
        at_ms: std::time::UNIX_EPOCH
            .elapsed()
            .unwrap_or_default()
            .as_millis()
            .try_into()?,
        findings: findings?,
        wanted: tasks
            .into_iter()
            .map(|(name, tasks)| (name, tasks.desired_tasks))
            .collect(),
        ..own
    })
}
