//! Ensures that a request is carried out in full or not at all, if client and agent have different
//! versions.
//!
//! `requests/routes.rs` lists every route, query parameter, field and enum value, and the agent refuses what is
//! not listed: see [`check`]. So does the agent of the previous release. A field that it doesn't know must therefore
//! be left out while it has its default value, with `skip_serializing_if`. Records can't have that, so the
//! command removes their fields from its request.
//!
//! The client sends nothing to an agent that is older than [`Release::OLDEST`].

mod routes;
#[cfg(test)]
mod tests;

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
    /// The previous release, which is the oldest one whose running programs work with this one's.
    pub const OLDEST: Release = Release(0, 9, 0);

    /// Whether a program with this version works with this one. An invalid version doesn't.
    pub fn is_supported(version: &str) -> bool {
        Release::parse(version).is_some_and(|release| release >= Release::OLDEST)
    }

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

/// Checks the version of a running agent.
///
/// # Errors
/// Fails if it is older than [`Release::OLDEST`].
pub fn check_agent(version: &str) -> Result<(), Unsupported> {
    if Release::is_supported(version) {
        return Ok(());
    }
    let oldest = Release::OLDEST;
    Err(Unsupported(format!(
        "the running agent has version {version}, but this program needs {oldest} or later: \
         upgrade to {oldest} first, or stop all agents and reboot their hosts"
    )))
}

/// A method and a path, with all that a request to them may contain.
struct Route {
    /// As in `GET /v1/hosts/{host}`.
    line: &'static str,
    /// The names of its parameters, fields and values, separated by blanks.
    names: &'static str,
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

    fn has(&self, name: &str) -> bool {
        self.names.split_whitespace().any(|known| known == name)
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

/// The names of the query's parameters.
fn parameters(uri: &Uri) -> impl Iterator<Item = &str> {
    let pairs = uri.query().unwrap_or_default().split('&');
    let pairs = pairs.filter(|pair| !pair.is_empty());
    pairs.map(|pair| pair.split_once('=').map_or(pair, |(name, _)| name))
}
