//! Follows all objects of a kind: lists them, then watches for changes.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use http_body_util::BodyExt as _;
use hyper::body::{Body, Bytes, Incoming};
use hyper::header::RETRY_AFTER;
use hyper::{HeaderMap, Method, Response, StatusCode};
use overlay_api::http;
use overlay_core::backoff::Backoff;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::time::{sleep, timeout};

use super::object::Object;
use super::server::{ApiServer, OBJECT};

/// Objects per page of a list.
const PAGE: usize = 1000;
/// Maximum size of a page, and of one change, in bytes.
const LIMIT: usize = 256 << 20;
/// How long a page may take.
const PAGE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the server may take to start a watch.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// Seconds after which the server ends a watch. The next one continues where it ended. This is
/// short because HTTP/1.1 has no ping, and a load balancer answers TCP keepalives even if the
/// server behind it hangs: the end of a watch is the only regular sign of life.
const WATCH: u64 = 30;
/// A watch that is silent for this long has missed its end, so its server hangs.
const IDLE_TIMEOUT: Duration = Duration::from_secs(WATCH + 5);
/// A request that lasted longer than this resets the backoff.
const STEADY: Duration = Duration::from_secs(5);
/// The delays between requests.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
/// The longest `Retry-After` that is honoured.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(60);

/// A kind of object to follow.
#[derive(Clone, Copy, Debug)]
pub struct Resource {
    /// Its name in the API, such as `pods`.
    pub name: &'static str,
    /// Path of the list for all namespaces.
    pub path: &'static str,
    /// Additional query parameters, starting with `&`.
    pub only: &'static str,
}

/// What [`follow`] reports.
#[derive(Debug)]
pub enum WatchEvent<T> {
    /// All objects. Any others that were known are gone.
    All(Vec<T>),
    /// An object that is new or has changed.
    Set(T),
    /// An object that was deleted, or that the query no longer selects.
    Gone(T),
    /// A watch has started: changes are reported from now on.
    Following,
    /// Changes were missed. [`WatchEvent::All`] follows.
    Expired,
    /// The API server can't be asked, for this reason.
    Away(String),
    /// The service account may not list or watch these objects.
    Refused,
}

/// Why a list or a watch failed.
enum End {
    /// The server no longer has the requested version: list everything again.
    Expired,
    Refused,
    /// The server is overloaded, and asks for a pause.
    Busy(Duration),
    /// The connection of a running watch broke or went silent.
    Broken(anyhow::Error),
    Failed(anyhow::Error),
}

impl<E: Into<anyhow::Error>> From<E> for End {
    fn from(error: E) -> End {
        End::Failed(error.into())
    }
}

#[derive(Deserialize)]
struct Page<I> {
    metadata: PageMetadata,
    /// `null` if the list is empty: that is how Go writes it.
    items: Option<Vec<I>>,
}

