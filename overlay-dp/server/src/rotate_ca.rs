//! Replaces the cluster's CA while it runs. Each step begins when all hosts have confirmed the one
//! before.

use anyhow::{Context as _, Result, ensure};
use axum::extract::State;
use axum::{Json, Router};
use overlay_agent::peer;
use overlay_api::tokens::RotatedCa;
use overlay_core::cluster_state::CaStep;
use overlay_core::model::HostId;

use super::confirm::{check_hosts, confirm};
use super::ctx::Ctx;
use super::peers::Question;
use super::routing::post;
use super::server::Answer;

pub(super) fn router() -> Router<Ctx> {
    Router::new().route("/v1/cluster/rotate-ca", post(rotate))
}

/// Whether two CAs are trusted.
pub(super) fn is_incomplete(ctx: &Ctx) -> bool {
    ctx.cluster.wanted_cas().len() > 1 || ctx.cluster.own_cas().len() > 1
}

async fn rotate(State(ctx): State<Ctx>) -> Answer<RotatedCa> {
    let next = ctx.cluster.next_ca_step().await?;
    check_hosts(&ctx.cluster.members())?;
    // A manager that was removed since an interrupted rotation began knows that CA too, so a whole
    // one follows.
    let rest: &[CaStep] = match next {
        CaStep::Trust => &[],
        CaStep::Issue => &[CaStep::Issue, CaStep::Retire],
        CaStep::Retire => &[CaStep::Retire],
    };
    const HALFWAY: &str = "the old CA may still be trusted: run this command again";
    for step in rest
        .iter()
        .chain(&[CaStep::Trust, CaStep::Issue, CaStep::Retire])
    {
        let confirmed = confirmed_cas(&ctx).await.context(HALFWAY)?;
        ctx.cluster.rotate_ca(*step, &confirmed).await?;
    }
    let confirmed = confirmed_cas(&ctx).await.context(HALFWAY)?;
    Ok(Json(RotatedCa {
        fingerprint: confirmed.into_iter().next().unwrap_or_default(),
        hosts: ctx.cluster.members().len(),
    }))
}

/// Waits until all hosts use the CAs that the cluster state names, and returns those.
async fn confirmed_cas(ctx: &Ctx) -> Result<Vec<String>> {
    let wanted = ctx.cluster.wanted_cas();
    if wanted.is_empty() {
        return Ok(wanted);
    }
    let ask = async |host: HostId| match host == ctx.cluster.me().id {
        true => uses(ctx, &wanted),
        false => {
            let question = Question::Cas(wanted.clone());
            peer::ask(&ctx.cluster, host, &question, peer::TIMEOUT).await
        }
    };
    let hosts = || {
        ctx.cluster
            .state(|state| state.hosts().map(|host| host.id).collect())
    };
    confirm(ctx, hosts, ask).await?;
    Ok(wanted)
}

/// Checks that this host has a certificate of the first of these CAs, and trusts just them.
pub(super) fn uses(ctx: &Ctx, cas: &[String]) -> Result<()> {
    ensure!(
        ctx.cluster.own_cas() == cas,
        "it has not followed the last step: see its log"
    );
    Ok(())
}

/// Replaces the keys of encrypted traffic whenever a CA is retired. Someone with its key may have
/// posed as a host to get them.
pub(super) async fn replace_keys(ctx: Ctx) {
    let mut retirements = ctx.cluster.retirements();
    while retirements.changed().await.is_ok() {
        ctx.keys.rotate();
    }
}
