//! The client of the agent's API.

use anyhow::{Context, Result, anyhow, bail};
use hyper::body::Bytes;
use hyper::{Method, Request, StatusCode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::net::UnixStream;

use crate::{ErrorBody, InUse, Instance, Unavailable, http};

/// Maximum size of an answer, in bytes.
const ANSWER_LIMIT: usize = 256 << 20;

/// Whether an agent answers on the instance's socket.
pub async fn agent_runs(instance: &Instance) -> bool {
    UnixStream::connect(instance.socket()).await.is_ok()
}

/// Sends a request, and parses the answer.
///
/// # Errors
/// Returns an error if no agent runs, or the agent's own error message.
pub async fn call<B: Serialize, A: DeserializeOwned>(
    instance: &Instance,
    method: Method,
    path: &str,
    body: Option<&B>,
) -> Result<A> {
    let bytes = fetch(instance, method, path, body).await?;
    serde_json::from_slice(&bytes)
        .context("unexpected answer from the agent: do agent and command have the same version?")
}

/// Sends a request, and returns the raw answer.
///
/// # Errors
/// Returns the same errors as [`call`].
pub async fn fetch<B: Serialize>(
    instance: &Instance,
    method: Method,
    path: &str,
    body: Option<&B>,
) -> Result<Bytes> {
    let socket = instance.socket();
    let stream = UnixStream::connect(&socket).await.map_err(|error| {
        if error.kind() == std::io::ErrorKind::PermissionDenied {
            anyhow!(
                "no permission to use the agent's socket {}: run as root, or as a member of \
                     the group given to 'attach --group'",
                socket.display()
            )
        } else if !instance.has_default_socket() {
            anyhow!(
                "no agent answers on {} ({error}): correct the path, or omit the socket option",
                socket.display()
            )
        } else if instance.is_starting() {
            anyhow!(
                "the agent is starting, or waiting for its uplink: see its log ('systemctl status \
                 overlay-dp')"
            )
        } else if let Ok(reason) = std::fs::read_to_string(instance.failure_file()) {
            anyhow!("no agent is running here, as its last start failed: {reason}")
        } else {
            anyhow!(
                "no agent is running here (instance '{}'): start one with 'overlay-dp attach'",
                instance.name()
            )
        }
    })?;
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header("host", "overlay-dp");
    let response = http::send(stream, request, body)
        .await
        .context("the agent stopped before it answered")?;
    let status = response.status();
    let bytes = http::read(response, ANSWER_LIMIT, "the agent's").await?;
    if !status.is_success() {
        match serde_json::from_slice::<ErrorBody>(&bytes) {
            Ok(body) if status == StatusCode::SERVICE_UNAVAILABLE => bail!(Unavailable(body.error)),
            Ok(body) if status == StatusCode::CONFLICT => bail!(InUse(body.error)),
            Ok(body) => bail!("{}", body.error),
            Err(_) => bail!(
                "the agent answered {status}: {}",
                String::from_utf8_lossy(&bytes)
            ),
        }
    }
    Ok(bytes)
}
