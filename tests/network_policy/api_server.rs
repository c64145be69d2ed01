//! As much of the Kubernetes API server as agents need: a Secret, nodes, and lists of objects that
//! can be watched.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use futures_util::{Stream, StreamExt as _, stream};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Bytes, Frame, Incoming};
use hyper::header::RETRY_AFTER;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use overlay_lab::Ns;
use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;

const PORT: u16 = 6443;
/// Number of pages that a list is split into, even a short one.
const PAGES: usize = 3;

/// The server. It runs until this process ends.
#[derive(Clone)]
pub struct ApiServer(Arc<State>);

struct State {
    objects: Mutex<Objects>,
    /// Resource version of the last change.
    version: watch::Sender<u64>,
    /// Changes when all connections are to end.
    era: watch::Sender<u64>,
}

#[derive(Default)]
struct Objects {
    /// Objects by collection, then by `NAMESPACE/NAME`.
    all: BTreeMap<String, BTreeMap<String, Value>>,
    changes: Vec<(u64, String, Value)>,
    is_away: bool,
    /// The Secret that hosts use to join, as JSON.
    secret: String,
    /// A collection that nobody may list.
    refused: Option<String>,
    /// Whether lists and watches fail.
    lacks_etcd: bool,
    /// Until when lists and watches are told to retry later.
    busy_until: Option<Instant>,
    /// How many have been told so.
    turned_away: usize,
}

type Body = StreamBody<stream::BoxStream<'static, Result<Frame<Bytes>, Infallible>>>;

impl ApiServer {
    /// Serves in a network namespace, and writes a service account's files to `dir`.
    pub fn serve(ns: &Ns, ip: Ipv4Addr, dir: &Path) -> Result<ApiServer> {
        let own = rcgen::generate_simple_self_signed([ip.to_string()])?;
        for (file, text) in [
            ("ca.crt", own.cert.pem()),
            ("namespace", "kube".to_owned()),
            ("token", "let-me-in".to_owned()),
        ] {
            std::fs::write(dir.join(file), text)?;
        }
        let key = PrivateKeyDer::try_from(own.signing_key.serialize_der());
        let key = key.map_err(anyhow::Error::msg)?;
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let tls = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(vec![own.cert.der().clone()], key)?;
        let tls = TlsAcceptor::from(Arc::new(tls));
        let any = SocketAddr::from((Ipv4Addr::UNSPECIFIED, PORT));
        let listener = ns.within(|| Ok(TcpListener::bind(any)?))?;
        listener.set_nonblocking(true)?;
        let server = ApiServer(Arc::new(State {
            objects: Mutex::default(),
            version: watch::channel(1).0,
            era: watch::channel(0).0,
        }));
        let serving = server.clone();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        std::thread::spawn(move || runtime.block_on(serving.accept(listener, tls)));
        Ok(server)
    }

    /// The environment variables by which a pod finds the server.
    pub fn variables(ip: Ipv4Addr) -> String {
        format!("KUBERNETES_SERVICE_HOST={ip} KUBERNETES_SERVICE_PORT={PORT}")
    }

    async fn accept(self, listener: TcpListener, tls: TlsAcceptor) -> Result<()> {
        let listener = tokio::net::TcpListener::from_std(listener)?;
        loop {
            let (stream, _) = listener.accept().await?;
            if self.0.objects.lock().is_away {
                continue;
            }
            let (tls, server) = (tls.clone(), self.clone());
            let mut era = self.0.era.subscribe();
            tokio::spawn(async move {
                let Ok(stream) = tls.accept(stream).await else {
                    return;
                };
                let answer = service_fn(|request| {
                    let server = server.clone();
                    async move { Ok::<_, Infallible>(server.answer(request).await) }
                });
                let served = hyper::server::conn::http1::Builder::new()
                    .serve_connection(TokioIo::new(stream), answer);
                tokio::select! {
                    _ = served => {}
                    _ = era.changed() => {}
                }
            });
        }
    }

    /// Creates or replaces an object.
    pub fn apply(&self, collection: &str, mut object: Value) {
        let key = key(&object);
        self.change(collection, |all, version| {
            object["metadata"]["resourceVersion"] = version.to_string().into();
            let old = all.insert(key, object.clone());
            let kind = if old.is_some() { "MODIFIED" } else { "ADDED" };
            json!({ "type": kind, "object": object })
        });
    }

