//! Serves [`overlay_api::mdb`].

use axum::extract::State;
use axum::{Json, Router};
use overlay_api::mdb::MdbRow;

use super::ctx::Ctx;
use super::routing::get;
use super::server::Answer;

pub(super) fn router() -> Router<Ctx> {
    Router::new().route("/v1/mdb", get(mdb))
}

async fn mdb(State(ctx): State<Ctx>) -> Answer<Vec<MdbRow>> {
    Ok(Json(ctx.mdb().await?))
}
