//! The status page and the metrics, which `attach --metrics` serves over TCP. They are read-only,
//! and everyone who can reach the address has access, except for containers. So they are off by
//! default, and on loopback unless another address is given.
//!
//! | request | answer |
//! |---|---|
//! | `GET /` | the status page, with its style and scripts |
//! | `GET /metrics` | the metrics |
//! | `GET /api/overview` | [`overlay_api::overview::Overview`] of the whole cluster |
//! | `GET /api/connections` | who connects to whom |
//! | `GET /api/health` | all hosts' findings, and their counts of the services' connections |

mod connections;
pub(crate) mod health;
mod visitors;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use axum::Router;
use axum::body::Bytes;
use axum::extract::{Request, State};
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::{HeaderValue, StatusCode};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use serde::Serialize;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex, Semaphore};

pub use visitors::Visitors;

use super::caller::ForRequest;
use super::ctx::Ctx;
use super::routing::get;
use super::server::ApiError;
use super::{metrics, overview};

/// The page loads nothing from other sites, has no inline code or styles, and submits no forms.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
     img-src 'self' data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// Connections that are served at a time; others wait.
const CONNECTIONS: usize = 64;
/// Timeout for a request and its answer.
const PATIENCE: Duration = Duration::from_secs(15);
/// How long an answer is reused for other requests.
const FRESH: Duration = Duration::from_secs(1);

/// The same for the connections and the health, which take requests to all hosts.
const ALL_HOSTS_FRESH: Duration = Duration::from_secs(4);

/// The page's files, each with its path and its media type.
const FILES: [(&str, &str, &str); 7] = [
    ("/", "text/html", include_str!("web/index.html")),
    ("/style.css", "text/css", include_str!("web/style.css")),
    ("/page.js", SCRIPT, include_str!("web/page.js")),
    ("/requests.js", SCRIPT, include_str!("web/requests.js")),
    ("/findings.js", SCRIPT, include_str!("web/findings.js")),
    ("/services.js", SCRIPT, include_str!("web/services.js")),
    ("/picture.js", SCRIPT, include_str!("web/picture.js")),
];
const SCRIPT: &str = "text/javascript";

/// The listening socket.
pub struct Web {
    listener: TcpListener,
    address: SocketAddr,
    visitors: Visitors,
}

impl Web {
    /// Binds the address.
    ///
    /// # Errors
    /// Returns an error, with advice, if the address is not available.
    pub async fn bind(address: SocketAddr, visitors: Visitors) -> Result<Web> {
        let listener = TcpListener::bind(address).await.with_context(|| {
            format!("can't serve metrics on {address}/tcp: choose another address with --metrics")
        })?;
        let address = listener.local_addr()?;
        Ok(Web {
            listener,
            address,
            visitors,
        })
    }

    /// The address it listens on.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Serves forever.
    pub(super) async fn serve(self, ctx: Ctx) {
        let visitors = Arc::new(self.visitors);
        let service = TowerToHyperService::new(router(ctx.clone(), Arc::clone(&visitors)));
        let closed = TowerToHyperService::new(Router::new().fallback(|| async {
            let remedy =
                "containers may not read this: see 'overlay-dp attach --metrics-containers'\n";
            (StatusCode::FORBIDDEN, remedy)
        }));
        let slots = Arc::new(Semaphore::new(CONNECTIONS));
        loop {
            let Ok(slot) = Arc::clone(&slots).acquire_owned().await else {
                return;
            };
            let (stream, from) = match self.listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::debug!(%error, "can't accept a connection to the status page");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                    continue;
                }
            };
            let may = ctx
                .cluster
                .state(|state| visitors.lets_in(from.ip(), state.routed_subnets()));
            let service = if may { &service } else { &closed }.clone();
            tokio::spawn(async move {
                let _slot = slot;
                // Slow or silent clients must not keep others out.
                let _ = tokio::time::timeout(PATIENCE, one(stream, service)).await;
            });
        }
    }
}

async fn one(stream: TcpStream, service: TowerToHyperService<Router>) {
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service);
    if let Err(error) = served.await {
        tracing::debug!(%error, "a viewer's connection");
    }
}

/// State shared by the handlers.
#[derive(Clone)]
struct Shared {
    ctx: Ctx,
    overview: Arc<Kept>,
    connections: Arc<Kept>,
    health: Arc<Kept>,
    metrics: Arc<Kept>,
}