    /// Deletes the object `NAMESPACE/NAME`.
    pub fn delete(&self, collection: &str, key: &str) -> Result<()> {
        let is_there = |objects: &Objects| objects.all.get(collection)?.get(key).map(drop);
        is_there(&self.0.objects.lock()).with_context(|| format!("no {collection} {key}"))?;
        self.change(collection, |all, version| {
            let mut object = all.remove(key).unwrap_or_default();
            object["metadata"]["resourceVersion"] = version.to_string().into();
            json!({ "type": "DELETED", "object": object })
        });
        Ok(())
    }

    fn change(
        &self,
        collection: &str,
        change: impl FnOnce(&mut BTreeMap<String, Value>, u64) -> Value,
    ) {
        let mut objects = self.0.objects.lock();
        let version = *self.0.version.borrow() + 1;
        let all = objects.all.entry(collection.to_owned()).or_default();
        let event = change(all, version);
        let change = (version, collection.to_owned(), event);
        objects.changes.push(change);
        drop(objects);
        self.0.version.send_replace(version);
    }

    /// The join Secret, as it was last written.
    pub fn secret(&self) -> String {
        self.0.objects.lock().secret.clone()
    }

    /// Ends all connections, and forgets all earlier changes. With `true`, no new connections are
    /// served until this is called with `false`.
    pub fn go_away(&self, is_away: bool) {
        let mut objects = self.0.objects.lock();
        objects.is_away = is_away;
        objects.changes.clear();
        drop(objects);
        self.0.era.send_modify(|era| *era += 1);
    }

    /// Ends all connections, and fails lists and watches until [`ApiServer::restore_etcd`].
    pub fn lose_etcd(&self) {
        self.0.objects.lock().lacks_etcd = true;
        self.0.era.send_modify(|era| *era += 1);
    }

    /// Goes back to the first version. The objects stay.
    pub fn restore_etcd(&self) {
        let mut objects = self.0.objects.lock();
        objects.changes.clear();
        objects.lacks_etcd = false;
        self.0.version.send_replace(1);
    }

    /// Ends all connections, and asks clients to stay away for `time`.
    pub fn overload(&self, time: Duration) {
        self.0.objects.lock().busy_until = Some(Instant::now() + time);
        self.0.era.send_modify(|era| *era += 1);
    }

    /// The number of requests for policies that came during an overload.
    pub fn turned_away(&self) -> usize {
        self.0.objects.lock().turned_away
    }

    /// The response to a list or a watch that can't be served now.
    fn turn_away(&self, collection: &str) -> Option<Response<Body>> {
        let mut objects = self.0.objects.lock();
        if objects.lacks_etcd {
            return Some(whole(StatusCode::SERVICE_UNAVAILABLE, "{}".to_owned()));
        }
        let left = objects.busy_until?.checked_duration_since(Instant::now())?;
        objects.turned_away += usize::from(collection == "networkpolicies");
        let mut response = whole(StatusCode::TOO_MANY_REQUESTS, "{}".to_owned());
        let seconds = left.as_secs() + 1;
        response.headers_mut().insert(RETRY_AFTER, seconds.into());
        Some(response)
    }

    /// Forbids agents to list a collection. `None` allows them all again.
    pub fn refuse(&self, collection: Option<&str>) {
        self.0.objects.lock().refused = collection.map(str::to_owned);
    }

