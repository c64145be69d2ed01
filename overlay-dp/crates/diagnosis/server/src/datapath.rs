//! Serves [`overlay_api::datapath`].

use axum::Json;
use axum::extract::State;
use overlay_api::datapath::{TrialEnd, TrialStart, UplinkHook};

use super::ctx::Ctx;
use super::server::{Answer, Body};

pub(super) async fn start(
    State(ctx): State<Ctx>,
    Body(trial): Body<TrialStart>,
) -> Answer<UplinkHook> {
    Ok(Json(ctx.start_hook_trial(trial.hook).await?))
}

pub(super) async fn end(State(ctx): State<Ctx>, Body(trial): Body<TrialEnd>) -> Answer<UplinkHook> {
    Ok(Json(ctx.end_hook_trial(trial.speed).await?))
}
