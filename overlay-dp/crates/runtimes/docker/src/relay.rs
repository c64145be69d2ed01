//! The process of the managed plugin. Docker runs it in a container, from a copy of this program.
//!
//! It passes the calls about endpoints on to the agent, and answers all others itself. So Docker
//! finds the driver, and a new Swarm leader restores its allocations, even while no agent runs.
//!
//! An installed copy outlives upgrades while it is in use, so the agent must keep serving what this sends.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::{Method, StatusCode, Uri};
use axum::response::Response;
use overlay_api::http;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::UnixStream;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, timeout};

use crate::client::request;
use crate::wire::NetworkRequest;
use crate::wire::http::{listen, parse, reply};

/// The last release that has changed the relay. The agent replaces a plugin with any other value.
pub(crate) const RELEASE: &str = "0.7.0";
/// The path of the program in the plugin's container.
pub(crate) const PROGRAM: &str = "/overlay-dp-relay";
/// The name of the socket on which Docker calls the plugin.
pub(crate) const SOCKET: &str = "relay.sock";
/// Takes the place of `NetworkDriver` in the paths of calls to the agent.
pub(crate) const RELAYED: &str = "SwarmDriver";

/// How long a starting container waits for the agent, which may be restarting.
const AGENT_TIMEOUT: Duration = Duration::from_secs(15);
/// For how long after such a wait has failed further starts don't wait.
const ABSENCE_WINDOW: Duration = Duration::from_secs(60);
/// How long the agent may take to create or join an endpoint. Its own waits are shorter.
const SETUP_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a stopping container waits for each response of the agent.
const TEARDOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// How often to try to connect meanwhile.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum size of the agent's reply, in bytes.
const LIMIT: usize = 1 << 20;
/// How long it takes to create a network within [`RETRY_WINDOW`] of a deletion. Docker deletes a network with
/// a node's last task, fails the starts of the replacements, and retries them at once. Each retry then has to
/// wait here, which lets Docker handle the failed attempt first: see `revive::kill_if_stranded`.
const RETRY_DELAY: Duration = Duration::from_millis(1500);
const RETRY_WINDOW: Duration = Duration::from_secs(10);

static LAST_DELETION: Mutex<Option<Instant>> = Mutex::new(None);
static LAST_ABSENCE: Mutex<Option<Instant>> = Mutex::new(None);

/// Runs the relay if that is what the program was started as. Its argument is the agent's socket.
pub fn called() -> Option<ExitCode> {
    let mut args = std::env::args_os();
    if args.next()? != PROGRAM {
        return None;
    }
    let agent = PathBuf::from(args.next()?);
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().build().map_err(anyhow::Error::from);
    Some(match runtime.and_then(|it| it.block_on(serve(agent))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("overlay-dp: {error:#}");
            ExitCode::FAILURE
        }
    })
}

async fn serve(agent: PathBuf) -> Result<()> {
    // The kernel doesn't end a container's first process for a signal without a handler.
    let mut terminate = signal(SignalKind::terminate())?;
    let listener = listen(&Path::new("/run/docker/plugins").join(SOCKET))?;
    let router = Router::new().fallback(call).with_state(Arc::from(agent));
    tokio::select! {
        served = axum::serve(listener, router) => Ok(served?),
        _ = terminate.recv() => Ok(()),
    }
}

async fn call(State(agent): State<Arc<Path>>, uri: Uri, body: Bytes) -> Response {
    let method = uri.path().strip_prefix("/NetworkDriver.");
    match method {
        Some("DeleteNetwork") => *LAST_DELETION.lock() = Some(Instant::now()),
        Some("CreateNetwork")
            if LAST_DELETION
                .lock()
                .is_some_and(|at| at.elapsed() < RETRY_WINDOW) =>
        {
            tokio::time::sleep(RETRY_DELAY).await
        }
        _ => {}
    }
    match answer(&agent, method.unwrap_or_default(), body).await {
        Some(Ok(answer)) => reply(StatusCode::OK, &answer),
        Some(Err(error)) => reply(StatusCode::OK, &json!({"Err": format!("{error:#}")})),
        None => reply(StatusCode::NOT_FOUND, &json!({"Err": "no such method"})),
    }
}

