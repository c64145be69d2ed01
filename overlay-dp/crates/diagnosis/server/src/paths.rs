//! Serves [`overlay_api::paths`].

use axum::Json;
use axum::extract::State;
use overlay_api::paths::{PathCheck, PathReport};

use super::ctx::Ctx;
use super::server::{Answer, Body};

pub(super) async fn serve(
    State(ctx): State<Ctx>,
    Body(check): Body<PathCheck>,
) -> Answer<PathReport> {
    Ok(Json(ctx.check_paths(check).await))
}
