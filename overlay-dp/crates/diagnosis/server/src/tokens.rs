//! Serves join tokens: the permanent ones of [`overlay_api::admin`], and those of
//! [`overlay_api::tokens`].

use std::time::Duration;

use anyhow::anyhow;
use axum::Json;
use axum::extract::{Path, State};
use overlay_agent::{join_address, join_command};
use overlay_api::TokenInfo;
use overlay_api::admin::TokenRequest;
use overlay_api::tokens::{LimitedTokenInfo, NewToken, TokenCreate};
use overlay_cluster::Token;
use overlay_core::cluster_state::LimitedToken;

use super::ctx::Ctx;
use super::existing::{self, IfNotExists};
use super::server::{Answer, Body};

pub(super) async fn permanent(
    State(ctx): State<Ctx>,
    Body(ask): Body<TokenRequest>,
) -> Answer<TokenInfo> {
    let token = match ask.rotate {
        true => ctx.cluster.token_rotate(ask.manager).await?,
        false => ctx.cluster.token(ask.manager).await?,
    };
    Ok(Json(join_info(&ctx, &token)))
}

pub(super) async fn create(
    State(ctx): State<Ctx>,
    repeat: IfNotExists,
    Body(ask): Body<TokenCreate>,
) -> Answer<NewToken> {
    let limits = [ask.ttl_s, ask.uses.map(u64::from)];
    if limits == [None, None] || limits.contains(&Some(0)) {
        return Err(
            anyhow!("a token needs a time or a number of uses, and neither can be 0").into(),
        );
    }
    let ttl = ask.ttl_s.map(Duration::from_secs);
    let create = async { Ok(ctx.cluster.token_create(ask.manager, ttl, ask.uses).await?) };
    let limited = repeat
        .or_create(|| existing::token(&ctx, &ask), create)
        .await?;
    let token = ctx.cluster.token_of(&limited)?;
    Ok(Json(NewToken {
        limits: limits_of(&limited),
        join: join_info(&ctx, &token),
    }))
}

pub(super) async fn list(State(ctx): State<Ctx>) -> Answer<Vec<LimitedTokenInfo>> {
    let tokens = ctx.cluster.limited_tokens().await?;
    Ok(Json(tokens.iter().map(limits_of).collect()))
}

pub(super) async fn remove(State(ctx): State<Ctx>, Path(id): Path<String>) -> Answer<String> {
    ctx.cluster.token_remove(&id).await?;
    Ok(Json(id))
}

/// Only managers have tokens, so hosts can join at this one.
fn join_info(ctx: &Ctx, token: &Token) -> TokenInfo {
    let (me, token) = (ctx.cluster.me(), token.to_string());
    TokenInfo {
        join_command: join_command(&ctx.cluster, &me, &token),
        address: join_address(&ctx.cluster, &me),
        token,
    }
}

fn limits_of(token: &LimitedToken) -> LimitedTokenInfo {
    LimitedTokenInfo {
        id: token.id(),
        manager: token.manager,
        expires: token.expiry,
        uses_left: token.uses,
    }
}
