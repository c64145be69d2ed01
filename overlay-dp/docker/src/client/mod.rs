//! A client for Docker's API.

mod containers;
mod daemon;
mod events;
mod nodes;
mod objects;
mod services;
mod swarm;
mod untyped;

use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use hyper::body::{Bytes, Incoming};
use hyper::http::request::Builder;
use hyper::{Method, Request, Response};
use overlay_api::http;
use parking_lot::Mutex;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixStream;
use tokio::time::timeout;

pub use containers::Output;
use daemon::Activation;
pub use daemon::Daemon;
pub use events::{Event, take_events};
pub use nodes::{Node, UNMANAGED};
pub use objects::{Attached, Config, Container, InNetwork, Listed, Network, NetworkSettings};
pub use services::{PublishedPort, ServiceTask, SwarmService};
pub use swarm::{NodeState, SwarmInfo};
pub use untyped::{escape, items, text};

/// While a container starts, Docker delays replies about it until it has started.
const PATIENCE: Duration = Duration::from_secs(30);
/// The maximum size of a reply, in bytes.
const LIMIT: usize = 64 << 20;
/// The API version that this client is written for. What it uses is the same in older and newer
/// versions.
const VERSION: ApiVersion = ApiVersion(1, 44);

/// A client for Docker's API.
pub struct Client {
    socket: PathBuf,
    activation: Mutex<Activation>,
    /// The API version to use with the running daemon, once it is known.
    version: Mutex<Option<ApiVersion>>,
    /// Whether to use the daemon's own version instead, in which objects have all their fields.
    pub is_unversioned: bool,
    /// The encoded credentials that Swarm passes on to the nodes of a new service.
    pub registry_auth: Option<String>,
}

/// Major and minor version, as in `1.44`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ApiVersion(u32, u32);

impl ApiVersion {
    fn parse(text: &str) -> Option<ApiVersion> {
        let (major, minor) = text.split_once('.')?;
        Some(ApiVersion(major.parse().ok()?, minor.parse().ok()?))
    }
}

impl Client {
    /// Doesn't connect yet, so Docker need not be running.
    pub fn new(socket: PathBuf) -> Client {
        Client {
            socket,
            activation: Mutex::default(),
            version: Mutex::new(None),
            is_unversioned: false,
            registry_auth: None,
        }
    }

    /// The process that serves the socket. This works before the API is served.
    pub async fn daemon(&self) -> Result<Daemon> {
        let peer = Daemon::of(&self.connect().await?);
        // With socket activation, the kernel names systemd as the peer.
        Ok(self.activation.lock().holder().unwrap_or(peer))
    }

    /// Docker's data directory, as the daemon sees it.
    pub async fn data_dir(&self) -> Result<PathBuf> {
        let info: Value = self.get("/info").await?.unwrap_or_default();
        Ok(info["DockerRootDir"]
            .as_str()
            .context("Docker did not report its data directory")?
            .into())
    }

    /// Whether the API responds within `limit`.
    pub async fn responds(&self, limit: Duration) -> bool {
        matches!(
            timeout(limit, self.call(Method::GET, "/_ping", None)).await,
            Ok(Ok(_))
        )
    }

    /// Keeps an idle connection, and returns when Docker closes it. That is the first thing that Docker does at a
    /// shutdown, while the event stream lasts until its containers have stopped.
    ///
    /// # Errors
    /// Fails if it can't connect.
    pub async fn wait_for_close(&self) -> Result<()> {
        let mut stream = self.connect().await?;
        // Docker limits the time until a connection's first request, but not until the next one.
        stream
            .write_all(b"GET /_ping HTTP/1.1\r\nHost: docker\r\n\r\n")
            .await?;
        // A reset means the same as the end of the stream.
        let _ = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;
        Ok(())
    }

    /// Returns `None` if there is no such network.
    pub async fn network(&self, id: &str) -> Result<Option<Network>> {
        self.get(&format!("/networks/{id}")).await
    }

    /// The containers on a network that are in one of these states, or in any if there are none.
    /// The newest comes first. Docker answers this even while it starts one of them.
    pub async fn containers_on(&self, network: &str, states: &[&str]) -> Result<Vec<Listed>> {
        let mut wanted = json!({"network": [network]});
        if !states.is_empty() {
            wanted["status"] = json!(states);
        }
        let path = format!("/containers/json?all=1&{}", filters(&wanted));
        Ok(self.get(&path).await?.unwrap_or_default())
    }

    /// The container with this name. Docker answers this even while it starts that container.
    pub async fn container_named(&self, name: &str) -> Result<Option<Listed>> {
        // The filter is a regular expression, so a dot in the name matches other containers too.
        let path = format!(
            "/containers/json?all=1&{}",
            filters(&json!({"name": [format!("^/?{name}$")]}))
        );
        let all: Vec<Listed> = self.get(&path).await?.unwrap_or_default();
        Ok(all
            .into_iter()
            .find(|it| it.names.iter().any(|it| it.strip_prefix('/') == Some(name))))
    }

    /// Whether a container has never run. Docker answers this even while it starts that container.
    pub async fn is_unstarted(&self, id: &str) -> Result<bool> {
        let path = format!(
            "/containers/json?{}",
            filters(&json!({"id": [id], "status": ["created"]}))
        );
        Ok(self
            .get::<Vec<Listed>>(&path)
            .await?
            .is_some_and(|found| !found.is_empty()))
    }

    /// Has Docker `start`, `stop` or `kill` a container. Starting a running one succeeds.
    pub async fn control(&self, id: &str, command: &str) -> Result<()> {
        let path = format!("/containers/{id}/{command}");
        let (status, bytes) = self.change(Method::POST, &path, None).await?;
        match status {
            204 | 304 => Ok(()),
            _ => Err(refusal(status, &bytes)),
        }
    }

