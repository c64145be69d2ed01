//! Serves the local API. Handlers ask the cluster themselves, so that the agent's loop never waits for
//! another host.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use axum::body::Bytes;
use axum::extract::rejection::JsonRejection;
use axum::extract::{FromRequest, Request, State};
use axum::http::StatusCode;
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use overlay_agent::AgentHandle;
use overlay_api::requests::{self, RESTART, Unknown};
use overlay_api::{
    AgentVersion, Detach, Detached, ErrorBody, InUse, Instance, Status, Unavailable, VtepInfo,
};
use overlay_docker::Plugin;
use serde::de::DeserializeOwned;
use tokio::net::UnixListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::caller::Peer;
use super::ctx::Ctx;
use super::findings::{self, Depth};
use super::routing::{get, post};
use super::web::Web;

const VERSION: &str = env!("CARGO_PKG_VERSION");
/// How long requests in progress may take when the agent stops.
pub(super) const ANSWER_WAIT: Duration = Duration::from_secs(5);

/// The running server.
pub struct Api {
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
    /// Tasks that run beside the server.
    beside: Vec<JoinHandle<()>>,
}

impl Api {
    /// Stops the server once it has answered the requests in progress.
    pub async fn stop(self) {
        self.beside.iter().for_each(JoinHandle::abort);
        let _ = self.stop.send(());
        let _ = tokio::time::timeout(ANSWER_WAIT, self.task).await;
    }
}

/// Starts serving on the instance's socket, which only root and `group` may open, and where `web`
/// listens.
///
/// # Errors
/// Returns an error if the socket can't be created.
pub fn start(
    instance: &Instance,
    group: Option<u32>,
    agent: AgentHandle,
    docker: Option<Arc<Plugin>>,
    web: Option<Web>,
) -> Result<Api> {
    let ctx = Ctx {
        agent,
        docker,
        last_verify: Arc::default(),
        instance: Arc::new(instance.clone()),
    };
    let path = instance.socket();
    // We hold the instance's lock, so this is a dead agent's socket.
    let _ = fs::remove_file(&path);
    let listener =
        UnixListener::bind(&path).with_context(|| format!("can't serve on {}", path.display()))?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
    if let Some(group) = group {
        let given = chown(&path, None, Some(group));
        given
            .with_context(|| format!("can't change the group of {} to {group}", path.display()))?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o660))?;
    }
    let requests = ctx.cluster.peer_requests();
    let mut beside = vec![
        tokio::spawn(super::peers::serve(ctx.clone(), requests)),
        tokio::spawn(super::seen_by_others::watch(ctx.clone())),
    ];
    beside.extend(web.map(|web| tokio::spawn(web.serve(ctx.clone()))));
    let router = Router::new()
        .route("/v1/version", get(version))
        .route("/v1/status", get(status))
        .route("/v1/vteps", get(vteps))
        .route("/v1/detach", post(detach))
        .merge(super::networks::router())
        .merge(super::containers::router())
        .merge(super::ingress::router())
        .merge(super::paths::router())
        .merge(super::fdb::router())
        .merge(super::admin::router())
        .merge(findings::router())
        .merge(super::all_hosts::router())
        .merge(super::services::router())
        .merge(super::policies::router())
        .merge(super::keys::router())
        .merge(super::mdb::router())
        .merge(super::datapath::router())
        .merge(super::attachments::router())
        .merge(super::metrics::router())
        .merge(super::monitor::router())
        .merge(super::overview::router())
        .merge(super::trace::router())
        .merge(super::docker::router())
        .layer(middleware::from_fn(refuse_unknown))
        .with_state(ctx);
    let (stop, stopped) = oneshot::channel::<()>();
    let task = tokio::spawn(async move {
        let service = router.into_make_service_with_connect_info::<Peer>();
        let served = axum::serve(listener, service).with_graceful_shutdown(async {
            let _ = stopped.await;
        });
        if let Err(error) = served.await {
            tracing::error!(%error, "the API stopped unexpectedly");
        }
    });
    Ok(Api { stop, task, beside })
}

/// An error response.
pub(super) struct ApiError(StatusCode, String);

impl<E: Into<anyhow::Error>> From<E> for ApiError {
    fn from(error: E) -> ApiError {
        let error = error.into();
        let status = if error.is::<Unavailable>() {
            StatusCode::SERVICE_UNAVAILABLE
        } else if error.is::<InUse>() {
            StatusCode::CONFLICT
        } else {
            StatusCode::BAD_REQUEST
        };
        ApiError(status, format!("{error:#}"))
    }
}

/// A request's JSON body. An invalid or too large one gets the same kind of response as any other error.
pub(super) struct Body<T>(pub T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for Body<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &S) -> Result<Body<T>, ApiError> {
        match Json::from_request(request, state).await {
            Ok(Json(body)) => Ok(Body(body)),
            // Such as an enum value that this version doesn't have.
            Err(JsonRejection::JsonDataError(error)) => {
                Err(ApiError(error.status(), with_remedy(&error.body_text())))
            }
            Err(rejection) => Err(ApiError(rejection.status(), rejection.body_text())),
        }
    }
}

/// Refuses a request of which a handler would ignore a part, as one from a newer client may have.
async fn refuse_unknown(request: Request, next: Next) -> Result<Response, ApiError> {
    let (head, body) = request.into_parts();
    let body = Bytes::from_request(Request::new(body), &()).await;
    let body = body.map_err(|rejection| ApiError(rejection.status(), rejection.body_text()))?;
    if let Err(unknown) = requests::check(&head.method, &head.uri, &body) {
        let status = match unknown {
            Unknown::Path => StatusCode::NOT_FOUND,
            Unknown::Method => StatusCode::METHOD_NOT_ALLOWED,
            Unknown::Parameter(_) => StatusCode::BAD_REQUEST,
            Unknown::Field(_) => StatusCode::UNPROCESSABLE_ENTITY,
        };
        return Err(ApiError(status, with_remedy(&unknown.to_string())));
    }
    Ok(next.run(Request::from_parts(head, body.into())).await)
}

/// Completes the message for a request that is either wrong or meant for a later version.
fn with_remedy(problem: &str) -> String {
    format!("{problem}: correct the request, or if it needs a version after {VERSION}, {RESTART}")
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let ApiError(status, error) = self;
        (status, Json(ErrorBody { error })).into_response()
    }
}

pub(super) type Answer<T> = Result<Json<T>, ApiError>;

async fn version() -> Json<AgentVersion> {
    let version = VERSION.to_owned();
    Json(AgentVersion { version })
}

async fn status(State(ctx): State<Ctx>) -> Answer<Status> {
    let mut status = ctx.status().await?;
    findings::add_to_status(&mut status, findings::collect(&ctx, Depth::Status).await?);
    Ok(Json(status))
}

async fn vteps(State(ctx): State<Ctx>) -> Answer<Vec<VtepInfo>> {
    Ok(Json(shown_vteps(&ctx).await?))
}

/// The VTEPs with the addresses that users know them by.
pub(super) async fn shown_vteps(ctx: &Ctx) -> anyhow::Result<Vec<VtepInfo>> {
    let mut all = ctx.vteps().await?;
    for vtep in &mut all {
        vtep.address = ctx.cluster.display_addr(vtep.address);
    }
    all.sort_by_key(|vtep| vtep.address);
    Ok(all)
}

async fn detach(State(ctx): State<Ctx>, Body(ask): Body<Detach>) -> Answer<Detached> {
    Ok(Json(ctx.leave(ask.force).await?))
}
