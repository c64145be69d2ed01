//! Answers the managed plugin in place of an agent that doesn't run, so that Docker can let go of a network.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use serde_json::json;
use tokio::net::UnixStream;

use super::managed_plugin::agents_socket;
use crate::SWARM_DRIVER;
use crate::client::Client;
use crate::wire::EndpointRequest;
use crate::wire::http::{listen, parse, reply};

/// Runs `work`, during which containers can join the networks with these ids even without an agent. They get no
/// interface then, and no policy applies to them.
///
/// # Errors
/// Fails if Docker lacks our plugin, or can't start it.
pub async fn with_stand_in<T>(
    client: &Client,
    networks: Vec<String>,
    work: impl Future<Output = T>,
) -> Result<T> {
    let plugin = client
        .plugin(SWARM_DRIVER)
        .await?
        .context("Docker lacks our plugin")?;
    let socket =
        agents_socket(&plugin.config).context("Docker has another plugin with our name")?;
    let socket = client.daemon().await?.path(&socket);
    if UnixStream::connect(&socket).await.is_ok() {
        return Ok(work.await);
    }
    // The socket's file stays, as that of a crashed agent does.
    let listener = listen(&socket)?;
    if !plugin.enabled {
        client.enable_plugin(SWARM_DRIVER).await?;
    }
    let router = Router::new()
        .fallback(respond)
        .with_state(Arc::from(networks));
    let server = tokio::spawn(axum::serve(listener, router).into_future());
    let result = work.await;
    server.abort();
    Ok(result)
}

async fn respond(State(networks): State<Arc<[String]>>, body: Bytes) -> Response {
    let is_served =
        parse::<EndpointRequest>(&body).is_ok_and(|request| networks.contains(&request.network_id));
    let error = (!is_served).then_some("no overlay-dp agent runs on this node: start it");
    reply(StatusCode::OK, &json!({"Err": error}))
}