    /// Returns `None` if there is no such container.
    pub async fn container(&self, id: &str) -> Result<Option<Container>> {
        self.get(&format!("/containers/{id}/json")).await
    }

    /// Creates a network, and returns its id.
    pub async fn create_network(&self, ask: &Value) -> Result<String> {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Made {
            id: String,
        }
        let (status, bytes) = self
            .change(Method::POST, "/networks/create", Some(ask))
            .await?;
        if status == 201 {
            let made: Made = serde_json::from_slice(&bytes).context("Docker's answer")?;
            return Ok(made.id);
        }
        Err(refusal(status, &bytes))
    }

    /// Removes a network. Succeeds if it doesn't exist.
    pub async fn remove_network(&self, id: &str) -> Result<()> {
        let path = format!("/networks/{id}");
        let (status, bytes) = self.change(Method::DELETE, &path, None).await?;
        match status {
            204 | 404 => Ok(()),
            _ => bail!(
                "Docker did not remove it: {}",
                String::from_utf8_lossy(&bytes)
            ),
        }
    }

    /// Streams these events of these types of objects. The stream ends when the daemon stops. The
    /// next daemon may have another API version, so each call asks for it again.
    pub async fn events(&self, types: &[&str], events: &[&str]) -> Result<Incoming> {
        *self.version.lock() = None;
        let path = format!(
            "/events?{}",
            filters(&json!({"type": types, "event": events}))
        );
        let response = self.send(Method::GET, &path, None).await?;
        if !response.status().is_success() {
            bail!("can't subscribe to Docker's events: {}", response.status());
        }
        Ok(response.into_body())
    }

    /// Reads an object. Returns `None` if it doesn't exist.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>> {
        let (status, bytes) = self.change(Method::GET, path, None).await?;
        match status {
            404 => Ok(None),
            200 => Ok(Some(serde_json::from_slice(&bytes).with_context(|| {
                format!("unexpected answer from Docker to {path}")
            })?)),
            _ => Err(refusal(status, &bytes).context(format!("can't read {path} from Docker"))),
        }
    }

    async fn change(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<(u16, Bytes)> {
        let asked = timeout(PATIENCE, self.exchange(method, path, body)).await;
        asked.with_context(|| format!("Docker does not answer {path}"))?
    }

    async fn exchange(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<(u16, Bytes)> {
        let response = self.send(method, path, body).await?;
        let status = response.status().as_u16();
        Ok((status, http::read(response, LIMIT, "Docker's").await?))
    }

    /// The API version to use: [`VERSION`], or the nearest one that the daemon supports.
    async fn version(&self) -> Result<ApiVersion> {
        #[derive(Deserialize)]
        struct Versions {
            #[serde(rename = "ApiVersion")]
            newest: String,
            #[serde(rename = "MinAPIVersion", default)]
            oldest: String,
        }
        if let Some(version) = *self.version.lock() {
            return Ok(version);
        }
        let answer = self.call(Method::GET, "/version", None).await?;
        let bytes = http::read(answer, LIMIT, "Docker's").await?;
        let versions: Versions =
            serde_json::from_slice(&bytes).context("Docker did not report its version")?;
        let newest = ApiVersion::parse(&versions.newest).unwrap_or(VERSION);
        let oldest = ApiVersion::parse(&versions.oldest).unwrap_or(newest);
        let version = VERSION.min(newest).max(oldest);
        *self.version.lock() = Some(version);
        Ok(version)
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Response<Incoming>> {
        let path = self.versioned(path).await?;
        self.call(method, &path, body).await
    }

    async fn versioned(&self, path: &str) -> Result<String> {
        if self.is_unversioned {
            return Ok(path.to_owned());
        }
        let ApiVersion(major, minor) = self.version().await?;
        Ok(format!("/v{major}.{minor}{path}"))
    }

    async fn call(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Response<Incoming>> {
        let mut request = request(method, path);
        if let Some(auth) = &self.registry_auth {
            request = request.header("x-registry-auth", auth);
        }
        http::send(self.connect().await?, request, body).await
    }

    async fn connect(&self) -> Result<UnixStream> {
        if self.activation.lock().would_start_docker(&self.socket) {
            bail!("Docker is stopped: start it with 'systemctl start docker'");
        }
        let stream = UnixStream::connect(&self.socket).await;
        let stream = stream.map_err(|error| match error.kind() {
            ErrorKind::PermissionDenied => anyhow!(
                "{error}: run as root, or give 'docker run' the options '--security-opt \
                 label=disable --userns host'"
            ),
            _ => error.into(),
        });
        stream.with_context(|| format!("can't connect to Docker at {}", self.socket.display()))
    }
}

/// Begins a request to Docker, or to its plugin.
pub fn request(method: Method, path: &str) -> Builder {
    let request = Request::builder().method(method).uri(path);
    request.header("host", "docker")
}

/// The query parameter that selects objects.
fn filters(wanted: &Value) -> String {
    let text = wanted.to_string();
    format!("filters={}", utf8_percent_encode(&text, NON_ALPHANUMERIC))
}

/// The error in a response.
fn refusal(status: u16, body: &[u8]) -> anyhow::Error {
    #[derive(Deserialize)]
    struct Refused {
        message: String,
    }
    match serde_json::from_slice::<Refused>(body) {
        Ok(refused) => anyhow!("{}", refused.message),
        Err(_) => anyhow!("Docker returned status {status}"),
    }
}
