//! The client of the agent's API.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use http_body_util::Full;
use hyper::body::Bytes;
use hyper::client::conn::http1::SendRequest;
use hyper::{Method, Request, StatusCode, Uri, header};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::net::UnixStream;
use tokio::time::timeout;

use crate::requests::check_agent;
use crate::{AgentVersion, ErrorBody, InUse, Instance, Unavailable, http};

/// Maximum size of an answer, in bytes.
const ANSWER_LIMIT: usize = 256 << 20;
/// How long the request for the version may take. It needs no work, and the kernel connects to a frozen agent too.
const VERSION_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether an agent answers on the instance's socket.
pub async fn agent_runs(instance: &Instance) -> bool {
    UnixStream::connect(instance.socket()).await.is_ok()
}

/// The version of the running agent, even of one that is too old for other requests.
///
/// # Errors
/// Returns an error if no agent runs, or the agent's own error message.
pub async fn agent_version(instance: &Instance) -> Result<String> {
    Connection::open(instance).await?.version().await
}

/// Sends a request, and parses the answer.
///
/// # Errors
/// Returns an error if no agent runs, [`Unsupported`](crate::Unsupported) if it is too old,
/// or the agent's own error message.
pub async fn call<B: Serialize, A: DeserializeOwned>(
    instance: &Instance,
    method: Method,
    path: &str,
    body: Option<&B>,
) -> Result<A> {
    parse(&fetch(instance, method, path, body).await?)
}

/// Sends a GET request, and parses the answer.
///
/// # Errors
/// Returns the same errors as [`call`].
pub async fn get<A: DeserializeOwned>(instance: &Instance, path: &str) -> Result<A> {
    call(instance, Method::GET, path, None::<&()>).await
}

/// Sends a POST request with a JSON body, and parses the answer.
///
/// # Errors
/// Returns the same errors as [`call`].
pub async fn post<B: Serialize, A: DeserializeOwned>(
    instance: &Instance,
    path: &str,
    body: &B,
) -> Result<A> {
    call(instance, Method::POST, path, Some(body)).await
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
    let uri: Uri = path.parse()?;
    let body = body.map(serde_json::to_vec).transpose()?;
    let mut agent = Connection::open(instance).await?;
    // Removing an installation must not take an upgrade.
    if path != "/v1/detach" {
        // On the same connection, so that a restart can't put another version behind the socket.
        check_agent(&agent.version().await?)?;
    }
    let (status, bytes) = agent.exchange(method, uri, body).await?;
    body_or_error(status, bytes)
}

/// A connection to the agent.
struct Connection {
    sender: SendRequest<Full<Bytes>>,
    front_end: &'static str,
}

impl Connection {
    async fn open(instance: &Instance) -> Result<Connection> {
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
        } else if crate::container::is_entry_point() {
            anyhow!(
                "no agent is running here, because 'docker run' has made a new container: use the \
                 agent's, with 'docker exec overlay-dp overlay-dp COMMAND'"
            )
        } else {
            anyhow!(
                "no agent is running here (instance '{}'): start one with 'overlay-dp attach'",
                instance.name()
            )
        }
    })?;
        Ok(Connection {
            sender: http::handshake(stream).await?,
            front_end: instance.front_end(),
        })
    }

    async fn version(&mut self) -> Result<String> {
        let uri = Uri::from_static("/v1/version");
        let response = timeout(VERSION_TIMEOUT, self.exchange(Method::GET, uri, None)).await;
        let frozen = "the agent runs, but doesn't answer: kill it, and start it again";
        let (status, bytes) = response.ok().context(frozen)??;
        if status == StatusCode::NOT_FOUND {
            return Ok("0.3.0 or earlier".to_owned());
        }
        let AgentVersion { version } = parse(&body_or_error(status, bytes)?)?;
        Ok(version)
    }

    async fn exchange(
        &mut self,
        method: Method,
        uri: Uri,
        body: Option<Vec<u8>>,
    ) -> Result<(StatusCode, Bytes)> {
        let request = Request::builder()
            .method(method)
            .uri(uri)
            .header(header::HOST, "overlay-dp")
            .header(header::USER_AGENT, self.front_end)
            .header(header::CONTENT_TYPE, "application/json")
            .body(body.unwrap_or_default().into())?;
        let response = async {
            self.sender.ready().await?;
            self.sender.send_request(request).await
        };
        let response = response
            .await
            .context("the agent stopped before it answered")?;
        let status = response.status();
        Ok((
            status,
            http::read(response, ANSWER_LIMIT, "the agent's").await?,
        ))
    }
}

fn parse<A: DeserializeOwned>(bytes: &[u8]) -> Result<A> {
    serde_json::from_slice(bytes)
        .context("unexpected answer from the agent: do agent and command have the same version?")
}

fn body_or_error(status: StatusCode, bytes: Bytes) -> Result<Bytes> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_request_to_a_frozen_agent_ends() {
        let dir = tempfile::tempdir().unwrap();
        let instance = Instance::new("frozen")
            .unwrap()
            .at(dir.path().join("socket"));
        let _listener = tokio::net::UnixListener::bind(instance.socket()).unwrap();
        let error = get::<()>(&instance, "/v1/status").await.unwrap_err();
        assert!(error.to_string().contains("doesn't answer"), "{error}");
    }
}