/// The latest answer, and when it was made. Requests within [`FRESH`] get the same one, so many
/// viewers cost as much as one.
type Kept = Mutex<Option<(Instant, Bytes)>>;

impl ForRequest for Shared {}

fn router(ctx: Ctx, visitors: Arc<Visitors>) -> Router {
    let mut router = Router::<Shared>::new();
    for (path, kind, text) in FILES {
        router = router.route(path, get(move || part(kind, text)));
    }
    router
        .route("/api/health", get(serve_health))
        .route("/api/connections", get(serve_connections))
        .route("/api/overview", get(overview_kept))
        .route("/metrics", get(metrics_kept))
        .fallback(|| async { (StatusCode::NOT_FOUND, "no such page\n") })
        .with_state(Shared {
            ctx,
            overview: Arc::default(),
            connections: Arc::default(),
            health: Arc::default(),
            metrics: Arc::default(),
        })
        .layer(middleware::from_fn(move |request, next| {
            guard(Arc::clone(&visitors), request, next)
        }))
}

async fn part(kind: &'static str, text: &'static str) -> Response {
    ([(CONTENT_TYPE, format!("{kind}; charset=utf-8"))], text).into_response()
}

async fn overview_kept(State(shared): State<Shared>) -> Result<Response, ApiError> {
    kept_json(&shared.overview, FRESH, overview::gather(&shared.ctx, true)).await
}

async fn serve_connections(State(shared): State<Shared>) -> Result<Response, ApiError> {
    let gather = connections::gather(&shared.ctx);
    kept_json(&shared.connections, ALL_HOSTS_FRESH, gather).await
}

async fn serve_health(State(shared): State<Shared>) -> Result<Response, ApiError> {
    let gather = async { anyhow::Ok(health::gather(&shared.ctx).await) };
    kept_json(&shared.health, ALL_HOSTS_FRESH, gather).await
}

async fn metrics_kept(State(shared): State<Shared>) -> Result<Response, ApiError> {
    let text = kept(&shared.metrics, FRESH, metrics::text(&shared.ctx)).await?;
    Ok(([(CONTENT_TYPE, metrics::OPEN_METRICS)], text).into_response())
}

async fn kept_json<T: Serialize>(
    latest: &Kept,
    max_age: Duration,
    gather: impl Future<Output = Result<T>>,
) -> Result<Response, ApiError> {
    let make = async { anyhow::Ok(serde_json::to_string(&gather.await?)?) };
    let json = kept(latest, max_age, make).await?;
    Ok(([(CONTENT_TYPE, "application/json")], json).into_response())
}

async fn kept(
    latest: &Kept,
    max_age: Duration,
    make: impl Future<Output = Result<String>>,
) -> Result<Bytes> {
    let mut latest = latest.lock().await;
    if let Some((_, bytes)) = latest.as_ref().filter(|(at, _)| at.elapsed() < max_age) {
        return Ok(bytes.clone());
    }
    let bytes = Bytes::from(make.await?);
    *latest = Some((Instant::now(), bytes.clone()));
    Ok(bytes)
}

/// Refuses requests for other sites' names, and adds security headers to answers.
async fn guard(visitors: Arc<Visitors>, request: Request, next: Next) -> Response {
    let mut response = match visitors.is_meant(request.headers()) {
        true => next.run(request).await,
        false => (
            StatusCode::MISDIRECTED_REQUEST,
            "open this page by the host's address or name, or allow this name with 'attach --metrics-name'\n",
        )
            .into_response(),
    };
    let headers = response.headers_mut();
    for (name, value) in [
        (CONTENT_SECURITY_POLICY, POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (REFERRER_POLICY, "no-referrer"),
        (CACHE_CONTROL, "no-store"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    response
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_page_needs_nothing_that_its_policy_forbids() {
        let page = include_str!("web/index.html");
        for inline in [
            "<style",
            "style=",
            "onclick",
            "onload",
            "javascript:",
            "http://",
            "https://",
        ] {
            assert!(!page.contains(inline), "{inline}");
        }
        let script = super::FILES.map(|(.., text)| text).concat();
        for unsafe_way in [
            "innerHTML",
            "outerHTML",
            "insertAdjacentHTML",
            "document.write",
            "eval(",
            "setAttribute(\"style",
        ] {
            assert!(!script.contains(unsafe_way), "{unsafe_way}");
        }
    }
}
