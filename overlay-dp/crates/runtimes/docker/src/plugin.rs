//! Serves Docker on the plugin's socket.
//!
//! Docker sends an empty Host header, its own media type or none, and often no body. So there are
//! no extractors for these: the handler gets the raw body and parses it.

use std::sync::Arc;

use anyhow::Result;
use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json, to_value};

use crate::executor::Executor;
use crate::relay::RELAYED;
use crate::wire::http::{parse, reply};
use crate::wire::{EndpointRequest, NetworkRequest, PoolRequest, RequestPool};

pub(crate) fn router(executor: Arc<Executor>) -> Router {
    Router::new().fallback(call).with_state(executor)
}

async fn call(State(executor): State<Arc<Executor>>, uri: Uri, body: Bytes) -> Response {
    // In a task of its own, so that the request is completed even if the caller disconnects.
    let answered = tokio::spawn(async move { answer(&executor, uri.path(), &body).await }).await;
    answered.unwrap_or_else(|_| StatusCode::INTERNAL_SERVER_ERROR.into_response())
}

async fn answer(executor: &Executor, path: &str, body: &[u8]) -> Response {
    let Some((api, method)) = path.strip_prefix('/').and_then(|path| path.split_once('.')) else {
        return not_found(path);
    };
    let done = match (api, method) {
        ("Plugin", "Activate") => Ok(Some(json!({"Implements": ["NetworkDriver", "IpamDriver"]}))),
        ("NetworkDriver", method) => network_driver(executor, method, body).await,
        (RELAYED, method) => swarm_driver(executor, method, body).await,
        ("IpamDriver", method) => ipam_driver(executor, method, body).await,
        _ => Ok(None),
    };
    match done {
        Ok(Some(answer)) => reply(StatusCode::OK, &answer),
        Ok(None) => not_found(path),
        Err(error) => {
            tracing::warn!("answering Docker with an error: {error:#}");
            let error = format!("{error:#}");
            reply(
                StatusCode::OK,
                &match api {
                    "IpamDriver" => json!({"Error": error}),
                    _ => json!({"Err": error}),
                },
            )
        }
    }
}

/// Returns `None` if there is no such method.
async fn network_driver(executor: &Executor, method: &str, body: &[u8]) -> Result<Option<Value>> {
    let (ipam, endpoints) = (&executor.ipam, &executor.endpoints);
    let network = || parse::<NetworkRequest>(body);
    let endpoint = || parse::<EndpointRequest>(body);
    match method {
        "GetCapabilities" => {
            return Ok(Some(json!({
                "Scope": "local", "ConnectivityScope": "global", "GwAllocChecker": false,
            })));
        }
        "CreateNetwork" => {
            let is_in_swarm = executor.lifecycle.read(|model| model.is_swarm_member());
            ipam.create_network(network()?, is_in_swarm).await?;
        }
        "DeleteNetwork" => ipam.delete_network(&network()?.network_id).await?,
        "CreateEndpoint" => {
            let interface = endpoints.create_endpoint(endpoint()?).await?;
            return Ok(Some(json!({"Interface": interface})));
        }
        "DeleteEndpoint" => endpoints.delete_endpoint(&endpoint()?.endpoint_id).await?,
        "EndpointOperInfo" => return Ok(Some(json!({"Value": {}}))),
        "Join" => return Ok(Some(to_value(endpoints.join(endpoint()?).await?)?)),
        "Leave" => endpoints.leave(&endpoint()?)?,
        "ProgramExternalConnectivity" => endpoints.publish(endpoint()?).await?,
        "RevokeExternalConnectivity" => endpoints.unpublish(&endpoint()?.endpoint_id).await?,
        // These report a swarm's other nodes. The agent knows the hosts from the cluster state.
        "DiscoverNew" | "DiscoverDelete" => {}
        _ => return Ok(None),
    }
    Ok(Some(json!({})))
}

/// The calls that the [relay](crate::relay) passes on. Returns `None` if there is no such method.
async fn swarm_driver(executor: &Executor, method: &str, body: &[u8]) -> Result<Option<Value>> {
    let (endpoints, request) = (&executor.endpoints, parse::<EndpointRequest>(body)?);
    match method {
        "CreateEndpoint" => {
            let interface = endpoints.create_swarm_endpoint(request).await?;
            return Ok(Some(json!({"Interface": interface})));
        }
        "DeleteEndpoint" => endpoints.forget_endpoint(&request.endpoint_id).await?,
        "DeleteNetwork" => endpoints.forget_network(&request.network_id).await?,
        "Join" | "Leave" => return network_driver(executor, method, body).await,
        _ => return Ok(None),
    }
    Ok(Some(json!({})))
}

/// Returns `None` if there is no such method.
async fn ipam_driver(executor: &Executor, method: &str, body: &[u8]) -> Result<Option<Value>> {
    let ipam = &executor.ipam;
    let response = match method {
        "GetCapabilities" => json!({"RequiresMACAddress": false, "RequiresRequestReplay": false}),
        "GetDefaultAddressSpaces" => json!({
            "LocalDefaultAddressSpace": "overlay-dp", "GlobalDefaultAddressSpace": "overlay-dp",
        }),
        "RequestPool" => to_value(ipam.request_pool(parse::<RequestPool>(body)?).await?)?,
        "ReleasePool" => {
            ipam.release_pool(&parse::<PoolRequest>(body)?)?;
            json!({})
        }
        "RequestAddress" => {
            let address = ipam.request_address(parse::<PoolRequest>(body)?).await?;
            json!({"Address": address, "Data": {}})
        }
        "ReleaseAddress" => {
            ipam.release_address(&parse::<PoolRequest>(body)?)?;
            json!({})
        }
        _ => return Ok(None),
    };
    Ok(Some(response))
}

fn not_found(path: &str) -> Response {
    let error = format!("the plugin does not support {path}");
    reply(StatusCode::NOT_FOUND, &json!({"Err": error}))
}
