//! Serves [`overlay_api::datapath`].

use std::time::Duration;

use anyhow::{Result, bail};
use axum::extract::State;
use axum::{Json, Router};
use overlay_agent::{Evidence, UplinkHookRequest, XdpLoss};
use overlay_api::datapath::{HookKind, TrialEnd, TrialStart, UplinkHook};
use tokio::time::Instant;

use super::ctx::Ctx;
use super::routing::post;
use super::self_test::{Doubts, Seen, test};
use super::server::{Answer, Body};

/// How long to wait for frames. Some cards reset their link for XDP, and a switch may block a new
/// link for half a minute.
const LINK_WAIT: Duration = Duration::from_secs(60);
/// Pause after a test that failed.
const PAUSE: Duration = Duration::from_millis(200);

pub(super) fn router() -> Router<Ctx> {
    Router::new()
        .route("/v1/datapath/try", post(try_hook))
        .route("/v1/datapath/end", post(end))
}

async fn try_hook(State(ctx): State<Ctx>, Body(ask): Body<TrialStart>) -> Answer<UplinkHook> {
    let hook = ctx.uplink_hook(UplinkHookRequest::Try(ask.hook)).await?;
    if let Err(lost) = wait_for_frames(&ctx).await? {
        let evidence = Evidence {
            // Losses with tcx say nothing about XDP.
            lost: (ask.hook == HookKind::Xdp).then_some(lost),
            ..Evidence::default()
        };
        end_with(&ctx, evidence).await?;
        return Err(anyhow::anyhow!("with {} on the uplink, {lost}", ask.hook).into());
    }
    Ok(Json(hook))
}

async fn end(State(ctx): State<Ctx>, Body(ask): Body<TrialEnd>) -> Answer<UplinkHook> {
    let evidence = Evidence {
        speed: ask.speed,
        ..Evidence::default()
    };
    Ok(Json(end_with(&ctx, evidence).await?))
}

async fn end_with(ctx: &Ctx, evidence: Evidence) -> Result<UplinkHook> {
    ctx.uplink_hook(UplinkHookRequest::End(evidence)).await
}

/// Waits until the uplink carries frames. Returns what it loses if it doesn't.
async fn wait_for_frames(ctx: &Ctx) -> Result<Result<(), XdpLoss>> {
    let begin = Instant::now();
    let mut doubts = Doubts::default();
    loop {
        let seen = test(ctx).await;
        if seen == Seen::Carries {
            return Ok(Ok(()));
        }
        if let Some(lost) = doubts.add(seen) {
            return Ok(Err(lost));
        }
        let alone = ctx.cluster.members().len() < 2;
        if alone || begin.elapsed() > LINK_WAIT {
            end_with(ctx, Evidence::default()).await?;
            bail!(
                "no other host answers, and without one XDP can't be tested: see 'overlay-dp vtep ls'"
            );
        }
        tokio::time::sleep(PAUSE).await;
    }
}
