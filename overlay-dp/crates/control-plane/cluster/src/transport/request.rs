//! Sends requests. Waits for the response of a slow manager, but not for that of a dead one.

use std::pin::pin;
use std::time::{Duration, Instant};

use quinn::Connection;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use super::framing::{StreamError, receive, send};
use super::wire::{RequestEnvelope, Response};
use super::{CloseReason, MAX_FROM_MANAGER, MAX_MESSAGE};
use crate::transport;

/// How long to wait for a response before trying the next manager, unless this one still sends QUIC
/// packets.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time limit for a response. A dead host is noticed earlier, see [`while_alive`].
const MAX_WAIT: Duration = Duration::from_secs(20);

/// Sends a request on a new stream, and returns the response. On a gossip connection, the stream
/// begins with its [`kind`](super::stream_kind). The limits are in bytes.
pub async fn call<T: DeserializeOwned>(
    connection: &Connection,
    kind: Option<u8>,
    request: &impl Serialize,
    max_request: usize,
    max_response: usize,
) -> Result<T, StreamError> {
    let format = transport::format(connection);
    let (mut out, mut recv) = connection.open_bi().await?;
    if let Some(kind) = kind {
        out.write_all(&[kind]).await?;
    }
    send(&mut out, format, request, max_request).await?;
    let _ = out.finish();
    receive(&mut recv, format, max_response).await
}

/// Sends the only request of a connection, and closes it after the response.
pub async fn exchange_on(
    connection: &Connection,
    envelope: &RequestEnvelope,
) -> Result<Response, StreamError> {
    let exchange = call(connection, None, envelope, MAX_MESSAGE, MAX_FROM_MANAGER);
    let mut pulse = Pulse::of(connection);
    let response = while_alive(RESPONSE_TIMEOUT, || pulse.beats(), exchange).await;
    CloseReason::Done.close(connection);
    response?
}

/// Tells a slow host from a dead one: QUIC still acknowledges packets while a response takes long.
pub struct Pulse {
    connection: Connection,
    heard: u64,
}

impl Pulse {
    pub fn of(connection: &Connection) -> Pulse {
        Pulse {
            connection: connection.clone(),
            heard: connection.stats().udp_rx.datagrams,
        }
    }

    /// Whether any packet has arrived since the last call.
    pub fn beats(&mut self) -> bool {
        let heard = self.connection.stats().udp_rx.datagrams;
        std::mem::replace(&mut self.heard, heard) != heard
    }
}

/// Waits for `job`. Each time `interval` has passed, it gives up unless `is_alive` returns true. Never
/// waits longer than [`MAX_WAIT`].
pub async fn while_alive<T>(
    interval: Duration,
    mut is_alive: impl FnMut() -> bool,
    job: impl Future<Output = T>,
) -> Result<T, StreamError> {
    let begun = Instant::now();
    let mut job = pin!(job);
    loop {
        if let Ok(done) = timeout(interval, &mut job).await {
            return Ok(done);
        }
        if begun.elapsed() + interval > MAX_WAIT || !is_alive() {
            return Err(StreamError::Timeout(begun.elapsed()));
        }
    }
}

#[cfg(test)]
mod tests;
