//! Messages on QUIC streams: a 32-bit big-endian length, followed by the message.

use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use overlay_core::format::{self, EncodeError, Format};
use quinn::{ConnectionError, ReadError, ReadExactError, RecvStream, SendStream, WriteError};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use super::outdated::Outdated;
use super::{CloseReason, REQUEST_TIMEOUT, is_unknown_ca};

/// Why a message could not be sent or received.
#[derive(Debug, thiserror::Error)]
pub enum StreamError {
    #[error(transparent)]
    Connection(#[from] quinn::ConnectionError),
    #[error(transparent)]
    Write(#[from] quinn::WriteError),
    #[error(transparent)]
    Read(#[from] quinn::ReadExactError),
    #[error("a message of {0} bytes is too large")]
    Size(usize),
    #[error("a malformed message: {0}")]
    Malformed(#[from] overlay_core::format::DecodeError),
    #[error("can't send to the other host: {0}")]
    Encode(#[from] EncodeError),
    #[error("protocol violation: {0}")]
    Protocol(&'static str),
    #[error(transparent)]
    Gossip(#[from] overlay_gossip::Fault),
    #[error(transparent)]
    Stream(#[from] quinn::ReadError),
    #[error(transparent)]
    Outdated(#[from] Outdated),
    #[error("the stream has ended")]
    Ended,
    #[error("no answer within {} s", .0.as_secs())]
    Timeout(Duration),
}

impl StreamError {
    /// Whether this host has rejected the other side's certificate, because it is of another CA.
    pub fn is_unknown_ca(&self) -> bool {
        matches!(self, StreamError::Connection(ConnectionError::TransportError(error))
            if is_unknown_ca(error.code))
    }

    /// Whether the other side has closed the connection for this reason.
    pub fn closed(&self, reason: CloseReason) -> bool {
        let lost = match self {
            StreamError::Connection(lost)
            | StreamError::Write(WriteError::ConnectionLost(lost))
            | StreamError::Read(ReadExactError::ReadError(ReadError::ConnectionLost(lost))) => lost,
            _ => return false,
        };
        matches!(lost, ConnectionError::ApplicationClosed(close) if close.error_code == reason.code())
    }
}

pub async fn send<T: Serialize>(
    stream: &mut SendStream,
    format: Format,
    message: &T,
    limit: usize,
) -> Result<(), StreamError> {
    let mut bytes = format::encode_behind(vec![0; 4], format, message)?;
    let length = bytes.len() - 4;
    let header = u32::try_from(length).ok().filter(|_| length <= limit);
    let header = header.ok_or(StreamError::Size(length))?;
    bytes[..4].copy_from_slice(&header.to_be_bytes());
    stream.write_all(&bytes).await?;
    Ok(())
}

pub async fn receive<T: DeserializeOwned>(
    stream: &mut RecvStream,
    format: Format,
    limit: usize,
) -> Result<T, StreamError> {
    let mut header = [0; 4];
    stream.read_exact(&mut header).await?;
    let length = u32::from_be_bytes(header) as usize;
    if length > limit {
        return Err(StreamError::Size(length));
    }
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes).await?;
    decode(format, &bytes)
}

/// Decodes a message that must take up all of `bytes`.
pub fn decode<T: DeserializeOwned>(format: Format, bytes: &[u8]) -> Result<T, StreamError> {
    let (message, rest) = format::decode(format, bytes)?;
    if !rest.is_empty() {
        return Err(StreamError::Protocol("trailing bytes"));
    }
    Ok(message)
}

/// Same as [`receive`], with [`REQUEST_TIMEOUT`] as its time limit.
pub async fn receive_in_time<T: DeserializeOwned>(
    stream: &mut RecvStream,
    format: Format,
    limit: usize,
) -> Result<T, StreamError> {
    within(REQUEST_TIMEOUT, receive(stream, format, limit)).await?
}

/// Awaits `job`. Fails with [`StreamError::Timeout`] if it takes longer than `limit`.
pub async fn within<T>(limit: Duration, job: impl Future<Output = T>) -> Result<T, StreamError> {
    let outcome = timeout(limit, job).await;
    outcome.map_err(|_| StreamError::Timeout(limit))
}

/// Sends a frame from overlay-gossip, preceded by its 32-bit length.
pub async fn send_frame(stream: &mut SendStream, frame: &[u8]) -> Result<(), StreamError> {
    let length = u32::try_from(frame.len()).map_err(|_| StreamError::Size(frame.len()))?;
    let length = Bytes::copy_from_slice(&length.to_be_bytes());
    let mut chunks = [length, Bytes::copy_from_slice(frame)];
    stream.write_all_chunks(&mut chunks).await?;
    Ok(())
}

/// Splits a stream into frames.
pub struct Frames {
    stream: RecvStream,
    limit: usize,
    received: BytesMut,
}

impl Frames {
    /// Frames larger than `limit` are refused before they are received.
    pub fn new(stream: RecvStream, limit: usize) -> Frames {
        Frames {
            stream,
            limit,
            received: BytesMut::new(),
        }
    }

    /// Receives the next frame. Cancel-safe: no data is lost if the future is dropped.
    pub async fn next(&mut self) -> Result<BytesMut, StreamError> {
        loop {
            if let Some(header) = self.received.first_chunk::<4>() {
                let length = u32::from_be_bytes(*header) as usize;
                if length > self.limit {
                    return Err(StreamError::Size(length));
                }
                if self.received.len() >= 4 + length {
                    self.received.advance(4);
                    return Ok(self.received.split_to(length));
                }
            }
            let chunk = self.stream.read_chunk(self.limit, true).await?;
            let chunk = chunk.ok_or(StreamError::Ended)?;
            self.received.extend_from_slice(&chunk.bytes);
        }
    }
}
