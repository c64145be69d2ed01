//! Requests to the agents of other hosts, and their responses, as JSON.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use overlay_cluster::Cluster;
use overlay_core::model::HostId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The default timeout for a response.
pub const TIMEOUT: Duration = Duration::from_secs(5);

/// A result, or an error message.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Response<T> {
    Answer(T),
    Error(String),
}

/// Sends a request to another host's agent.
///
/// # Errors
/// Returns that agent's error, or fails if there is no valid response within `timeout`.
pub async fn ask<T: DeserializeOwned>(
    cluster: &Cluster,
    host: HostId,
    request: &impl Serialize,
    timeout: Duration,
) -> Result<T> {
    let request = serde_json::to_vec(request)?;
    decode(&cluster.ask_host(host, &request, timeout).await?)
}

/// The reverse of [`response`].
pub(crate) fn decode<T: DeserializeOwned>(response: &[u8]) -> Result<T> {
    match serde_json::from_slice(response)
        .context("unexpected answer from its agent: does it run another version?")?
    {
        Response::Answer(answer) => Ok(answer),
        Response::Error(error) => Err(anyhow!(error)),
    }
}

/// Encodes the response to a request.
///
/// # Errors
/// Fails if JSON can't express the result.
pub fn response<T: Serialize>(result: Result<T>) -> Result<Vec<u8>> {
    Ok(serde_json::to_vec(&match result {
        Ok(answer) => Response::Answer(answer),
        Err(error) => Response::Error(format!("{error:#}")),
    })?)
}
