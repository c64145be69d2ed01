//! Waits for the response of a slow manager, but not for that of a dead one.

use std::pin::pin;
use std::time::{Duration, Instant};

use quinn::Connection;
use tokio::time::timeout;

use super::framing::{StreamError, receive, send};
use super::wire::{RequestEnvelope, Response};
use super::{CloseReason, MAX_FROM_MANAGER, MAX_MESSAGE};
use crate::transport;

/// How long to wait for an answer before trying the next manager, unless this one still sends QUIC
/// packets.
const ANSWER: Duration = Duration::from_secs(2);
/// Time limit for an answer. A dead host is noticed earlier, see [`while_alive`].
const SLOWEST: Duration = Duration::from_secs(20);

/// Sends the only request of a connection, and closes it after the answer.
pub async fn exchange_on(
    connection: &Connection,
    ask: &RequestEnvelope,
) -> Result<Response, StreamError> {
    let exchange = async {
        let format = transport::format(connection);
        let (mut out, mut inward) = connection.open_bi().await?;
        send(&mut out, format, ask, MAX_MESSAGE).await?;
        let _ = out.finish();
        receive(&mut inward, format, MAX_FROM_MANAGER).await
    };
    let mut pulse = Pulse::of(connection);
    let answer = while_alive(ANSWER, || pulse.beats(), exchange).await;
    CloseReason::Done.say(connection);
    answer?
}

/// Tells a slow host from a dead one: QUIC still acknowledges packets while an answer takes long.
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

/// Waits for `job`. Each time `turn` has passed, it gives up unless `lives` returns true. Never
/// waits longer than [`SLOWEST`].
pub async fn while_alive<T>(
    turn: Duration,
    mut lives: impl FnMut() -> bool,
    job: impl Future<Output = T>,
) -> Result<T, StreamError> {
    let begun = Instant::now();
    let mut job = pin!(job);
    loop {
        if let Ok(done) = timeout(turn, &mut job).await {
            return Ok(done);
        }
        if begun.elapsed() + turn > SLOWEST || !lives() {
            return Err(StreamError::Timeout(begun.elapsed()));
        }
    }
}

#[cfg(test)]
mod tests;
