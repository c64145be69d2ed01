//! What only each host knows: the policies in its containers' labels, and what it has seen in audit mode.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::{StreamExt as _, stream};
use overlay_agent::{AuditRecord, peer};
use overlay_api::policies::{PolicyInfo, Suggestions};
use overlay_cluster::{Member, MemberState};
use overlay_core::model::Network;
use overlay_core::policy::suggest;
use serde::de::DeserializeOwned;

use crate::ctx::Ctx;
use crate::peers::Question;

/// How many hosts are asked at a time.
const CONCURRENCY: usize = 64;
/// How long a list of policies waits for a host.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// The policies in the labels of the containers on all hosts that answer, by name.
pub async fn label_policies(ctx: &Ctx) -> Result<Vec<PolicyInfo>> {
    let mut all = ctx.label_policies().await?;
    let others = ask_all::<Vec<PolicyInfo>>(ctx, Question::LabelPolicies, LIST_TIMEOUT).await;
    all.extend(others.into_iter().filter_map(|(_, it)| it.ok()).flatten());
    // During an update, the tasks of a service may have different labels.
    all.sort_by_cached_key(|it| {
        (
            it.name.clone(),
            it.vni,
            serde_json::to_string(&it.rule).ok(),
        )
    });
    all.dedup_by(|a, b| (&a.name, a.vni, &a.rule) == (&b.name, b.vni, &b.rule));
    Ok(all)
}

/// The names of policies, each with a network of another driver that one of its containers is on.
pub async fn unfiltered_networks(ctx: &Ctx) -> Result<BTreeSet<(String, String)>> {
    let mut all = ctx.unfiltered_networks().await?;
    for (_, response) in ask_all(ctx, Question::UnfilteredNetworks, LIST_TIMEOUT).await {
        all.append(&mut response.unwrap_or_default());
    }
    Ok(all)
}

/// Merges the records of all hosts. With `reset`, they forget them.
pub async fn suggestions(ctx: &Ctx, network: Network, reset: bool) -> Result<Suggestions> {
    let question = Question::Audited(network.name.clone(), reset);
    let own = ctx.audit_record(network.clone(), reset).await?;
    let mut records = ask_all::<AuditRecord>(ctx, question, peer::TIMEOUT).await;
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

/// The responses of all other hosts, with their names.
async fn ask_all<T: DeserializeOwned>(
    ctx: &Ctx,
    question: Question,
    timeout: Duration,
) -> Vec<(String, Result<T>)> {
    let question = &question;
    let ask = |member: Member| async move {
        let asking = async {
            ensure!(
                matches!(member.state, MemberState::Alive | MemberState::Suspect),
                "it is down"
            );
            peer::request(&ctx.cluster, member.host.id, question, timeout).await
        };
        (member.host.name.clone(), asking.await)
    };
    let mut others = ctx.cluster.members();
    others.retain(|it| !it.me);
    stream::iter(others)
        .map(ask)
        .buffer_unordered(CONCURRENCY)
        .collect()
        .await
}
