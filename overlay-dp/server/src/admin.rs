//! Serves [`overlay_api::admin`].

use std::collections::BTreeMap;
use std::time::Duration;

use alphanumeric_sort::compare_str;
use anyhow::{Result, anyhow, bail};
use axum::extract::{Path, State};
use axum::{Json, Router};
use futures_util::future::join_all;
use overlay_agent::peer;
use overlay_api::admin::{
    ClusterInfo, Finding, HostAddresses, HostDetail, HostInfo, HostRemove, Role, VerifyRequest,
};
use overlay_cluster::{Member, MemberState};
use overlay_core::cluster_state::OffsetRange;
use overlay_core::model::{HostId, Network, is_same_name};

use super::ctx::Ctx;
use super::peers::Question;
use super::recovery;
use super::routing::{delete, get, post};
use super::server::{Answer, Body};
use super::{far_hosts, nat_traversal, rotate_ca, tokens};

/// Timeout for asking a manager whether it can store changes.
const STORAGE_PATIENCE: Duration = Duration::from_secs(1);

pub(super) fn router() -> Router<Ctx> {
    Router::new()
        .route("/v1/hosts", get(hosts))
        .route("/v1/hosts/{host}", get(host).merge(delete(host_remove)))
        .route("/v1/hosts/{host}/role", post(role))
        .route("/v1/cluster", get(cluster))
        .route("/v1/cluster/backup", get(backup))
        .route("/v1/verify", post(verify))
        .merge(nat_traversal::router())
        .merge(recovery::router())
        .merge(rotate_ca::router())
        .merge(tokens::router())
}

