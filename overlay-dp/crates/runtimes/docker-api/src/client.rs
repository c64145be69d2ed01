//! The connection to Docker, and the requests that all kinds of objects share.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use hyper::body::{Bytes, Incoming};
use hyper::http::request::Builder;
use hyper::{Method, Request, Response};
use overlay_api::http;
use parking_lot::Mutex;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep, timeout};

use crate::daemon::{Activation, Daemon};
use crate::events::Events;
use crate::stopwatch::{Pauses, Stopwatch};

/// While a container starts, Docker delays replies about it until it has started.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum size of a log or a short reply, in bytes.
pub(crate) const LIMIT: usize = 64 << 20;
/// The API version that this client is written for. What it uses is the same in older and newer
/// versions.
const VERSION: ApiVersion = ApiVersion(1, 44);

/// What Swarm's errors say while it has no leader, or has just lost it. They have no status code of their own.
const ELECTION_ERRORS: [&str; 4] = [
    "leader",
    "code = DeadlineExceeded",
    "code = Unavailable",
    "code = Canceled",
];
/// The time between two attempts during an election.
const ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Docker's filters, as keys and values. Several values of a key are alternatives, except for labels.
pub type Filters<'a> = &'a [(&'a str, &'a str)];

/// A kind of object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A config of Swarm.
    Config,
    /// A container on this node.
    Container,
    /// An image on this node.
    Image,
    /// A network of this node, or of Swarm.
    Network,
    /// A node of Swarm.
    Node,
    /// A secret of Swarm.
    Secret,
    /// A service of Swarm.
    Service,
    /// A volume on this node.
    Volume,
}

impl Kind {
    pub(crate) fn path(self) -> &'static str {
        match self {
            Kind::Config => "/configs",
            Kind::Container => "/containers",
            Kind::Image => "/images",
            Kind::Network => "/networks",
            Kind::Node => "/nodes",
            Kind::Secret => "/secrets",
            Kind::Service => "/services",
            Kind::Volume => "/volumes",
        }
    }
}

