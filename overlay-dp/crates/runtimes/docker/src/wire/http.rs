//! The socket and the encoding of Docker's plugin protocol, for both the agent and the relay.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::{Context as _, Result};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::net::UnixListener;

use super::CONTENT_TYPE;

/// Binds the plugin's socket, and replaces the one of an agent that has crashed.
///
/// # Errors
/// Fails if the socket can't be created.
pub(crate) fn listen(path: &Path) -> Result<UnixListener> {
    let at = || format!("can't serve Docker on {} (--docker-plugin)", path.display());
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir).with_context(at)?;
    }
    // The instance's lock excludes another running agent, so a socket here is a stale one.
    match fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            return Err(error).with_context(at);
        }
        _ => {}
    }
    let listener = UnixListener::bind(path).with_context(at)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o600)).with_context(at)?;
    Ok(listener)
}

/// Parses a request. An empty body stands for the defaults.
pub(crate) fn parse<T: DeserializeOwned + Default>(body: &[u8]) -> Result<T> {
    if body.is_empty() {
        return Ok(T::default());
    }
    let what = "the request does not follow Docker's plugin protocol";
    // Serde would also accept an array, as the fields in their order.
    let object: serde_json::Map<String, Value> = serde_json::from_slice(body).context(what)?;
    serde_json::from_value(Value::Object(object)).context(what)
}

/// Encodes a response.
pub(crate) fn reply(status: StatusCode, answer: &Value) -> Response {
    let headers = [(header::CONTENT_TYPE, CONTENT_TYPE)];
    (status, headers, answer.to_string()).into_response()
}
