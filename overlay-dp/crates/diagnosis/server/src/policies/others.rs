//! What only each host knows: the policies in its containers' labels, and what it has seen in audit mode.

use std::time::Duration;

use anyhow::Result;
use overlay_agent::{AuditRecord, ContainerPolicies, peer};
use overlay_api::policies::Suggestions;
use overlay_core::model::Network;
use overlay_core::policy::suggest;

use crate::ctx::Ctx;
use crate::peers::{Question, ask_all};

/// How long a list of policies waits for a host.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// Merges what all hosts that answer know of their containers. Sorts the labels by name.
pub async fn container_policies(ctx: &Ctx) -> Result<ContainerPolicies> {
    let mut merged = ctx.container_policies().await?;
    let others =
        ask_all::<ContainerPolicies>(ctx, &Question::ContainerPolicies, LIST_TIMEOUT).await;
    for other in others.into_iter().filter_map(|(_, response)| response.ok()) {
        merged.labels.extend(other.labels);
        merged.unfiltered_networks.extend(other.unfiltered_networks);
    }
    let all = &mut merged.labels;
    // During an update, the tasks of a service may have different labels.
    all.sort_by_cached_key(|it| {
        (
            it.name.clone(),
            it.vni,
            serde_json::to_string(&it.rule).ok(),
        )
    });
    all.dedup_by(|a, b| (&a.name, a.vni, &a.rule) == (&b.name, b.vni, &b.rule));
    Ok(merged)
}

/// Merges the records of all hosts. With `reset`, they forget them.
pub async fn suggestions(ctx: &Ctx, network: Network, reset: bool) -> Result<Suggestions> {
    let question = Question::Audited(network.name.clone(), reset);
    let own = ctx.audit_record(network.clone(), reset).await?;
    let mut records = ask_all::<AuditRecord>(ctx, &question, peer::TIMEOUT).await;
    records.push((ctx.cluster.me().name, Ok(own)));
    let (mut seen, mut incomplete) = (Vec::new(), Vec::new());
    for (host, record) in records {
        let record = record.map_err(|error| incomplete.push(format!("{host}: {error:#}")));
        let AuditRecord { connections, gaps } = record.unwrap_or_default();
        seen.extend(connections);
        incomplete.extend(gaps.into_iter().map(|gap| format!("{host}: {gap}")));
    }
    incomplete.sort();
    Ok(Suggestions {
        network: network.name,
        policies: suggest(seen),
        incomplete,
    })
}