/// A client for Docker's API.
pub struct Client {
    socket: PathBuf,
    activation: Mutex<Activation>,
    /// The API versions that the running daemon supports, once they are known.
    versions: Mutex<Option<RangeInclusive<ApiVersion>>>,
    /// Whether to use the daemon's newest version, in which objects have all their fields. Services and their tasks
    /// always use that.
    pub uses_newest_version: bool,
    /// The encoded credentials that Swarm passes on to the nodes of a new service.
    pub registry_auth: Option<String>,
    /// How long a request waits for Swarm to elect a leader. By default it fails at once.
    pub election_timeout: Duration,
    elections: Mutex<Pauses>,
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
            versions: Mutex::new(None),
            uses_newest_version: false,
            registry_auth: None,
            election_timeout: Duration::ZERO,
            elections: Mutex::default(),
        }
    }

    /// The path of Docker's socket.
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// The process that serves the socket. This works before the API is served.
    pub async fn daemon(&self) -> Result<Daemon> {
        let peer = Daemon::of(&self.connect().await?);
        // With socket activation, the kernel names systemd as the peer.
        Ok(self.activation.lock().holder().unwrap_or(peer))
    }

    /// Whether the API responds within `limit`.
    pub async fn responds(&self, limit: Duration) -> bool {
        // A GET waits for Swarm's lock, which a manager without a leader may hold for 20 seconds.
        matches!(
            timeout(limit, self.call(Method::OPTIONS, "/_ping", None)).await,
            Ok(Ok(_))
        )
    }

    /// The daemon's release, such as `(28, 5)`. `None` for a build without a number.
    pub async fn release(&self) -> Result<Option<(u32, u32)>> {
        let response: Value = self.get("/version").await?.unwrap_or_default();
        let text = response["Version"].as_str().unwrap_or_default();
        let mut numbers = text.split('.').map_while(|part| part.parse().ok());
        Ok(numbers.next().zip(numbers.next()))
    }

    /// Removes an object, even a running container. Succeeds if it doesn't exist.
    pub async fn remove(&self, kind: Kind, name: &str) -> Result<()> {
        let path = format!("{}/{}?force=1", kind.path(), escape(name));
        match self.change(Method::DELETE, &path, None).await? {
            (404, _) => Ok(()),
            (status, response) => check(status, &response),
        }
    }

    /// Streams these events of these types of objects. The stream ends when the daemon stops. The
    /// next daemon may have another API version, so each call asks for it again.
    pub async fn events(&self, types: &[&str], events: &[&str]) -> Result<Events> {
        *self.versions.lock() = None;
        let path = format!(
            "/events?{}",
            filters(&json!({"type": types, "event": events}))
        );
        let response = self.send(Method::GET, &path, None).await?;
        if !response.status().is_success() {
            bail!("can't subscribe to Docker's events: {}", response.status());
        }
        Ok(Events::new(response.into_body()))
    }

    /// Lists objects. `path` ends with `?` or `&`.
    pub(crate) async fn list<T: DeserializeOwned>(
        &self,
        path: &str,
        wanted: Filters<'_>,
    ) -> Result<Vec<T>> {
        let mut by_key = BTreeMap::<_, Vec<_>>::new();
        for (key, value) in wanted {
            by_key.entry(key).or_default().push(value);
        }
        let all: Option<Option<_>> = self
            .get(&format!("{path}{}", filters(&json!(by_key))))
            .await?;
        let all = all.with_context(|| {
            format!("Docker does not list {}", path.trim_end_matches(['?', '&']))
        })?;
        Ok(all.unwrap_or_default())
    }

    /// Reads an object by its id or name. Returns `None` if it doesn't exist.
    pub(crate) async fn inspect<T: DeserializeOwned>(
        &self,
        kind: Kind,
        name: &str,
    ) -> Result<Option<T>> {
        let suffix = match kind {
            Kind::Container | Kind::Image => "/json",
            _ => "",
        };
        self.get(&format!("{}/{}{suffix}", kind.path(), escape(name)))
            .await
    }

    /// Creates an object, and returns its id.
    pub(crate) async fn create(&self, path: &str, body: &impl Serialize) -> Result<String> {
        #[derive(Deserialize)]
        struct Created {
            #[serde(rename = "ID", alias = "Id")]
            id: String,
        }
        let created: Created = serde_json::from_slice(&self.post(path, body).await?)
            .with_context(|| format!("unexpected answer from Docker to {path}"))?;
        Ok(created.id)
    }

    /// Sends a request that changes something, and returns the response's body.
    pub(crate) async fn post(&self, path: &str, body: &impl Serialize) -> Result<Bytes> {
        let body = serde_json::to_value(body)?;
        let (status, response) = self.change(Method::POST, path, Some(&body)).await?;
        check(status, &response).map(|()| response)
    }

    /// Returns `None` if there is nothing at this path.
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>> {
        let (status, bytes) = self.change(Method::GET, path, None).await?;
        match status {
            404 => Ok(None),
            200 => Ok(Some(serde_json::from_slice(&bytes).with_context(|| {
                format!("unexpected answer from Docker to {path}")
            })?)),
            _ => Err(refusal(status, &bytes).context(format!("can't read {path} from Docker"))),
        }
    }

    pub(crate) async fn change(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<(u16, Bytes)> {
        self.change_within(REQUEST_TIMEOUT, method, path, body)
            .await
    }

    /// Sends a request, and repeats it during an election. Each attempt may take as long as `limit`.
    pub(crate) async fn change_within(
        &self,
        limit: Duration,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<(u16, Bytes)> {
        let (started, mut has_waited) = (Instant::now(), false);
        loop {
            let asked = timeout(limit, self.exchange(method.clone(), path, body)).await;
            let is_election = match &asked {
                Ok(Ok((500.., response))) => {
                    let text = String::from_utf8_lossy(response);
                    ELECTION_ERRORS.iter().any(|part| text.contains(part))
                }
                Ok(_) => false,
                // Without a leader, requests queue up for Swarm's lock.
                Err(_) => method == Method::GET,
            };
            if has_waited && !is_election {
                self.record_election(started);
            }
            has_waited = is_election && self.wait_for_election(started).await;
            if !has_waited {
                return asked.with_context(|| format!("Docker does not answer {path}"))?;
            }
        }
    }

    /// Waits for the next attempt. Returns false if the election has taken too long since the request has `started`.
    pub(crate) async fn wait_for_election(&self, started: Instant) -> bool {
        let has_time = started.elapsed() < self.election_timeout;
        if has_time {
            sleep(ELECTION_POLL_INTERVAL).await;
        }
        has_time
    }

    /// Takes the time since `started` off the stopwatches. An election that doesn't end stays on them, so that
    /// their limits still end a command.
    pub(crate) fn record_election(&self, started: Instant) {
        self.elections.lock().add(started, Instant::now());
    }

    /// Starts to measure the time in which this client's requests don't wait for an election.
    pub fn stopwatch(&self) -> Stopwatch<'_> {
        Stopwatch::start(&self.elections)
    }

    pub(crate) async fn exchange(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<(u16, Bytes)> {
        let response = self.send(method, path, body).await?;
        let status = response.status().as_u16();
        // Docker's lists have no pages and grow with the swarm, so only the caller's timeout limits them.
        Ok((status, http::read(response, usize::MAX, "Docker's").await?))
    }

    /// The API versions that the daemon supports.
    async fn versions(&self) -> Result<RangeInclusive<ApiVersion>> {
        #[derive(Deserialize)]
        struct Versions {
            #[serde(rename = "ApiVersion")]
            newest: String,
            #[serde(rename = "MinAPIVersion", default)]
            oldest: String,
        }
        if let Some(versions) = self.versions.lock().clone() {
            return Ok(versions);
        }
        let answer = self.call(Method::GET, "/version", None).await?;
        let bytes = http::read(answer, LIMIT, "Docker's").await?;
        let versions: Versions =
            serde_json::from_slice(&bytes).context("Docker did not report its version")?;
        let newest = ApiVersion::parse(&versions.newest).unwrap_or(VERSION);
        let oldest = ApiVersion::parse(&versions.oldest).unwrap_or(newest);
        Ok(self.versions.lock().insert(oldest..=newest).clone())
    }

    pub(crate) async fn send(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Response<Incoming>> {
        let path = self.versioned(path).await?;
        self.call(method, &path, body).await
    }

    pub(crate) async fn versioned(&self, path: &str) -> Result<String> {
        let (oldest, newest) = self.versions().await?.into_inner();
        // An older version would hide fields of a service, and an update would then drop them.
        let ApiVersion(major, minor) = if self.uses_newest_version
            || path.starts_with("/services")
            || path.starts_with("/tasks")
        {
            newest
        } else {
            VERSION.min(newest).max(oldest)
        };
        Ok(format!("/v{major}.{minor}{path}"))
    }

    async fn call(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Response<Incoming>> {
        let mut request = request(method, path);
        // In an update, the credentials would replace the service's own.
        if let Some(auth) = &self.registry_auth
            && !path.contains("/update?")
        {
            request = request.header("x-registry-auth", auth);
        }
        http::send(self.connect().await?, request, body).await
    }

    pub(crate) async fn connect(&self) -> Result<UnixStream> {
        if self.activation.lock().would_start_docker(&self.socket) {
            bail!("Docker is stopped: start it with 'systemctl start docker'");
        }
        let stream = UnixStream::connect(&self.socket).await;
        // The next daemon may be of another release.
        let stream = stream.inspect_err(|_| *self.versions.lock() = None);
        let stream = stream.map_err(|error| match error.kind() {
            ErrorKind::PermissionDenied => anyhow!(
                "{error}: run as root, or give 'docker run' the options '--security-opt \
                 label=disable --userns host'"
            ),
            ErrorKind::NotFound if overlay_api::container::is_entry_point() => anyhow!(
                "{error}: give 'docker run' the option '-v /run/docker.sock:/run/docker.sock'"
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

/// Encodes a user's text as a part of a path.
pub fn escape(name: &str) -> String {
    utf8_percent_encode(name, NON_ALPHANUMERIC).to_string()
}

/// The query parameter that selects objects.
pub(crate) fn filters(wanted: &Value) -> String {
    format!("filters={}", escape(&wanted.to_string()))
}

/// Turns an unsuccessful response into an error.
pub(crate) fn check(status: u16, body: &[u8]) -> Result<()> {
    match status {
        200..300 | 304 => Ok(()),
        _ => Err(refusal(status, body)),
    }
}

/// The error in a response.
fn refusal(status: u16, body: &[u8]) -> anyhow::Error {
    let response: Value = serde_json::from_slice(body).unwrap_or_default();
    match response["message"].as_str() {
        Some(message) => anyhow!("{message}"),
        None => anyhow!("Docker returned status {status}"),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::UnixListener;

    use super::*;

    /// A client whose daemon supports these versions, and answers all other requests with `body`.
    fn client_of(dir: &tempfile::TempDir, versions: [&str; 2], body: String) -> Client {
        client_with(dir, versions, std::iter::repeat((200, body)))
    }

    /// The same with a status and a body for each request.
    fn client_with(
        dir: &tempfile::TempDir,
        [oldest, newest]: [&str; 2],
        mut responses: impl Iterator<Item = (u16, String)> + Send + 'static,
    ) -> Client {
        let socket = dir.path().join("docker.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        let versions = json!({"MinAPIVersion": oldest, "ApiVersion": newest}).to_string();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = [0; 12];
                stream.read_exact(&mut request).await.unwrap();
                let (status, body) = if request == *b"GET /version" {
                    (200, versions.clone())
                } else {
                    responses.next().unwrap()
                };
                let head = format!(
                    "HTTP/1.1 {status} -\r\ncontent-length: {}\r\n\r\n",
                    body.len()
                );
                stream.write_all((head + &body).as_bytes()).await.unwrap();
                tokio::spawn(async move { stream.read_to_end(&mut Vec::new()).await });
            }
        });
        Client::new(socket)
    }

    #[tokio::test]
    async fn a_list_has_no_size_limit() {
        let dir = tempfile::tempdir().unwrap();
        let body = format!(r#"[{{"ID": "{}"}}]"#, "x".repeat(LIMIT));
        let client = client_of(&dir, ["1.24", "1.51"], body);
        assert_eq!(client.tasks(&[]).await.unwrap().len(), 1);
    }

    #[tokio::test]
    async fn the_nodes_are_listed_when_a_new_leader_knows_their_states() {
        let node = |state, message| json!([{"Status": {"State": state, "Message": message}}]);
        let responses = [
            (
                500,
                json!({"message": "rpc error: code = DeadlineExceeded"}),
            ),
            (
                200,
                node("unknown", "… due to leadership change in cluster"),
            ),
            (200, node("ready", "")),
            (200, node("unknown", "")),
            (500, json!({"message": "The swarm does not have a leader."})),
        ];
        let responses = responses.map(|(status, body)| (status, body.to_string()));
        let dir = tempfile::tempdir().unwrap();
        let mut client = client_with(&dir, ["1.24", "1.51"], responses.into_iter());
        client.election_timeout = REQUEST_TIMEOUT;
        let started = Instant::now();
        let stopwatch = client.stopwatch();
        assert!(client.nodes().await.unwrap()[0].is_ready);
        assert!(stopwatch.elapsed() + 2 * ELECTION_POLL_INTERVAL <= started.elapsed());
        // This node has never connected, and would be waited for each time.
        assert!(client.nodes().await.unwrap()[0].is_unknown);
        client.election_timeout = Duration::ZERO;
        assert!(client.nodes().await.is_err());
    }

    #[tokio::test]
    async fn an_election_that_does_not_end_counts_against_limits() {
        let dir = tempfile::tempdir().unwrap();
        let refusal = json!({"message": "The swarm does not have a leader."}).to_string();
        let mut client = client_with(&dir, ["1.24", "1.51"], std::iter::repeat((500, refusal)));
        client.election_timeout = ELECTION_POLL_INTERVAL;
        let stopwatch = client.stopwatch();
        assert!(client.nodes().await.is_err());
        assert!(stopwatch.elapsed() >= ELECTION_POLL_INTERVAL);
    }

    #[tokio::test]
    async fn every_request_has_a_version_that_the_daemon_supports() {
        for (oldest, newest, usual) in [
            ("1.12", "1.41", "1.41"),
            ("1.24", "1.51", "1.44"),
            ("1.50", "1.60", "1.50"),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let client = client_of(&dir, [oldest, newest], String::new());
            for (path, version) in [("/services", newest), ("/tasks", newest), ("/info", usual)] {
                assert_eq!(
                    client.versioned(path).await.unwrap(),
                    format!("/v{version}{path}")
                );
            }
        }
    }

    #[tokio::test]
    async fn a_daemon_responds_while_swarm_is_locked() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("docker.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        let daemon = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut method = [0; 7];
            stream.read_exact(&mut method).await.unwrap();
            if method == *b"OPTIONS" {
                stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
            }
            stream
        };
        let client = Client::new(socket);
        let (responds, _stream) = tokio::join!(client.responds(REQUEST_TIMEOUT), daemon);
        assert!(responds);
    }
}
