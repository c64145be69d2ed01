//! Ensures that a request is carried out in full or not at all, if client and agent have different
//! versions.
//!
//! `requests/routes.rs` lists every route, query parameter, field and enum value with the release that
//! added it. Both sides use that table:
//!
//! - The agent refuses what is not listed: see [`check`].
//! - Agents up to 0.3.0 ignore unknown fields instead. So the client finds out which release a
//!   request needs, and doesn't send it to an older agent.

mod routes;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::fmt;

use hyper::{Method, Uri};
use serde_json::Value;

use crate::Unsupported;
use routes::ROUTES;

/// The remedy for a client that is newer than the agent.
pub const RESTART: &str = "restart the agent with the newer version";

/// A version of overlay-dp: major, minor and patch number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Release(u32, u32, u32);

impl Release {
    const FIRST: Release = Release(0, 1, 0);
    /// The first release whose agent refuses unknown fields.
    const STRICT: Release = Release(0, 4, 0);

    /// Parses a version, ignoring a suffix such as `-rc1`.
    pub fn parse(version: &str) -> Option<Release> {
        let mut numbers = version.split(['.', '-', '+']).map(|it| it.parse().ok());
        Some(Release(
            numbers.next()??,
            numbers.next()??,
            numbers.next()??,
        ))
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.0, self.1, self.2)
    }
}

/// A method and a path, with all that a request to them may contain.
struct Route {
    since: Release,
    /// As in `GET /v1/hosts/{host}`.
    line: &'static str,
    /// The names that the route began with, separated by blanks.
    names: &'static str,
    additions: &'static [Addition],
}

/// What a later release has added to a route.
struct Addition {
    since: Release,
    /// Its name, followed by the names of the fields and values in it.
    names: &'static str,
    /// A field's value if it is absent, as JSON. `None` for enum values and query parameters.
    default: Option<&'static str>,
    /// Whether an agent that doesn't know the field still does all that the user has asked for.
    is_hint: bool,
}

impl Route {
    fn find(method: &Method, path: &str) -> Result<&'static Route, Unknown> {
        let method = match *method {
            Method::HEAD => "GET",
            _ => method.as_str(),
        };
        let mut unknown = Unknown::Path;
        for route in ROUTES {
            let (its_method, pattern) = route.line.split_once(' ').unwrap_or_default();
            let mut segments = path.split('/');
            let is_match = pattern.split('/').all(|wanted| {
                let segment = segments.next();
                segment.is_some_and(|it| it == wanted || wanted.starts_with('{') && !it.is_empty())
            });
            if is_match && segments.next().is_none() {
                if its_method == method {
                    return Ok(route);
                }
                unknown = Unknown::Method;
            }
        }
        Err(unknown)
    }

    /// All names, each with its first release.
    fn names(&self) -> impl Iterator<Item = (Release, &'static str)> {
        let added = self.additions.iter().map(|it| (it.since, it.names));
        let groups = std::iter::once((self.since, self.names)).chain(added);
        groups.flat_map(|(since, names)| names.split_whitespace().map(move |name| (since, name)))
    }

    fn has(&self, name: &str) -> bool {
        self.names().any(|(_, known)| known == name)
    }

    /// The first unknown field in `value`, whose own fields have names that begin with `prefix`.
    fn unknown_field(&self, prefix: &str, value: &Value) -> Option<String> {
        match value {
            Value::Array(items) => items.iter().find_map(|it| self.unknown_field(prefix, it)),
            Value::Object(_) if self.has(&format!("{prefix}*")) => None,
            Value::Object(fields) => fields.iter().find_map(|(field, value)| {
                let name = format!("{prefix}{field}");
                match !field.contains(['.', '=', '?']) && self.has(&name) {
                    true => self.unknown_field(&format!("{name}."), value),
                    false => Some(name),
                }
            }),
            _ => None,
        }
    }
}

impl Addition {
    fn name(&self) -> &'static str {
        self.names.split_whitespace().next().unwrap_or_default()
    }
}

/// The part of a request that this version doesn't know.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unknown {
    /// No route has the path.
    #[error("the API has no such path")]
    Path,
    /// The path's routes have other methods.
    #[error("the API has no such method for this path")]
    Method,
    /// A query parameter.
    #[error("the API has no parameter '{0}' for this request")]
    Parameter(String),
    /// A field of the body. Nested names are joined by dots.
    #[error("the API has no field '{0}' for this request")]
    Field(String),
}