/// Returns `None` if there is no such method.
async fn answer(agent: &Path, method: &str, body: Bytes) -> Option<Result<Value>> {
    Some(match method {
        "GetCapabilities" => Ok(json!({"Scope": "global", "ConnectivityScope": "global"})),
        // Swarm keeps the options of the reply. It would hide an error, so nothing is checked here.
        "AllocateNetwork" => {
            parse::<NetworkRequest>(&body).map(|it| json!({"Options": it.options}))
        }
        "EndpointOperInfo" => Ok(json!({"Value": {}})),
        "CreateEndpoint" | "Join" => match connect(agent).await {
            Ok(stream) => timeout(SETUP_TIMEOUT, forward(stream, method, body))
                .await
                .unwrap_or_else(|_| {
                    Err(anyhow!(
                        "the overlay-dp agent on this node does not respond: restart it if this \
                         persists"
                    ))
                }),
            Err(error) => Err(error),
        },
        // The agent finds out later what Docker no longer has.
        "Leave" | "DeleteEndpoint" | "DeleteNetwork" => match UnixStream::connect(agent).await {
            Ok(stream) => timeout(TEARDOWN_TIMEOUT, forward(stream, method, body))
                .await
                .unwrap_or(Ok(json!({}))),
            Err(_) => Ok(json!({})),
        },
        // Docker only tells a network's name later, and publishes ports through its own bridge.
        "CreateNetwork"
        | "FreeNetwork"
        | "DiscoverNew"
        | "DiscoverDelete"
        | "ProgramExternalConnectivity"
        | "RevokeExternalConnectivity" => Ok(json!({})),
        _ => return None,
    })
}

/// Waits for an agent that is restarting, but not for one that has just failed to come. Swarm avoids a node after
/// five failed starts of a service, so these should be quick.
async fn connect(agent: &Path) -> Result<UnixStream> {
    let is_absent = LAST_ABSENCE
        .lock()
        .is_some_and(|at| at.elapsed() < ABSENCE_WINDOW);
    let deadline = Instant::now() + AGENT_TIMEOUT;
    loop {
        match UnixStream::connect(agent).await {
            Err(_) if !is_absent && Instant::now() < deadline => {
                tokio::time::sleep(POLL_INTERVAL).await
            }
            done => {
                *LAST_ABSENCE.lock() = done.is_err().then(Instant::now);
                return done.context("no overlay-dp agent runs on this node: start it");
            }
        }
    }
}

async fn forward(agent: UnixStream, method: &str, body: Bytes) -> Result<Value> {
    let request = request(Method::POST, &format!("/{RELAYED}.{method}"));
    let response = http::send_bytes(agent, request, body).await;
    let response = response.context("the overlay-dp agent has stopped")?;
    let bytes = http::read(response, LIMIT, "the agent's").await?;
    Ok(serde_json::from_slice(&bytes)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_missing_or_hung_agent_fails_starts_and_lets_containers_stop() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("agent.sock");
        for expected in [AGENT_TIMEOUT, Duration::ZERO] {
            let started = Instant::now();
            assert!(connect(&socket).await.is_err());
            assert_eq!(started.elapsed().as_secs(), expected.as_secs());
        }
        let _listener = listen(&socket).unwrap();
        for (method, succeeds) in [("CreateEndpoint", false), ("Join", false), ("Leave", true)] {
            let response = timeout(2 * SETUP_TIMEOUT, answer(&socket, method, Bytes::new())).await;
            assert_eq!(response.unwrap().unwrap().is_ok(), succeeds, "{method}");
        }
    }

    #[tokio::test]
    async fn swarm_allocates_and_frees_without_an_agent() {
        let ask = async |method, body: &'static str| {
            let answer = answer("/nonexistent".as_ref(), method, body.into()).await;
            answer.map(Result::unwrap)
        };
        let options = json!({"Options": {"encrypted": ""}});
        let request = r#"{"NetworkID":"n","Options":{"encrypted":""},"IPv6Data":null}"#;
        assert_eq!(ask("AllocateNetwork", request).await, Some(options));
        assert_eq!(ask("DeleteEndpoint", "{}").await, Some(json!({})));
        assert_eq!(ask("GwAllocCheck", "{}").await, None);
    }
}
