//! Serves [`overlay_api::all_hosts`].

use std::time::Duration;

use alphanumeric_sort::compare_str;
use anyhow::{Context as _, Result, ensure};
use axum::Json;
use axum::extract::{Path, State};
use futures_util::{StreamExt as _, stream};
use overlay_agent::peer;
use overlay_api::admin::VerifyRequest;
use overlay_api::all_hosts::{HostFindings, ONLY_MANAGERS};
use overlay_api::findings::{Code, Finding};
use overlay_api::monitor::{DroppedFlows, MonitorRequest};
use overlay_cluster::{Member, MemberState};
use overlay_core::model::HostId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::ctx::Ctx;
use super::peers::{CONCURRENCY, Question};
use super::server::{Answer, Body};
use super::{admin, findings, monitor, report};

const VERSION: &str = env!("CARGO_PKG_VERSION");
/// How long a host may take. `verify` repeats its check for ten seconds while the host changes.
const TIMEOUT: Duration = Duration::from_secs(28);
/// How long a host may take to return its drops. After that time without a request, it stops collecting them.
const MONITOR_TIMEOUT: Duration = Duration::from_secs(3);

/// What a manager asks of a host.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Diagnosis {
    /// Returns its [`HostFindings`].
    Verify {
        /// Whether it also repairs.
        repair: bool,
    },
    /// Returns its [`DroppedFlows`].
    Monitor(MonitorRequest),
    /// Returns its part of a bug report, as a string.
    Report,
}

pub(super) async fn verify_all(
    State(ctx): State<Ctx>,
    Body(VerifyRequest { repair }): Body<VerifyRequest>,
) -> Answer<Vec<HostFindings>> {
    let ctx = &ctx;
    check_manager(ctx, ctx.cluster.me().id)?;
    let check = |member: Member| async move {
        let result = Diagnosis::Verify { repair }.request(ctx, &member).await;
        let found = result.unwrap_or_else(|error| HostFindings {
            version: member.version,
            unchecked: Some(format!("{error:#}")),
            ..HostFindings::default()
        });
        HostFindings {
            host: member.host.name,
            ..found
        }
    };
    let mut all: Vec<HostFindings> = stream::iter(ctx.cluster.members())
        .map(check)
        .buffer_unordered(CONCURRENCY)
        .collect()
        .await;
    all.sort_by(|one, other| compare_str(&one.host, &other.host));
    hide_dead_hosts(&mut all, ctx.cluster.members());
    Ok(Json(all))
}

/// A dead host's own entry says so, and the other hosts needn't repeat what follows from that.
fn hide_dead_hosts(all: &mut [HostFindings], members: Vec<Member>) {
    for Member { host, state, .. } in members {
        let is_unchecked =
            |entry: &HostFindings| entry.host == host.name && entry.unchecked.is_some();
        if state == MemberState::Alive || !all.iter().any(is_unchecked) {
            continue;
        }
        let is_hidden = |finding: &Finding| {
            let is_consequence = finding.code.kind().causes.contains(&Code::HostDown);
            finding.host == Some(host.id) && (finding.code == Code::HostDown || is_consequence)
        };
        for entry in &mut *all {
            entry.findings.retain(|finding| !is_hidden(finding));
            entry.warnings.retain(|finding| !is_hidden(finding));
        }
    }
}

pub(super) async fn monitor_host(
    State(ctx): State<Ctx>,
    Path(host): Path<String>,
    Body(request): Body<MonitorRequest>,
) -> Answer<DroppedFlows> {
    let member = admin::find(&ctx, &host)?;
    let flows = Diagnosis::Monitor(request).request(&ctx, &member).await?;
    Ok(Json(flows))
}

pub(super) async fn report_host(
    State(ctx): State<Ctx>,
    Path(host): Path<String>,
) -> Answer<String> {
    let member = admin::find(&ctx, &host)?;
    Ok(Json(Diagnosis::Report.request(&ctx, &member).await?))
}

impl Diagnosis {
    /// Carries the request of the host `from` out on this one.
    pub(super) async fn run(self, ctx: &Ctx, from: HostId) -> Result<Value> {
        check_manager(ctx, from)?;
        Ok(match self {
            Diagnosis::Verify { repair } => json!(findings::check_host(ctx, repair).await?),
            Diagnosis::Monitor(request) => json!(monitor::dropped_flows(ctx, request).await?),
            Diagnosis::Report => json!(report::collect(&ctx.instance, report::PEER_LIMIT).await),
        })
    }

    async fn request<T: DeserializeOwned>(self, ctx: &Ctx, member: &Member) -> Result<T> {
        let limit = if matches!(self, Diagnosis::Monitor(_)) {
            MONITOR_TIMEOUT
        } else {
            TIMEOUT
        };
        if member.me {
            let result = timeout(limit, self.run(ctx, member.host.id)).await.ok();
            let result = result.with_context(|| {
                format!("its agent has not finished within {} s", limit.as_secs())
            })?;
            return Ok(serde_json::from_value(result?)?);
        }
        ensure!(
            member.state != MemberState::Down,
            "the host or its agent is down, or UDP port {} is closed",
            member.host.gossip_port
        );
        let question = Question::Diagnosis(self);
        let response = peer::request(&ctx.cluster, member.host.id, &question, limit).await;
        match member.version.as_deref() {
            Some(version) if version != VERSION => {
                response.with_context(|| format!("release {version}"))
            }
            _ => response,
        }
    }
}

/// Fails unless that host may make this one's containers send packets. A worker may only use its own.
pub(super) fn check_may_send(ctx: &Ctx, requester: HostId) -> Result<()> {
    let me = ctx.cluster.me();
    ensure!(
        requester == me.id || check_manager(ctx, requester).is_ok(),
        "a worker can't make other hosts' containers send: run this on a manager, or on {}",
        me.name
    );
    Ok(())
}

/// Fails unless that host is a manager.
fn check_manager(ctx: &Ctx, host: HostId) -> Result<()> {
    ensure!(
        ctx.cluster
            .state(|state| state.host(host).is_some_and(|host| host.manager)),
        ONLY_MANAGERS
    );
    Ok(())
}
