//! Serves `cluster rotate-ca`.

use axum::Json;
use axum::extract::State;
use overlay_agent::peer;
use overlay_api::tokens::RotatedCa;

use super::ctx::Ctx;
use super::peers::Question;
use super::server::Answer;

pub(super) async fn rotate(State(ctx): State<Ctx>) -> Answer<RotatedCa> {
    let check_peer = async |host, cas| {
        peer::request(&ctx.cluster, host, &Question::Cas(cas), peer::TIMEOUT).await
    };
    Ok(Json(RotatedCa {
        fingerprint: ctx.cluster.rotate_ca(check_peer).await?,
        hosts: ctx.cluster.members().len(),
    }))
}
