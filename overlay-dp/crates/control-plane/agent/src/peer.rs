//! Requests to the agents of other hosts, and their responses, as JSON.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use futures_util::future::select_ok;
use ipnetwork::IpNetwork;
use overlay_api::paths::PathCheck;
use overlay_cluster::Cluster;
use overlay_core::model::{Encryption, HostId, MacAddr, Vni};
use overlay_esp::keys::KeyRequest;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The default timeout for a response.
pub const TIMEOUT: Duration = Duration::from_secs(5);

/// The requests that the agent's components exchange. The API server has further ones.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AgentRequest {
    /// Negotiates keys between the two hosts. Returns an [`overlay_esp::keys::KeyResponse`].
    Keys(KeyRequest),
    /// Returns true if the sender's data path responds to the peer's probes.
    Reach,
    /// Fails with the reason unless a network has reached this step on the peer.
    Switched(Vni, Encryption),
    /// Tells a manager the subnets that the sender is in.
    ReportLans(Vec<IpNetwork>),
    /// Returns the subnets that hosts have reported to a manager.
    Lans,
    /// Has the peer probe its paths to all other hosts. Returns a verdict for each host.
    ProbePaths(PathCheck),
    /// Has the peer accept the sender's ESP packets for a few seconds, even without an encrypted network.
    /// Returns the number of packets that have arrived with each SPI.
    CountEsp,
    /// Returns the hosts whose nodes Docker Swarm has given up on. Fails unless the peer is one of Swarm's managers.
    DownNodes,
    /// Has the peer send a checksum probe now, because the sender's uplink has another hook.
    HookChanged,
    /// Has one of the peer's containers exchange test frames. Returns true if it receives one.
    ExchangeFrames(Exchange),
}

/// One end's part in an exchange of test frames.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Exchange {
    /// The network.
    pub vni: Vni,
    /// The container at this end.
    pub own: MacAddr,
    /// The other end.
    pub other: MacAddr,
    /// Identifies the frames of both ends.
    pub nonce: u32,
}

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
pub async fn request<T: DeserializeOwned>(
    cluster: &Cluster,
    host: HostId,
    request: &impl Serialize,
    timeout: Duration,
) -> Result<T> {
    let request = serde_json::to_vec(request)?;
    decode(&cluster.request(host, &request, timeout).await?)
}

/// Sends a request to several managers at once, and returns the first response that is no error.
pub(crate) async fn request_any<T: DeserializeOwned>(
    cluster: &Cluster,
    managers: Vec<HostId>,
    message: &AgentRequest,
    timeout: Duration,
) -> Result<T> {
    ensure!(!managers.is_empty(), "there is no other manager");
    let send = |host| Box::pin(request(cluster, host, message, timeout));
    Ok(select_ok(managers.into_iter().map(send)).await?.0)
}

/// The managers other than this host.
pub(crate) fn other_managers(cluster: &Cluster) -> Vec<HostId> {
    let me = cluster.me().id;
    let mut managers = cluster.state(|state| Vec::from_iter(state.managers().map(|host| host.id)));
    managers.retain(|id| *id != me);
    managers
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_and_responses_keep_their_wire_format() {
        let json = |request| serde_json::to_string(&request).unwrap();
        assert_eq!(json(AgentRequest::Reach), r#""reach""#);
        let switched = json(AgentRequest::Switched(Vni::new(7).unwrap(), Encryption::On));
        assert!(switched.starts_with(r#"{"switched":[7,"#), "{switched}");
        assert_eq!(response(Ok(true)).unwrap(), br#"{"answer":true}"#);
        let error = decode::<bool>(br#"{"error":"no"}"#).unwrap_err();
        assert_eq!(error.to_string(), "no");
    }
}
