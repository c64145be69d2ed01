//! Serves [`overlay_api::admin`].

use std::time::Duration;

use alphanumeric_sort::compare_str;
use anyhow::{Result, anyhow, bail};
use axum::Json;
use axum::extract::{Path, State};
use overlay_api::admin::{
    BackupInfo, ClusterInfo, EncryptionInfo, EncryptionRequest, HostAddresses, HostDetail,
    HostInfo, HostRemove, Role,
};
use overlay_api::findings::{Finding, hide_consequences};
use overlay_cluster::{Member, MemberState, RoleChange};
use overlay_core::cluster_state::OffsetRange;
use overlay_core::model::{HostId, Network, is_same_name};
use overlay_core::shell;
use tokio::time::{sleep, timeout};

use super::ctx::Ctx;
use super::recovery;
use super::server::{Answer, Body};
use super::{far_hosts, nat_traversal, quorum};

fn host_info(ctx: &Ctx, leader: Option<HostId>, member: &Member) -> HostInfo {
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
        vtep: ctx.cluster.display_addr(member.advertised),
        rtt_us: member.rtt.map(micros),
        this: member.me,
        version: member.version.clone(),
        outdated: member.is_outdated(),
        problems: Vec::new(),
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// Finds a member by its ID, or by its name if that is unique.
pub(super) fn find(ctx: &Ctx, text: &str) -> Result<Member> {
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

pub(super) async fn hosts(State(ctx): State<Ctx>) -> Answer<Vec<HostInfo>> {
    let leader = ctx.cluster.control_now().await.leader;
    let mut hosts = host_infos(&ctx, leader);
    fill_in(&ctx, &mut hosts).await?;
    Ok(Json(hosts))
}

/// Adds what this host's list of members doesn't have.
async fn fill_in(ctx: &Ctx, hosts: &mut [HostInfo]) -> Result<()> {
    far_hosts::fill_in(ctx, hosts).await;
    // The other findings would have this wait for managers that are frozen.
    let mut findings = ctx.findings().await?;
    hide_consequences(&mut findings);
    for finding in findings.into_iter().filter(Finding::is_fault) {
        if let Some(host) = hosts.iter_mut().find(|host| Some(host.id) == finding.host) {
            host.problems.push(finding.text());
        }
    }
    Ok(())
}

/// All hosts, sorted by name.
pub(super) fn host_infos(ctx: &Ctx, leader: Option<HostId>) -> Vec<HostInfo> {
    let members = ctx.cluster.members();
    let mut list: Vec<HostInfo> = members.iter().map(|m| host_info(ctx, leader, m)).collect();
    list.sort_by(|a, b| compare_str(&a.name, &b.name).then(a.id.cmp(&b.id)));
    list
}

pub(super) async fn host(State(ctx): State<Ctx>, Path(text): Path<String>) -> Answer<HostDetail> {
    let id = find(&ctx, &text)?.host.id;
    // This connects the two hosts, if they aren't.
    let certificate_end = ctx.cluster.certificate_end(id).await;
    let leader = ctx.cluster.control_now().await.leader;
    let member = find(&ctx, &id.to_string())?;
    let mut host = host_info(&ctx, leader, &member);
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

pub(super) async fn host_remove(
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
        // The advice below must not lead to the loss of the quorum.
        let leader = ctx.cluster.control().leader.filter(|_| member.host.manager);
        if let Some(quorum) = quorum::of_leader(&ctx, leader).await {
            let change = RoleChange::Demote(member.host.id);
            ctx.cluster.check_quorum(&quorum, change)?;
        }
        return Err(anyhow!(
            "{name} is up: run 'overlay-dp detach' there, or force it out with 'overlay-dp host rm \
             --force {}'",
            shell::quote(&text)
        )
        .into());
    }
    let info = host_info(&ctx, ctx.cluster.control().leader, &member);
    ctx.cluster.host_remove(member.host.id, ask.force).await?;
    Ok(Json(info))
}

pub(super) async fn role(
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
    if ask.manager && !is_alive_soon(&ctx, id).await {
        return Err(anyhow!("{name} is down: it can be promoted once it is up").into());
    }
    ctx.cluster.set_role(id, ask.manager, ask.force).await?;
    let leader = ctx.cluster.control().leader;
    Ok(Json(host_info(&ctx, leader, &find(&ctx, &id.to_string())?)))
}

/// Whether a host is alive, or turns out to be in a moment. One that has just restarted counts as
/// suspect or down until it has connected again.
async fn is_alive_soon(ctx: &Ctx, id: HostId) -> bool {
    const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
    const POLL_INTERVAL: Duration = Duration::from_millis(100);
    let is_alive = |member: &Member| member.host.id == id && member.state == MemberState::Alive;
    let wait = async {
        while !ctx.cluster.members().iter().any(is_alive) {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(CONNECT_TIMEOUT, wait).await.is_ok()
}

pub(super) async fn cluster(State(ctx): State<Ctx>) -> Answer<ClusterInfo> {
    Ok(Json(cluster_info(&ctx).await))
}

pub(super) async fn encryption(
    State(ctx): State<Ctx>,
    Body(EncryptionRequest { on }): Body<EncryptionRequest>,
) -> Answer<EncryptionInfo> {
    let switched = ctx.set_encrypt_all(on).await?;
    Ok(Json(EncryptionInfo { on, switched }))
}

/// Collects the managers' state.
pub(super) async fn cluster_info(ctx: &Ctx) -> ClusterInfo {
    let control = ctx.cluster.control_now().await;
    let hosts = host_infos(ctx, control.leader);
    let managers = Vec::from_iter(hosts.iter().filter(|host| host.manager).cloned());
    let (voters, broken, conflicts) = tokio::join!(
        quorum::of_leader(ctx, control.leader),
        quorum::broken_managers(ctx),
        recovery::conflicts(ctx)
    );
    let voters = voters.unwrap_or_default();
    let silent = managers.iter().filter(|it| voters.silent.contains(&it.id));
    let silent = silent.map(|manager| manager.name.clone()).collect();
    let able = broken.keys().fold(voters, |all, id| all.with(*id, false));
    // Two hosts may have the same name.
    let broken = managers.iter().filter_map(|HostInfo { id, name, .. }| {
        Some((format!("{name} ({id})"), broken.get(id)?.clone()))
    });
    let mismatches = ctx.cluster.mismatches().into_iter();
    ClusterInfo {
        leader: control.leader,
        quorum: control.quorum,
        may_fail: able.spare().unwrap_or(0),
        silent,
        problems: mismatches.map(|it| it.problem).collect(),
        backup: ctx.cluster.newest_backup().map(|it| BackupInfo {
            path: it.path,
            age_s: it.age.as_secs(),
        }),
        broken: broken.collect(),
        conflicts,
        encryption: ctx.cluster.state(|state| state.encrypts_all()),
        rotating_ca: ctx.cluster.is_rotating_ca(),
        nat_traversal: nat_traversal::info(ctx).await,
        last_recovery: recovery::last(ctx),
        version: control.version.to_string(),
        hosts: hosts.len(),
        networks: ctx.cluster.networks().len(),
        managers,
    }
}

pub(super) async fn backup(State(ctx): State<Ctx>) -> Result<Vec<u8>, super::server::ApiError> {
    Ok(ctx.cluster.backup().await?)
}
