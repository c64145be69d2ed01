//! Serves [`overlay_api::policies`].

pub(super) mod others;

use anyhow::{Context as _, Result, anyhow, ensure};
use axum::extract::{Path, State};
use axum::{Json, Router};
use overlay_api::policies::{
    DefaultInfo, PolicyAdd, PolicyDefault, PolicyInfo, PolicyOwner, Suggestions,
};
use overlay_core::cluster_state::{ClusterState, PolicySpec};
use overlay_core::model::{Endpoint, Network, Vni, is_same_name};
use overlay_core::policy::{DefaultAction, Policy, PolicyRule, Selector};

use super::ctx::Ctx;
use super::existing::{self, IfNotExists};
use super::routing::{delete, get, post};
use super::server::{Answer, Body};

pub(super) fn router() -> Router<Ctx> {
    Router::new()
        .route("/v1/policies", get(policies).merge(post(add)))
        .route("/v1/policies/{name}", get(policy).merge(delete(remove)))
        .route(
            "/v1/policy-defaults",
            get(defaults).merge(post(set_default)),
        )
        .route(
            "/v1/networks/{name}/audit",
            get(suggestions).merge(delete(reset)),
        )
}

fn info(ctx: &Ctx, policy: Policy) -> PolicyInfo {
    let Policy { name, vni, rule } = policy;
    PolicyInfo {
        name,
        network: ctx.network_name(vni),
        vni,
        rule,
        owner: None,
        unfiltered_networks: Vec::new(),
        waiting: false,
    }
}

/// The policies that wait for a network.
fn waiting_policies(state: &ClusterState) -> Vec<PolicyInfo> {
    let all = state.waiting().flat_map(|(network, waiting)| {
        waiting.policies.iter().map(|(name, rule)| PolicyInfo {
            name: name.clone(),
            network: network.clone(),
            vni: waiting.vni,
            rule: rule.clone(),
            owner: None,
            unfiltered_networks: Vec::new(),
            waiting: true,
        })
    });
    all.collect()
}

/// The policy of this name; one that is not known here yet is asked of a manager.
async fn find(ctx: &Ctx, name: &str) -> Result<PolicyInfo> {
    let known = || {
        let active = ctx.cluster.state(|state| state.policy(name).cloned());
        active.map(|policy| info(ctx, policy)).or_else(|| {
            let mut waiting = ctx.cluster.state(waiting_policies).into_iter();
            waiting.find(|policy| policy.name == name)
        })
    };
    if known().is_none() {
        let mut of_labels = others::container_policies(ctx).await?.labels.into_iter();
        if let Some(policy) = of_labels.find(|it| it.name == name) {
            return Ok(policy);
        }
        ctx.cluster.refresh().await?;
    }
    known().ok_or_else(|| anyhow!("no policy '{name}': see 'overlay-dp policy ls'"))
}

async fn policies(State(ctx): State<Ctx>) -> Answer<Vec<PolicyInfo>> {
    let all: Vec<Policy> = ctx
        .cluster
        .state(|state| state.policies().cloned().collect());
    let all = all.into_iter().map(|p| info(&ctx, p));
    let of_containers = others::container_policies(&ctx).await?;
    let mut all = Vec::from_iter(all.chain(of_containers.labels));
    for policy in &mut all {
        let networks = of_containers
            .unfiltered_networks
            .range((policy.name.clone(), String::new())..)
            .take_while(|(name, _)| *name == policy.name);
        policy.unfiltered_networks = networks.map(|(_, network)| network.clone()).collect();
    }
    all.extend(ctx.cluster.state(waiting_policies));
    Ok(Json(all))
}

/// # Errors
/// When a name in the rule is nobody's on the network: most likely it is misspelt.
async fn check_names(ctx: &Ctx, network: &Network, rule: &PolicyRule) -> Result<()> {
    if !rule.to.names_containers() && !rule.from.names_containers() {
        return Ok(());
    }
    let endpoints = ctx.cluster.look_up(network.vni).await;
    let has = |is: &dyn Fn(&Endpoint) -> bool| endpoints.iter().any(|(_, endpoint)| is(endpoint));
    let is_made = |name: &str| {
        let is_there = |state: &ClusterState| state.service_on(network.vni, name).is_some();
        ctx.cluster.state(is_there)
    };
    for who in [&rule.to, &rule.from] {
        let found = match who {
            Selector::Service(name) => has(&|it| it.is_task_of(name)) || is_made(name),
            Selector::Container(name) => has(&|it| is_same_name(&it.name, name) && !it.router),
            Selector::Stack(name) => has(&|it| it.stack.may_be(name) && !it.router),
            _ => true,
        };
        ensure!(
            found,
            "there is no {who} on '{}': see 'overlay-dp container ls', or use --force if it will \
             be created later",
            network.name
        );
    }
    Ok(())
}