impl<T: DeserializeOwned> Page<T> {
    /// Parses a page. An object that can't be parsed must not keep the others away.
    fn parse(page: &[u8], kind: Resource) -> Result<Page<T>> {
        // Allowing for such objects takes several times as long.
        if let Ok(page) = serde_json::from_slice(page) {
            return Ok(page);
        }
        let page: Page<Item<T>> = serde_json::from_slice(page).context("what it lists")?;
        let items = page.items.into_iter().flatten();
        Ok(Page {
            metadata: page.metadata,
            items: Some(items.filter_map(|item| item.known(kind)).collect()),
        })
    }
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Item<T> {
    Known(T),
    /// An object that can't be parsed. It must not keep the others away.
    Unknown(Marked),
}

impl<T> Item<T> {
    fn known(self, kind: Resource) -> Option<T> {
        match self {
            Item::Known(object) => Some(object),
            Item::Unknown(Marked { metadata }) => {
                let (namespace, name) = (metadata.namespace, metadata.name);
                tracing::warn!(kind = %kind.name, %namespace, %name, "can't understand an object");
                None
            }
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PageMetadata {
    resource_version: String,
    #[serde(rename = "continue")]
    next: String,
}

#[derive(Deserialize)]
#[serde(tag = "type", content = "object", rename_all = "UPPERCASE")]
enum Event<T> {
    Added(T),
    Modified(T),
    Deleted(T),
    Bookmark(Marked),
    Error(Status),
}

/// Any object, reduced to its name and version.
#[derive(Deserialize)]
struct Marked {
    metadata: Mark,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Mark {
    namespace: String,
    name: String,
    resource_version: String,
}

#[derive(Deserialize)]
struct Passed {
    object: Marked,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Status {
    code: u16,
    message: String,
}

/// Reports all objects of a kind, then every change. Never returns.
pub async fn follow<S, U>(
    server: ApiServer,
    kind: Resource,
    mut tell: impl FnMut(WatchEvent<Object<S, U>>),
) where
    Object<S, U>: DeserializeOwned,
{
    let mut version: Option<String> = None;
    let mut backoff = BACKOFF;
    loop {
        let begin = Instant::now();
        let end = match &mut version {
            None => match list(&server, kind).await {
                Ok((items, at)) => {
                    tell(WatchEvent::All(items));
                    version = Some(at);
                    continue;
                }
                Err(end) => Err(end),
            },
            Some(at) => watch(&server, kind, at, &mut tell).await,
        };
        let mut demanded = Duration::ZERO;
        match end {
            Ok(()) => {}
            Err(End::Expired) => {
                tell(WatchEvent::Expired);
                version = None;
            }
            Err(End::Refused) => tell(WatchEvent::Refused),
            Err(End::Busy(time)) => {
                let why = format!("it is overloaded, and asks to wait {} s", time.as_secs());
                tell(WatchEvent::Away(why));
                demanded = time;
            }
            Err(End::Broken(error)) => tell(WatchEvent::Away(format!("{error:#}"))),
            Err(End::Failed(error)) => {
                tell(WatchEvent::Away(format!("{error:#}")));
                // The server may return with a restored etcd, whose versions have gone back. It
                // would accept a watch from the old version, and report nothing.
                version = None;
            }
        }
        if begin.elapsed() > STEADY {
            backoff.reset();
        }
        // Spread the requests, so that not all hosts ask at once.
        let jitter = 0.5 + rand::random::<f64>() / 2.0;
        sleep(demanded + backoff.next_delay().mul_f64(jitter)).await;
    }
}

/// Returns all objects, and the version of the list.
async fn list<T: DeserializeOwned>(
    server: &ApiServer,
    kind: Resource,
) -> Result<(Vec<T>, String), End> {
    let Resource { path, only, .. } = kind;
    let mut all = Vec::new();
    let mut next = String::new();
    loop {
        let path = format!("{path}?limit={PAGE}{only}{next}");
        let page = async {
            let bytes = http::read(get(server, &path).await?, LIMIT, "its").await?;
            Ok::<_, End>(Page::parse(&bytes, kind)?)
        };
        let page = timeout(PAGE_TIMEOUT, page).await;
        let Page { metadata, items } = page.map_err(|_| anyhow!("no answer in time"))??;
        all.extend(items.into_iter().flatten());
        if metadata.next.is_empty() {
            return Ok((all, metadata.resource_version));
        }
        next = format!("&continue={}", metadata.next);
    }
}

/// Sends a request, and returns its response if that is a success.
async fn get(server: &ApiServer, path: &str) -> Result<Response<Incoming>, End> {
    let response = server.open(Method::GET, path, OBJECT, None).await?;
    match (response.status(), retry_after(response.headers())) {
        (status, _) if status.is_success() => Ok(response),
        (StatusCode::GONE, _) => Err(End::Expired),
        (StatusCode::FORBIDDEN, _) => Err(End::Refused),
        (StatusCode::TOO_MANY_REQUESTS, time) => {
            Err(End::Busy(time.unwrap_or(BACKOFF.max_delay())))
        }
        (_, Some(time)) => Err(End::Busy(time)),
        (status, None) => {
            let answer = http::read(response, LIMIT, "its").await?;
            let why: Status = serde_json::from_slice(&answer).unwrap_or_default();
            Err(End::Failed(anyhow!("it answers {status}: {}", why.message)))
        }
    }
}

/// The pause that a response asks for. Kubernetes gives seconds, never a date.
fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let seconds = headers.get(RETRY_AFTER)?.to_str().ok()?.parse().ok()?;
    Some(Duration::from_secs(seconds).min(MAX_RETRY_AFTER))
}

/// Reports what has changed since `version`, and keeps `version` up to date.
async fn watch<S, U>(
    server: &ApiServer,
    kind: Resource,
    version: &mut String,
    tell: &mut impl FnMut(WatchEvent<Object<S, U>>),
) -> Result<(), End>
where
    Object<S, U>: DeserializeOwned,
{
    let path = format!(
        "{}?watch=1&allowWatchBookmarks=true&timeoutSeconds={WATCH}&resourceVersion={version}{}",
        kind.path, kind.only
    );
    let response = timeout(START_TIMEOUT, get(server, &path)).await;
    let response = response.map_err(|_| anyhow!("no answer in time"))??;
    tell(WatchEvent::Following);
    read_events(response.into_body(), IDLE_TIMEOUT, kind, version, tell).await
}

/// Reports the events of a watch until it ends. Fails if nothing arrives for the time `idle`.
async fn read_events<S, U>(
    mut body: impl Body<Data = Bytes, Error = hyper::Error> + Unpin,
    idle: Duration,
    kind: Resource,
    version: &mut String,
    tell: &mut impl FnMut(WatchEvent<Object<S, U>>),
) -> Result<(), End>
where
    Object<S, U>: DeserializeOwned,
{
    let seconds = idle.as_secs();
    let silent = |_| End::Broken(anyhow!("the watch has been silent for {seconds} s"));
    let mut line = Vec::new();
    while let Some(frame) = timeout(idle, body.frame()).await.map_err(silent)? {
        let frame = frame.map_err(|error| End::Broken(error.into()))?;
        let Ok(data) = frame.into_data() else {
            continue;
        };
        for part in data.split_inclusive(|byte| *byte == b'\n') {
            line.extend_from_slice(part);
            if line.len() > LIMIT {
                return Err(anyhow!("a change is longer than {LIMIT} bytes").into());
            }
            if part.ends_with(b"\n") {
                take(&line, kind, version, tell)?;
                line.clear();
            }
        }
    }
    Ok(())
}

/// Handles one line of a watch.
fn take<S, U>(
    line: &[u8],
    kind: Resource,
    version: &mut String,
    tell: &mut impl FnMut(WatchEvent<Object<S, U>>),
) -> Result<(), End>
where
    Object<S, U>: DeserializeOwned,
{
    match serde_json::from_slice::<Event<Object<S, U>>>(line) {
        Ok(Event::Added(object) | Event::Modified(object)) => {
            version.clone_from(&object.metadata.resource_version);
            tell(WatchEvent::Set(object));
        }
        Ok(Event::Deleted(object)) => {
            version.clone_from(&object.metadata.resource_version);
            tell(WatchEvent::Gone(object));
        }
        Ok(Event::Bookmark(mark)) => *version = mark.metadata.resource_version,
        Ok(Event::Error(status)) if status.code == StatusCode::GONE.as_u16() => {
            return Err(End::Expired);
        }
        Ok(Event::Error(status)) => return Err(End::Failed(anyhow!("it says {}", status.message))),
        Err(error) => {
            // Skip the object, but take over its version: otherwise the next watch would start with
            // it.
            let passed: Passed = serde_json::from_slice(line).context("what it tells")?;
            let mark = passed.object.metadata;
            let (namespace, name) = (&mark.namespace, &mark.name);
            tracing::warn!(kind = %kind.name, %namespace, %name, "can't understand an object: {error}");
            *version = mark.resource_version;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use futures_util::{StreamExt as _, stream};
    use http_body_util::StreamBody;
    use hyper::body::Frame;
    use serde::de::IgnoredAny;

    use super::*;

    const PODS: Resource = Resource {
        name: "pods",
        path: "/api/v1/pods",
        only: "",
    };

    #[test]
    fn an_object_of_a_list_that_can_not_be_parsed_is_skipped() {
        let list = r#"{"metadata":{"resourceVersion":"7"},"items":[
            {"metadata":{"name":"a","labels":5}}, {"metadata":{"name":"b","labels":null}}]}"#;
        let page = Page::<Object<IgnoredAny>>::parse(list.as_bytes(), PODS).unwrap();
        let items = page.items.unwrap().into_iter();
        let names: Vec<String> = items.map(|object| object.metadata.name).collect();
        assert_eq!(names, ["b"]);
    }

    #[test]
    fn changes_are_told_and_the_version_follows() {
        let mut told = Vec::new();
        let mut version = "1".to_owned();
        let mut see = |line: &str| {
            let mut tell = |news: WatchEvent<Object<IgnoredAny>>| {
                told.push(match news {
                    WatchEvent::Set(object) => format!("set {}", object.metadata.name),
                    WatchEvent::Gone(object) => format!("gone {}", object.metadata.name),
                    other => format!("{other:?}"),
                });
            };
            take(line.as_bytes(), PODS, &mut version, &mut tell).map_err(|end| match end {
                End::Expired => "expired".to_owned(),
                End::Refused => "refused".to_owned(),
                End::Busy(_) => "busy".to_owned(),
                End::Broken(error) | End::Failed(error) => format!("{error:#}"),
            })
        };
        let object = |kind: &str, version: u32| {
            format!(
                r#"{{"type":"{kind}","object":{{"metadata":{{"name":"a","labels":null,"resourceVersion":"{version}"}}}}}}"#
            )
        };
        see(&object("ADDED", 2)).unwrap();
        see(&object("MODIFIED", 3)).unwrap();
        see(&object("DELETED", 4)).unwrap();
        see(&object("BOOKMARK", 9)).unwrap();
        // An object that can't be parsed is skipped.
        see(r#"{"type":"ADDED","object":{"metadata":{"resourceVersion":"10","labels":5}}}"#)
            .unwrap();
        let expired = r#"{"type":"ERROR","object":{"code":410,"message":"too old"}}"#;
        assert_eq!(see(expired).unwrap_err(), "expired");
        see("{").unwrap_err();
        assert_eq!(told, ["set a", "set a", "gone a"]);
        assert_eq!(version, "10");
    }

    #[tokio::test]
    async fn a_silent_watch_fails_and_keeps_its_version() {
        let line =
            "{\"type\":\"BOOKMARK\",\"object\":{\"metadata\":{\"resourceVersion\":\"7\"}}}\n";
        let frames = stream::iter([Ok(Frame::data(Bytes::from(line)))]);
        let body = StreamBody::new(frames.chain(stream::pending()));
        let mut version = "1".to_owned();
        let mut ignore = |_: WatchEvent<Object<IgnoredAny>>| {};
        let idle = Duration::from_millis(10);
        let end = read_events(body, idle, PODS, &mut version, &mut ignore).await;
        assert!(matches!(end, Err(End::Broken(why)) if why.to_string().contains("silent")));
        assert_eq!(version, "7");
    }
}