/// Checks that this version knows a request's route, query parameters and fields. Their values, and
/// a body that is not JSON, are left to the handler.
///
/// # Errors
/// Returns the first part that is unknown.
pub fn check(method: &Method, uri: &Uri, body: &[u8]) -> Result<(), Unknown> {
    let route = Route::find(method, uri.path())?;
    if let Some(name) = parameters(uri).find(|name| !route.has(&format!("?{name}"))) {
        return Err(Unknown::Parameter(name.to_owned()));
    }
    let body = serde_json::from_slice(body).unwrap_or_default();
    let field = route.unknown_field("", &body);
    field.map_or(Ok(()), |name| Err(Unknown::Field(name)))
}

/// A request that a client is about to send.
pub(crate) struct Outgoing {
    /// The body, without later fields that have their default values.
    pub body: Option<Value>,
    /// `None` for an unknown route, which the agent refuses.
    route: Option<&'static Route>,
    /// The additions that the request uses. The newest come first, so that a refusal names a release that suffices.
    used: Vec<&'static Addition>,
}

impl Outgoing {
    pub(crate) fn new(method: &Method, uri: &Uri, body: Option<Value>) -> Outgoing {
        Outgoing::to(Route::find(method, uri.path()).ok(), uri, body)
    }

    fn to(route: Option<&'static Route>, uri: &Uri, mut body: Option<Value>) -> Outgoing {
        let additions = route.into_iter().flat_map(|route| route.additions);
        let used = additions.filter(|addition| {
            let name = addition.name();
            if let Some(name) = name.strip_prefix('?') {
                return parameters(uri).any(|it| it == name);
            }
            let (path, variant) = name.split_once('=').unwrap_or((name, ""));
            let mut is_used = false;
            retain(body.as_mut(), path, &mut |value| {
                let is_default = addition.default == Some(&value.to_string());
                is_used |= !is_default && (variant.is_empty() || has_variant(value, variant));
                !is_default
            });
            is_used
        });
        let mut used = Vec::from_iter(used);
        used.sort_by_key(|addition| Reverse(addition.since));
        Outgoing { body, route, used }
    }

    /// Whether [`Outgoing::adapt_to`] is needed. Most requests suit every agent as they are.
    pub(crate) fn depends_on_agent(&self) -> bool {
        let is_harmless = |it: &&Addition| it.is_hint && it.since <= Release::STRICT;
        self.route.is_some_and(|it| it.since > Release::FIRST) || !self.used.iter().all(is_harmless)
    }

    /// Removes the hints that an agent of this release doesn't know, and fails if it doesn't know
    /// something else.
    pub(crate) fn adapt_to(&mut self, agent: Release) -> Result<(), Unsupported> {
        let refuse = |what: &str, since: Release| {
            Err(Unsupported(format!(
                "the running agent has version {agent}, but {what} needs {since}: {RESTART}"
            )))
        };
        if let Some(route) = self.route.filter(|route| route.since > agent) {
            return refuse("this command", route.since);
        }
        for addition in self.used.iter().filter(|it| it.since > agent) {
            if !addition.is_hint {
                return refuse(&format!("'{}'", addition.name()), addition.since);
            }
            retain(self.body.as_mut(), addition.name(), &mut |_| false);
        }
        Ok(())
    }
}

/// The names of the query's parameters.
fn parameters(uri: &Uri) -> impl Iterator<Item = &str> {
    let pairs = uri.query().unwrap_or_default().split('&');
    let pairs = pairs.filter(|pair| !pair.is_empty());
    pairs.map(|pair| pair.split_once('=').map_or(pair, |(name, _)| name))
}

/// Whether a value, or one in an array, is this enum value. `service` also matches `"service:web"`.
fn has_variant(value: &Value, variant: &str) -> bool {
    match value {
        Value::Array(items) => items.iter().any(|it| has_variant(it, variant)),
        Value::String(text) => text.split(':').next() == Some(variant),
        _ => false,
    }
}

/// Calls `keep` for each field at a dotted `path`, also within arrays, and removes the field if it
/// returns false.
fn retain(value: Option<&mut Value>, path: &str, keep: &mut dyn FnMut(&Value) -> bool) {
    match value {
        Some(Value::Array(items)) => items.iter_mut().for_each(|it| retain(Some(it), path, keep)),
        Some(Value::Object(fields)) => match path.split_once('.') {
            Some((field, rest)) => retain(fields.get_mut(field), rest, keep),
            None => fields.retain(|field, value| field != path || keep(value)),
        },
        _ => {}
    }
}