async fn add(
    State(ctx): State<Ctx>,
    repeat: IfNotExists,
    Body(ask): Body<PolicyAdd>,
) -> Answer<PolicyInfo> {
    let find = || existing::policy(&ctx, &ask);
    let policy = repeat.or_create(find, add_new(&ctx, ask.clone())).await?;
    enforce(&ctx, policy.vni).await?;
    Ok(Json(info(&ctx, policy)))
}

/// Waits until a change of a network's policies holds for this host's containers.
async fn enforce(ctx: &Ctx, vni: Vni) -> Result<()> {
    let failure = "the change is saved in the cluster, but this host does not enforce it yet (the \
                   agent keeps trying)";
    ctx.enforce_policies(vni).await.context(failure)
}

async fn add_new(ctx: &Ctx, ask: PolicyAdd) -> Result<Policy> {
    ask.rule.check()?;
    let network = ctx.network(&ask.network).await?;
    if !ask.force {
        check_names(ctx, &network, &ask.rule).await?;
    }
    let new = Policy {
        name: ask.name,
        vni: network.vni,
        rule: ask.rule,
    };
    let spec = PolicySpec {
        unlimited: !ctx.cluster.state(|it| it.old_hosts_have_room_for(&new)),
        name: new.name,
        network: network.name,
        rule: new.rule,
    };
    Ok(ctx.cluster.policy_add(spec).await?)
}

async fn policy(State(ctx): State<Ctx>, Path(name): Path<String>) -> Answer<PolicyInfo> {
    Ok(Json(find(&ctx, &name).await?))
}

async fn remove(State(ctx): State<Ctx>, Path(name): Path<String>) -> Answer<PolicyInfo> {
    let policy = find(&ctx, &name).await?;
    if let Some(owner) = &policy.owner {
        return Err(anyhow!("policy '{name}' {}", where_to_remove(owner)).into());
    }
    ctx.cluster.policy_remove(&name).await?;
    if !policy.waiting {
        enforce(&ctx, policy.vni).await?;
    }
    Ok(Json(policy))
}

fn where_to_remove(PolicyOwner { label, of, stack }: &PolicyOwner) -> String {
    let remedy = match stack {
        Some(stack) => format!(
            "remove the label from the file of '{}', and deploy it again",
            stack.escape_debug()
        ),
        None => "update or recreate the service or container without the label".to_owned(),
    };
    format!("is the label {label} of {of}: {remedy}")
}

async fn suggestions(State(ctx): State<Ctx>, Path(name): Path<String>) -> Answer<Suggestions> {
    let network = ctx.network(&name).await?;
    Ok(Json(others::suggestions(&ctx, network, false).await?))
}

async fn reset(State(ctx): State<Ctx>, Path(name): Path<String>) -> Answer<Suggestions> {
    let network = ctx.network(&name).await?;
    Ok(Json(others::suggestions(&ctx, network, true).await?))
}

async fn defaults(State(ctx): State<Ctx>) -> Answer<Vec<DefaultInfo>> {
    let all = ctx.cluster.state(|state| {
        let active = state
            .networks()
            .map(|network| default_info(&network.name, state.default_action(network.vni), false));
        let waiting = state
            .waiting()
            .map(|(name, waiting)| default_info(name, waiting.default, true));
        active.chain(waiting).collect()
    });
    Ok(Json(all))
}

fn default_info(network: &str, action: DefaultAction, waiting: bool) -> DefaultInfo {
    let network = network.to_owned();
    let default = PolicyDefault { network, action };
    DefaultInfo { default, waiting }
}

async fn set_default(
    State(ctx): State<Ctx>,
    Body(ask): Body<PolicyDefault>,
) -> Answer<DefaultInfo> {
    let (name, vni) = match ctx.network(&ask.network).await {
        Ok(network) => (network.name, Some(network.vni)),
        Err(error) => {
            let removed = |state: &ClusterState| Some(state.waiting_for(&ask.network)?.0.clone());
            (ctx.cluster.state(removed).ok_or(error)?, None)
        }
    };
    ctx.cluster.policy_default(&name, ask.action).await?;
    if let Some(vni) = vni {
        enforce(&ctx, vni).await?;
    }
    Ok(Json(default_info(&name, ask.action, vni.is_none())))
}