    async fn answer(&self, request: Request<Incoming>) -> Response<Body> {
        let (head, body) = request.into_parts();
        let path = head.uri.path();
        let collection = path.rsplit('/').next().unwrap_or_default().to_owned();
        let query = head.uri.query().unwrap_or_default();
        let field = |name: &str| {
            let mut fields = query.split('&').filter_map(|field| field.split_once('='));
            let found = fields.find(|(key, _)| *key == name);
            found.and_then(|(_, value)| value.parse::<u64>().ok())
        };
        if path.contains("/secrets/") {
            let written = match head.method == Method::PUT {
                true => body.collect().await.ok(),
                false => None,
            };
            let mut objects = self.0.objects.lock();
            if let Some(body) = written {
                objects.secret = String::from_utf8_lossy(&body.to_bytes()).into_owned();
            }
            let secret = objects.secret.clone();
            let secret = if secret.is_empty() { "{}" } else { &secret };
            return whole(StatusCode::OK, secret.to_owned());
        }
        if self.0.objects.lock().refused.as_ref() == Some(&collection) {
            return whole(StatusCode::FORBIDDEN, "{}".to_owned());
        }
        if let Some(response) = self.turn_away(&collection) {
            return response;
        }
        if field("watch").is_some() {
            let since = field("resourceVersion").unwrap_or_default();
            // The agent takes a watch that outlasts its timeout for a sign of a hanging server.
            let limit = field("timeoutSeconds").map_or(Duration::MAX, Duration::from_secs);
            let changes = self
                .changes(collection, since)
                .take_until(tokio::time::sleep(limit));
            return response(StatusCode::OK, changes.boxed());
        }
        let objects = self.0.objects.lock();
        let all = objects.all.get(&collection);
        let skip = field("continue").and_then(|at| usize::try_from(at).ok());
        let skip = skip.unwrap_or_default();
        let limit = field("limit").and_then(|limit| usize::try_from(limit).ok());
        let limit = limit.unwrap_or(usize::MAX);
        let size = all.map_or(0, BTreeMap::len).div_ceil(PAGES).clamp(1, limit);
        let rest = all.into_iter().flat_map(BTreeMap::values).skip(skip);
        let items: Vec<&Value> = rest.clone().take(size).collect();
        let next = match rest.count() > size {
            true => (skip + size).to_string(),
            false => String::new(),
        };
        let version = self.0.version.borrow().to_string();
        let metadata = json!({ "resourceVersion": version, "continue": next });
        let items = serde_json::to_string(&items).unwrap_or_default();
        let list = format!(r#"{{"metadata":{metadata},"items":{items}}}"#);
        whole(StatusCode::OK, list)
    }

    /// Streams a collection's changes since a version, and all later ones.
    fn changes(
        &self,
        collection: String,
        since: u64,
    ) -> impl Stream<Item = Result<Frame<Bytes>, Infallible>> + use<> {
        let (state, version) = (Arc::clone(&self.0), self.0.version.subscribe());
        let first = state
            .objects
            .lock()
            .changes
            .first()
            .map(|(first, ..)| *first);
        let oldest = first.unwrap_or(*version.borrow() + 1);
        let expired = (since + 1 < oldest).then(|| {
            let why = json!({ "code": 410, "message": "too old" });
            json!({ "type": "ERROR", "object": why })
        });
        let rest = stream::unfold(
            (state, version, since),
            move |(state, mut version, since)| {
                let collection = collection.clone();
                async move {
                    loop {
                        let now = *version.borrow_and_update();
                        let text: String = {
                            let objects = state.objects.lock();
                            let seen = objects.changes.partition_point(|(at, ..)| *at <= since);
                            let news = objects.changes[seen..].iter();
                            let news = news.filter(|(at, of, _)| *at <= now && *of == collection);
                            news.map(|(_, _, event)| format!("{event}\n")).collect()
                        };
                        if !text.is_empty() {
                            return Some((frame(text), (state, version, now)));
                        }
                        version.changed().await.ok()?;
                    }
                }
            },
        );
        let error = expired.map(|event| frame(format!("{event}\n")));
        let rest = match error.is_some() {
            true => stream::empty().boxed(),
            false => rest.boxed(),
        };
        stream::iter(error).chain(rest)
    }
}

fn key(object: &Value) -> String {
    let text = |field: &str| object["metadata"][field].as_str().unwrap_or_default();
    format!("{}/{}", text("namespace"), text("name"))
}

fn frame(text: String) -> Result<Frame<Bytes>, Infallible> {
    Ok(Frame::data(text.into()))
}

fn whole(status: StatusCode, text: String) -> Response<Body> {
    response(status, stream::iter([frame(text)]).boxed())
}

fn response(
    status: StatusCode,
    body: stream::BoxStream<'static, Result<Frame<Bytes>, Infallible>>,
) -> Response<Body> {
    let mut response = Response::new(StreamBody::new(body));
    *response.status_mut() = status;
    response
}