fn host_info(leader: Option<HostId>, member: &Member) -> HostInfo {
    let state = match member.state {
        MemberState::Alive => "alive",
        MemberState::Suspect => "suspect",
        MemberState::Down => "down",
    };
    HostInfo {
        id: member.host.id,
        name: member.host.name.clone(),
        manager: member.host.manager,
        leader: leader == Some(member.host.id),
        state: state.to_owned(),
        vtep: member.advertised,
        rtt_us: member.rtt.map(micros),
        this: member.me,
        version: member.version.clone(),
        outdated: member.outdated,
        problems: Vec::new(),
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// Finds a member by its ID, or by its name if that is unique.
fn find(ctx: &Ctx, text: &str) -> Result<Member> {
    let members = ctx.cluster.members();
    let by_id = text.parse::<HostId>().ok();
    if let Some(member) = members.iter().find(|m| Some(m.host.id) == by_id) {
        return Ok(member.clone());
    }
    // Two hosts may have names that differ only in case.
    let is_exact = members.iter().any(|m| m.host.name == text);
    let is_named = |name: &str| name == text || !is_exact && is_same_name(name, text);
    let mut named = members.into_iter().filter(|m| is_named(&m.host.name));
    match (named.next(), named.next()) {
        (Some(member), None) => Ok(member),
        (Some(_), Some(_)) => {
            bail!("several hosts are called '{text}': use the id that 'overlay-dp host ls' shows")
        }
        (None, _) => bail!("no host '{text}': see 'overlay-dp host ls'"),
    }
}

async fn hosts(State(ctx): State<Ctx>) -> Answer<Vec<HostInfo>> {
    let leader = ctx.cluster.control_now().await.leader;
    let mut hosts = host_infos(&ctx, leader);
    fill_in(&ctx, &mut hosts).await?;
    Ok(Json(hosts))
}

/// Adds what this host's list of members doesn't have.
async fn fill_in(ctx: &Ctx, hosts: &mut [HostInfo]) -> Result<()> {
    far_hosts::fill_in(ctx, hosts).await;
    for (id, problem) in ctx.problems().await? {
        if let Some(host) = hosts.iter_mut().find(|host| host.id == id) {
            host.problems.push(problem);
        }
    }
    Ok(())
}

/// All hosts, sorted by name.
pub(super) fn host_infos(ctx: &Ctx, leader: Option<HostId>) -> Vec<HostInfo> {
    let members = ctx.cluster.members();
    let mut list: Vec<HostInfo> = members.iter().map(|m| host_info(leader, m)).collect();
    list.sort_by(|a, b| compare_str(&a.name, &b.name).then(a.id.cmp(&b.id)));
    list
}

async fn host(State(ctx): State<Ctx>, Path(text): Path<String>) -> Answer<HostDetail> {
    let id = find(&ctx, &text)?.host.id;
    // This connects the two hosts, if they aren't.
    let certificate_end = ctx.cluster.certificate_end(id).await;
    let leader = ctx.cluster.control_now().await.leader;
    let member = find(&ctx, &id.to_string())?;
    let mut host = host_info(leader, &member);
    fill_in(&ctx, std::slice::from_mut(&mut host)).await?;
    let mut addresses = Vec::new();
    let mut containers = Vec::new();
    for network in ctx.cluster.networks() {
        let ranges = ctx.cluster.state(|state| state.granted(id, network.vni));
        if ranges.is_empty() {
            continue;
        }
        addresses.push(held(&network, &ranges));
        let all = ctx.containers_of(&network).await?;
        containers.extend(all.into_iter().filter(|c| c.host == id));
    }
    Ok(Json(HostDetail {
        host,
        data_port: member.host.data_port,
        esp_port: member.host.esp_port,
        control_port: member.host.control_port,
        gossip_port: member.host.gossip_port,
        certificate_end,
        addresses,
        containers,
    }))
}

fn held(network: &Network, ranges: &[OffsetRange]) -> HostAddresses {
    let text = |offset| {
        let first = network.address_at(offset).into_iter().next();
        first.map_or_else(|| format!("#{offset}"), |ip| ip.to_string())
    };
    let leased = ranges.iter().map(|range| match range.first == range.last {
        true => text(range.first),
        false => format!("{}-{}", text(range.first), text(range.last)),
    });
    HostAddresses {
        network: network.name.clone(),
        leased: leased.collect(),
        count: ranges
            .iter()
            .map(|range| u64::from(range.last - range.first) + 1)
            .sum(),
    }
}

async fn host_remove(
    State(ctx): State<Ctx>,
    Path(text): Path<String>,
    Body(ask): Body<HostRemove>,
) -> Answer<HostInfo> {
    let member = find(&ctx, &text)?;
    let name = &member.host.name;
    if member.me {
        return Err(
            anyhow!("{name} is this host: use 'overlay-dp detach' to leave the cluster").into(),
        );
    }
    if member.state == MemberState::Alive && !ask.force {
        return Err(anyhow!(
            "{name} is up: run 'overlay-dp detach' there, or force it out with 'overlay-dp host rm \
             --force {text}'"
        )
        .into());
    }
    let info = host_info(ctx.cluster.control().leader, &member);
    ctx.cluster.host_remove(member.host.id, ask.force).await?;
    Ok(Json(info))
}

async fn role(
    State(ctx): State<Ctx>,
    Path(text): Path<String>,
    Body(ask): Body<Role>,
) -> Answer<HostInfo> {
    let member = find(&ctx, &text)?;
    let (name, id) = (&member.host.name, member.host.id);
    if member.host.manager == ask.manager {
        let role = if ask.manager { "manager" } else { "worker" };
        return Err(anyhow!("{name} is already a {role}").into());
    }
    if ask.manager && member.state != MemberState::Alive {
        return Err(anyhow!("{name} is down: it can be promoted once it is up").into());
    }
    ctx.cluster.set_role(id, ask.manager, ask.force).await?;
    let leader = ctx.cluster.control().leader;
    Ok(Json(host_info(leader, &find(&ctx, &id.to_string())?)))
}

async fn cluster(State(ctx): State<Ctx>) -> Answer<ClusterInfo> {
    Ok(Json(cluster_info(&ctx).await))
}

/// Collects the managers' state.
pub(super) async fn cluster_info(ctx: &Ctx) -> ClusterInfo {
    let control = ctx.cluster.control_now().await;
    let members = ctx.cluster.members();
    let managers = members.iter().filter(|m| m.host.manager);
    let mut managers: Vec<HostInfo> = managers.map(|m| host_info(control.leader, m)).collect();
    managers.sort_by(|a, b| compare_str(&a.name, &b.name).then(a.id.cmp(&b.id)));
    let broken = broken_managers(ctx).await;
    let conflicts = recovery::conflicts(ctx).await;
    let down = managers.iter().filter(|m| m.state == "down").count();
    let able = managers.len().saturating_sub(down + broken.len());
    ClusterInfo {
        leader: control.leader,
        quorum: control.quorum,
        may_fail: able.saturating_sub(managers.len() / 2 + 1),
        broken,
        conflicts,
        rotating_ca: rotate_ca::is_incomplete(ctx),
        nat_traversal: nat_traversal::info(ctx),
        last_recovery: recovery::last(ctx),
        version: control.version.to_string(),
        hosts: members.len(),
        networks: ctx.cluster.networks().len(),
        managers,
    }
}

/// Managers that can't store changes, with the reason. One that doesn't answer in time counts as able to, and those
/// that are down aren't asked.
async fn broken_managers(ctx: &Ctx) -> BTreeMap<String, String> {
    let mut managers = ctx.cluster.members();
    managers.retain(|member| member.host.manager && member.state != MemberState::Down);
    let all = managers.iter().map(|Member { host, me, .. }| async move {
        let problem = match me {
            true => ctx.cluster.storage_problem(),
            false => {
                let asked = peer::ask(&ctx.cluster, host.id, &Question::Storage, STORAGE_PATIENCE);
                asked.await.unwrap_or_default()
            }
        };
        // Two hosts may have the same name.
        Some((format!("{} ({})", host.name, host.id), problem?))
    });
    join_all(all).await.into_iter().flatten().collect()
}

async fn backup(State(ctx): State<Ctx>) -> Result<Vec<u8>, super::server::ApiError> {
    Ok(ctx.cluster.backup().await?)
}

async fn verify(State(ctx): State<Ctx>, Body(ask): Body<VerifyRequest>) -> Answer<Vec<Finding>> {
    // Verify against the latest cluster state. If no manager answers, this host's copy has to do.
    let asked = ctx.cluster.refresh().await;
    let mut found = ctx.verify(ask.repair).await?;
    found.extend(asked.err().map(|error| Finding {
        place: "facts".to_owned(),
        subject: "managers".to_owned(),
        problem: error.to_string(),
        repaired: false,
    }));
    let broken = broken_managers(&ctx).await;
    found.extend(broken.into_iter().map(|(name, problem)| Finding {
        place: "cluster".to_owned(),
        subject: format!("manager {name}"),
        problem: format!("can't store changes, so it does not count: {problem}"),
        repaired: false,
    }));
    let conflicts = recovery::conflicts(&ctx).await;
    found.extend(conflicts.into_iter().map(|conflict| Finding {
        place: "cluster".to_owned(),
        subject: format!("host {}", conflict.host),
        problem: conflict.problem,
        repaired: false,
    }));
    found.extend(rotate_ca::is_incomplete(&ctx).then(|| Finding {
        place: "cluster".to_owned(),
        subject: "CA".to_owned(),
        problem: "its rotation is not complete, so the old one is still trusted: run 'overlay-dp cluster \
                  rotate-ca' again"
            .to_owned(),
        repaired: false,
    }));
    let swarm = ctx.docker.iter().flat_map(|it| it.swarm_problems());
    found.extend(swarm.filter(|it| it.is_fault).map(|problem| Finding {
        place: "docker".to_owned(),
        subject: "Swarm".to_owned(),
        problem: problem.text,
        repaired: false,
    }));
    Ok(Json(found))
}
