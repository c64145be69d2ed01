//! Serves [`overlay_api::keys`].

use alphanumeric_sort::compare_str;
use axum::Json;
use axum::extract::State;
use overlay_api::keys::{KeyInfo, SaInfo};
use overlay_esp::keys::{PeerKeys, SaStatus};

use super::ctx::Ctx;
use super::server::Answer;

pub(super) async fn keys(State(ctx): State<Ctx>) -> Answer<Vec<KeyInfo>> {
    Ok(Json(infos(&ctx)))
}

pub(super) async fn rotate(State(ctx): State<Ctx>) -> Answer<Vec<KeyInfo>> {
    let before = infos(&ctx);
    ctx.keys.rotate();
    Ok(Json(before))
}

fn sa_info(sa: &SaStatus) -> SaInfo {
    SaInfo {
        spi: format!("{:#010x}", sa.spi),
        age_s: sa.age.as_secs(),
        packets: sa.packets,
        current: sa.current,
    }
}

fn infos(ctx: &Ctx) -> Vec<KeyInfo> {
    let members = ctx.cluster.members();
    let info = |row: PeerKeys| {
        let member = members.iter().find(|member| member.host.id == row.host);
        KeyInfo {
            host: row.host,
            host_name: member.map_or_else(|| row.host.to_string(), |m| m.host.name.clone()),
            vtep: member.map(|member| ctx.cluster.display_addr(member.host.vtep)),
            inbound: row.inbound.iter().map(sa_info).collect(),
            outbound: row.outbound.as_ref().map(sa_info),
        }
    };
    let mut infos: Vec<KeyInfo> = ctx.keys.rows().into_iter().map(info).collect();
    infos.sort_by(|a, b| compare_str(&a.host_name, &b.host_name));
    infos
}
