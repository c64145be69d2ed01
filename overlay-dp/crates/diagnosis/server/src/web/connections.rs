//! Who connects to whom: from all hosts' records of audit mode, and where policies are enforced, from these.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Result;
use overlay_agent::AuditRecord;
use overlay_core::model::Vni;
use overlay_core::policy::{Connection, PolicyAction, PolicyRule, Selector, suggest};
use serde::Serialize;

use crate::ctx::Ctx;
use crate::peers::{Question, ask_all};
use crate::policies::others::container_policies;

/// How long the page waits for a host.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The response to `GET /api/connections`.
#[derive(Default, Serialize)]
pub struct Connections {
    edges: Vec<Edge>,
    /// Why some may be missing.
    incomplete: BTreeSet<String>,
    /// Whether a host has not answered.
    lacks_hosts: bool,
}

/// A kind of connection.
#[derive(Serialize)]
struct Edge {
    network: String,
    from: Selector,
    to: Selector,
    /// Such as `tcp 80`.
    traffic: String,
    /// Whether it passes, and would do so if all policies were enforced.
    allowed: bool,
    /// Whether enforced policies decide that. Otherwise audit mode has recorded it, and drops nothing.
    enforced: bool,
}

impl Edge {
    fn new(network: String, rule: PolicyRule, (allowed, enforced): (bool, bool)) -> Edge {
        Edge {
            network,
            traffic: rule.traffic(),
            from: rule.from,
            to: rule.to,
            allowed,
            enforced,
        }
    }
}

/// Asks all hosts, and evaluates their records with the current policies.
pub async fn gather(ctx: &Ctx) -> Result<Connections> {
    let mut all = Connections::default();
    let mut seen = BTreeMap::<_, BTreeSet<Connection>>::new();
    let mut hosts = ask_all::<Vec<(Vni, AuditRecord)>>(ctx, &Question::AuditRecords, TIMEOUT).await;
    hosts.push((ctx.cluster.me().name, ctx.audit_records().await));
    for (host, records) in hosts {
        if let Err(error) = &records {
            all.incomplete.insert(format!("{host}: {error:#}"));
            all.lacks_hosts = true;
        }
        for (vni, AuditRecord { connections, gaps }) in records.unwrap_or_default() {
            seen.entry(vni).or_default().extend(connections);
            all.incomplete
                .extend(gaps.iter().map(|gap| format!("{host}: {gap}")));
        }
    }
    let labels = match container_policies(ctx).await {
        Ok(policies) => policies.labels,
        Err(error) if seen.is_empty() => {
            all.incomplete.insert(format!("{error:#}"));
            Vec::new()
        }
        Err(error) => return Err(error),
    };
    let mut rules = Vec::from_iter(labels.iter().map(|label| (label.vni, label.rule.clone())));
    ctx.cluster.state(|state| {
        for policy in state.policies() {
            rules.push((policy.vni, policy.rule.clone()));
        }
    });
    // Enforced policies record nothing, so the picture shows what they allow and deny.
    for (vni, rule) in rules.iter().filter(|(_, rule)| !rule.audit) {
        let verdict = (rule.action == PolicyAction::Allow, true);
        let edge = Edge::new(ctx.network_name(*vni), rule.clone(), verdict);
        all.edges.push(edge);
    }
    for (vni, connections) in seen {
        let own = rules
            .iter()
            .filter(|(other, _)| *other == vni)
            .map(|(_, rule)| rule.clone());
        all.edges
            .extend(edges(ctx, vni, connections, own.collect()).await);
    }
    Ok(all)
}

async fn edges(
    ctx: &Ctx,
    vni: Vni,
    mut connections: BTreeSet<Connection>,
    rules: Vec<PolicyRule>,
) -> Vec<Edge> {
    let default = ctx.cluster.state(|state| state.default_action(vni));
    let (network, endpoints) = (ctx.network_name(vni), ctx.cluster.look_up(vni).await);
    let endpoints = Vec::from_iter(endpoints.iter().map(|(_, endpoint)| endpoint));
    // Under a policy for DNS names, the agent sends these queries itself.
    let has_names = |subject: &Selector| {
        rules.iter().any(|rule| {
            rule.domain().is_some() && [subject, &Selector::Any].contains(&rule.subject())
        })
    };
    connections.retain(|connection| !(connection.is_for_lookups && has_names(&connection.subject)));
    let mut by_verdict = BTreeMap::<_, Vec<_>>::new();
    for connection in connections {
        let is_denied = connection.is_denied(&rules, default, &endpoints);
        let allowed = !is_denied && connection.would_pass(&rules, default, &endpoints);
        let same = by_verdict.entry((allowed, is_denied)).or_default();
        same.push(connection);
    }
    let mut edges = Vec::new();
    for (verdict, connections) in by_verdict {
        for connection in suggest(connections) {
            edges.push(Edge::new(network.clone(), connection.rule(), verdict));
        }
    }
    edges
}
