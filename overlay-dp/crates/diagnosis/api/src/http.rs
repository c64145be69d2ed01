//! An HTTP client for connections that callers have opened: to agents, to Docker, and to the
//! Kubernetes API server.

use anyhow::{Result, anyhow};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::{Response, header, http::request};
use hyper_util::rt::TokioIo;
use serde::Serialize;
use tokio::io::{AsyncRead, AsyncWrite};

/// Sends a request, with `body` as JSON if there is one.
///
/// # Errors
/// Returns an error if the connection ends before the response begins.
pub async fn send<B: Serialize>(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: request::Builder,
    body: Option<&B>,
) -> Result<Response<Incoming>> {
    let json = body.map(serde_json::to_vec).transpose()?;
    let request = request.header(header::CONTENT_TYPE, "application/json");
    send_bytes(stream, request, json.unwrap_or_default().into()).await
}

/// Same as [`send`], for a body of any type.
///
/// # Errors
/// Same as [`send`].
pub async fn send_bytes(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: request::Builder,
    body: Bytes,
) -> Result<Response<Incoming>> {
    let mut sender = handshake(stream).await?;
    Ok(sender.send_request(request.body(Full::new(body))?).await?)
}

/// Starts HTTP on a connection, for any number of requests.
pub(crate) async fn handshake(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> Result<SendRequest<Full<Bytes>>> {
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    Ok(sender)
}

/// Reads a response of at most `limit` bytes. `whose` is for the error message, such as `Docker's`.
///
/// # Errors
/// Returns an error if the response is cut off, or longer than `limit`.
pub async fn read(response: Response<Incoming>, limit: usize, whose: &str) -> Result<Bytes> {
    let body = Limited::new(response.into_body(), limit).collect().await;
    let body = body.map_err(|error| anyhow!("{whose} answer was cut off: {error}"))?;
    Ok(body.to_bytes())
}
