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
use super::routing::{delete, get, post};
use super::web::Web;
use super::{
    admin, all_hosts, attachments, containers, datapath, docker, fdb, ingress, keys, mdb, metrics,
    monitor, nat_traversal, networks, overview, paths, policies, recovery, rotate_ca, services,
    tokens, trace,
};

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
    let router = router()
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

/// The API's routes. The server refuses those that [`requests::check`] does not know.
fn router() -> Router<Ctx> {
    Router::new()
        .route("/v1/version", get(version))
        .route("/v1/status", get(status))
        .route("/v1/vteps", get(vteps))
        .route("/v1/detach", post(detach))
        .route("/v1/networks", get(networks::networks))
        .route("/v1/networks", post(networks::create))
        .route("/v1/networks/{name}", get(networks::network))
        .route("/v1/networks/{name}", delete(networks::remove))
        .route("/v1/networks/{name}/update", post(networks::update))
        .route("/v1/containers", get(containers::containers))
        .route("/v1/containers", post(containers::add))
        .route("/v1/containers", delete(containers::remove))
        .route("/v1/attachments", get(attachments::list))
        .route("/v1/attachments", delete(attachments::remove))
        .route("/v1/attachments/check", post(attachments::check))
        .route("/v1/services", get(services::services))
        .route("/v1/services", post(services::create))
        .route("/v1/services/{name}", get(services::service))
        .route("/v1/services/{name}", delete(services::remove))
        .route("/v1/services/{name}/update", post(services::update))
        .route("/v1/fdb", get(fdb::fdb))
        .route("/v1/fdb", post(fdb::add))
        .route("/v1/fdb", delete(fdb::remove))
        .route("/v1/mdb", get(mdb::mdb))
        .route("/v1/ingress/check", post(ingress::serve))
        .route("/v1/paths/check", post(paths::serve))
        .route("/v1/hosts", get(admin::hosts))
        .route("/v1/hosts/{host}", get(admin::host))
        .route("/v1/hosts/{host}", delete(admin::host_remove))
        .route("/v1/hosts/{host}/role", post(admin::role))
        .route("/v1/cluster", get(admin::cluster))
        .route("/v1/cluster/backup", get(admin::backup))
        .route("/v1/cluster/encryption", post(admin::encryption))
        .route("/v1/cluster/nat-traversal", post(nat_traversal::set))
        .route(
            "/v1/cluster/nat-traversal/listen",
            post(nat_traversal::listen),
        )
        .route("/v1/cluster/recover", post(recovery::recover))
        .route("/v1/cluster/rotate-ca", post(rotate_ca::rotate))
        .route("/v1/token", post(tokens::permanent))
        .route("/v1/tokens", get(tokens::list))
        .route("/v1/tokens", post(tokens::create))
        .route("/v1/tokens/{id}", delete(tokens::remove))
        .route("/v1/keys", get(keys::keys))
        .route("/v1/keys/rotate", post(keys::rotate))
        .route("/v1/datapath/try", post(datapath::start))
        .route("/v1/datapath/end", post(datapath::end))
        .route("/v1/docker/networks", post(docker::create))
        .route("/v1/verify", post(findings::verify))
        .route("/v1/findings", post(findings::findings))
        .route("/v1/cluster/verify", post(all_hosts::verify_all))
        .route("/v1/hosts/{host}/monitor", post(all_hosts::monitor_host))
        .route("/v1/hosts/{host}/report", get(all_hosts::report_host))
        .route("/v1/metrics", get(metrics::answer))
        .route("/v1/monitor", post(monitor::monitor))
        .route("/v1/overview", get(overview::overview))
        .route("/v1/trace", post(trace::trace))
        .merge(policies::router())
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
