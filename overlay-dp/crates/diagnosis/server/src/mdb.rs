//! Serves [`overlay_api::mdb`].

use axum::Json;
use axum::extract::State;
use overlay_api::mdb::MdbRow;

use super::ctx::Ctx;
use super::server::Answer;

pub(super) async fn mdb(State(ctx): State<Ctx>) -> Answer<Vec<MdbRow>> {
    let mut rows = ctx.mdb().await?;
    for row in &mut rows {
        row.vtep = row.vtep.map(|it| ctx.cluster.display_addr(it));
    }
    Ok(Json(rows))
}
