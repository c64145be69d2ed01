//! Serves `cluster recover`, and collects the conflicts that call for it.

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use futures_util::future::join_all;
use overlay_agent::join_command;
use overlay_agent::peer;
use overlay_api::admin::{Conflict, RecoverRequest, Recovery};
use overlay_cluster::{Member, MemberState, RecoverOptions, RecoveryReport};

use super::ctx::Ctx;
use super::peers::Question;
use super::server::{Answer, Body};

/// Timeout for asking a manager for its conflicts.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn recover(
    State(ctx): State<Ctx>,
    Body(ask): Body<RecoverRequest>,
) -> Answer<Recovery> {
    let RecoverRequest { force, trust } = ask;
    let report = ctx.cluster.recover(RecoverOptions { force, trust }).await?;
    let mut recovery = shown(report, force);
    if recovery.done && recovery.new_ca {
        let token = ctx.cluster.token(false).await?.to_string();
        recovery.join_command = Some(join_command(&ctx.cluster, &ctx.cluster.me(), &token));
    }
    Ok(Json(recovery))
}

/// What the last recovery on this host has done.
pub(super) fn last(ctx: &Ctx) -> Option<Recovery> {
    Some(shown(ctx.cluster.last_recovery()?, true))
}

fn shown(report: RecoveryReport, is_forced: bool) -> Recovery {
    Recovery {
        needed: report.needed,
        done: report.needed && is_forced,
        new_ca: report.new_ca,
        join_command: None,
        managers: report.managers,
        demoted: report.demoted,
        taken_in: report.taken_in,
        brought_back: report.brought_back,
        dropped: report.dropped,
        unheard: report.unheard,
    }
}

/// The conflicts that this host has found as a manager.
pub(super) fn own_conflicts(ctx: &Ctx) -> Vec<Conflict> {
    let conflicts = ctx.cluster.conflicts().into_iter();
    let shown = conflicts.map(|conflict| Conflict {
        host: conflict.host,
        problem: conflict.problem,
        blocks: conflict.blocks,
    });
    shown.collect()
}

/// The conflicts that any manager has found, one for each host. Managers that don't answer in time
/// are left out.
pub(super) async fn conflicts(ctx: &Ctx) -> Vec<Conflict> {
    let mut managers = ctx.cluster.members();
    managers.retain(|it| it.host.manager && !it.me && it.state != MemberState::Down);
    let asked = managers.iter().map(|Member { host, .. }| async move {
        let asked = peer::request(&ctx.cluster, host.id, &Question::Conflicts, QUERY_TIMEOUT);
        asked.await.unwrap_or_default()
    });
    let others: Vec<Vec<Conflict>> = join_all(asked).await;
    let mut all = own_conflicts(ctx);
    all.extend(others.into_iter().flatten());
    all.sort_by(|a, b| alphanumeric_sort::compare_str(&a.host, &b.host));
    all.dedup_by(|a, b| a.host == b.host);
    all
}
