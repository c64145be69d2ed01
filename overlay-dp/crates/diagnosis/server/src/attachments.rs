//! Serves [`overlay_api::attachments`].

use axum::Json;
use axum::extract::State;
use overlay_api::ContainerInfo;
use overlay_api::attachments::{AttachmentCheck, AttachmentRef};

use super::ctx::Ctx;
use super::server::{Answer, Body};

pub(super) async fn list(State(ctx): State<Ctx>) -> Answer<Vec<ContainerInfo>> {
    let mut ports = ctx.ports().await?;
    ports.retain(|port| port.local.attachment.is_some());
    Ok(Json(ctx.infos_of(ports)))
}

pub(super) async fn remove(
    State(ctx): State<Ctx>,
    Body(which): Body<AttachmentRef>,
) -> Answer<Vec<ContainerInfo>> {
    let removed = ctx.detach_attachment(which);
    Ok(Json(ctx.infos_of(removed.await?)))
}

pub(super) async fn check(
    State(ctx): State<Ctx>,
    Body(which): Body<AttachmentRef>,
) -> Answer<AttachmentCheck> {
    let checked = ctx.check_attachment(which);
    let (ports, problems) = checked.await?;
    Ok(Json(AttachmentCheck {
        containers: ctx.infos_of(ports),
        problems,
    }))
}
