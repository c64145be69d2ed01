//! QUIC sockets, and the framing of messages on their streams: a 32-bit big-endian length, followed
//! by the message.

use std::future::Future;
use std::net::{SocketAddr, UdpSocket};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes, BytesMut};
use overlay_core::format::{self, EncodeError, Format};
use overlay_core::model::HostId;
use quinn::crypto::rustls::{HandshakeData, QuicClientConfig, QuicServerConfig};
use quinn::{
    ClientConfig, Connection, ConnectionError, Endpoint, EndpointConfig, IdleTimeout, Incoming,
    ReadError, ReadExactError, RecvStream, SendStream, ServerConfig, TransportConfig,
    TransportErrorCode, VarInt, WriteError,
};
use rustls::pki_types::CertificateDer;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::error::Error;
use crate::identity::pki::{self, host_named, host_of};

pub use crate::identity::protocol::format;

/// Maximum size of a message from a member, in bytes.
pub const MAX_MESSAGE: usize = 1 << 20;
/// Maximum size of a message from a manager, in bytes. The state of the largest cluster fits.
pub const MAX_FROM_MANAGER: usize = 64 << 20;
/// Time limit for a handshake or a request. It is enough even on an emulated CPU.
pub const PATIENCE: Duration = Duration::from_secs(10);
/// Time limit for an answer. A dead host is noticed earlier, see [`while_alive`].
const SLOWEST: Duration = Duration::from_secs(20);
/// A connection is closed if nothing arrives on it for this long.
const SILENCE: Duration = Duration::from_secs(8);
const KEEP_ALIVE: Duration = Duration::from_secs(2);
/// Keep-alive interval of control connections. [`Pulse`] counts the acknowledgements.
const PULSE: Duration = Duration::from_millis(300);

/// Maximum number of concurrent handshakes. From half of that on, clients must prove their address
/// first, with a QUIC Retry (RFC 9000, section 8.1.2).
const MAX_HANDSHAKES: usize = 128;

/// Why a connection is closed.
#[derive(Clone, Copy)]
pub enum CloseReason {
    /// This host is shutting down.
    Shutdown = 0,
    /// The other host isn't a member, according to the cluster state here.
    NotAMember = 1,
    /// The connection is no longer needed.
    Done = 2,
}

impl CloseReason {
    pub fn say(self, connection: &Connection) {
        connection.close(self.code(), self.reason());
    }

    pub fn code(self) -> VarInt {
        VarInt::from_u32(self as u32)
    }

    fn reason(self) -> &'static [u8] {
        match self {
            CloseReason::Shutdown => b"shutting down",
            CloseReason::NotAMember => b"not a member of this cluster",
            CloseReason::Done => b"done",
        }
    }
}

/// Opens a socket that can make connections. It accepts them once it gets a server configuration.
/// `flag` is the option that chooses the port, for the error message.
pub fn bind(addr: SocketAddr, flag: &'static str) -> Result<Endpoint, Error> {
    let bound = UdpSocket::bind(addr).and_then(|socket| {
        let runtime = Arc::new(quinn::TokioRuntime);
        Endpoint::new(EndpointConfig::default(), None, socket, runtime)
    });
    bound.map_err(|source| Error::Bind { addr, flag, source })
}

/// Closes a socket and all its connections.
pub async fn close(endpoint: Endpoint) {
    endpoint.close(CloseReason::Shutdown.code(), CloseReason::Shutdown.reason());
    let _ = timeout(Duration::from_secs(1), endpoint.wait_idle()).await;
}

pub fn control_server(crypto: QuicServerConfig) -> ServerConfig {
    server(crypto, control_transport())
}

pub fn control_client(crypto: QuicClientConfig) -> ClientConfig {
    client(crypto, control_transport())
}

pub fn gossip_server(crypto: QuicServerConfig) -> ServerConfig {
    server(crypto, gossip_transport())
}

pub fn gossip_client(crypto: QuicClientConfig) -> ClientConfig {
    client(crypto, gossip_transport())
}

fn server(crypto: QuicServerConfig, transport: TransportConfig) -> ServerConfig {
    let mut config = ServerConfig::with_crypto(Arc::new(crypto));
    config.transport_config(Arc::new(transport));
    // The cluster state has each host's address, so a connection that moves elsewhere isn't that
    // host's.
    config.migration(false);
    config.max_incoming(MAX_HANDSHAKES);
    config
}

fn client(crypto: QuicClientConfig, transport: TransportConfig) -> ClientConfig {
    let mut config = ClientConfig::new(Arc::new(crypto));
    config.transport_config(Arc::new(transport));
    config
}

fn control_transport() -> TransportConfig {
    let mut transport = transport(4);
    transport.keep_alive_interval(Some(PULSE));
    transport.datagram_receive_buffer_size(None);
    transport
}

fn gossip_transport() -> TransportConfig {
    let mut transport = transport(3);
    transport.keep_alive_interval(Some(KEEP_ALIVE));
    transport.datagram_receive_buffer_size(Some(128 << 10));
    transport.datagram_send_buffer_size(128 << 10);
    transport
}

fn transport(streams: u32) -> TransportConfig {
    let mut transport = TransportConfig::default();
    transport
        .max_concurrent_bidi_streams(VarInt::from_u32(streams))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .stream_receive_window(VarInt::from_u32(MAX_MESSAGE as u32))
        .receive_window(VarInt::from_u32(2 * MAX_MESSAGE as u32))
        .max_idle_timeout(IdleTimeout::try_from(SILENCE).ok());
    transport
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

/// Accepts connections until the socket is closed, and passes those whose handshake succeeds to
/// `serve`. If a caller rejects this host's CA, `distrusted` gets its address and the host that it
/// has expected. Both must return at once.
pub async fn accept(
    endpoint: Endpoint,
    serve: impl Fn(Connection) + Clone + Send + 'static,
    distrusted: impl Fn(SocketAddr, HostId) + Clone + Send + 'static,
) {
    let slots = Arc::new(Semaphore::new(MAX_HANDSHAKES));
    while let Some(incoming) = endpoint.accept().await {
        let Ok(slot) = slots.clone().try_acquire_owned() else {
            incoming.ignore();
            continue;
        };
        let crowded = slots.available_permits() < MAX_HANDSHAKES / 2;
        if crowded && !incoming.remote_address_validated() && incoming.may_retry() {
            let _ = incoming.retry();
            continue;
        }
        let (serve, distrusted) = (serve.clone(), distrusted.clone());
        tokio::spawn(async move {
            if let Some(connection) = handshake(incoming, slot, distrusted).await {
                serve(connection);
            }
        });
    }
}

async fn handshake(
    incoming: Incoming,
    _slot: OwnedSemaphorePermit,
    distrusted: impl Fn(SocketAddr, HostId),
) -> Option<Connection> {
    let from = incoming.remote_address();
    let mut connecting = incoming.accept().ok()?;
    let finished = async {
        let hello = connecting.handshake_data().await.ok();
        let hello = hello.and_then(|data| data.downcast::<HandshakeData>().ok());
        let expected = hello.and_then(|hello| host_named(&hello.server_name?));
        (expected, connecting.await)
    };
    let (expected, outcome) = timeout(PATIENCE, finished).await.ok()?;
    if let Err(error) = &outcome {
        tracing::debug!(%from, %error, "handshake failed");
        if let (Some(host), ConnectionError::ConnectionClosed(close)) = (expected, error)
            && is_unknown_ca(close.error_code)
        {
            distrusted(from, host);
        }
    }
    outcome.ok()
}

/// Whether this is the TLS alert for a certificate of another CA: `unknown_ca`, or `decrypt_error`,
/// because the CAs of all clusters have the same name (RFC 8446, section 6.2).
fn is_unknown_ca(code: TransportErrorCode) -> bool {
    [48, 51].map(TransportErrorCode::crypto).contains(&code)
}

/// The authenticated host at the other end of a connection.
#[derive(Clone, Copy, Debug)]
pub struct Sender {
    pub host: HostId,
    /// The address of its gossip port, from which it makes all connections.
    pub addr: SocketAddr,
    /// The latest format that both hosts know.
    pub format: Format,
}

impl Sender {
    /// This host as the sender of a request to itself.
    pub fn local(host: HostId, addr: SocketAddr) -> Sender {
        let format = Format::LATEST;
        Sender { host, addr, format }
    }

    /// `host` must be the one that the connection's certificate names.
    pub fn of(host: HostId, connection: &Connection) -> Sender {
        Sender {
            host,
            addr: connection.remote_address(),
            format: format(connection),
        }
    }
}

/// The host that the other side's certificate names. `None` if it has no certificate.
pub fn peer(connection: &Connection) -> Option<HostId> {
    host_of(&certificate(connection)?)
}

/// Whether the other side's certificate is a manager's.
pub fn is_manager(connection: &Connection) -> bool {
    certificate(connection).is_some_and(|cert| pki::is_manager(&cert))
}

/// The other side's certificate, which was verified in the handshake.
pub fn certificate(connection: &Connection) -> Option<CertificateDer<'static>> {
    let identity = connection.peer_identity()?;
    let chain = identity.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    chain.into_iter().next()
}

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
    Malformed(#[from] postcard::Error),
    #[error("can't send to the other host: {0}")]
    Encode(#[from] EncodeError),
    #[error("protocol violation: {0}")]
    Protocol(&'static str),
    #[error(transparent)]
    Gossip(#[from] overlay_gossip::Fault),
    #[error(transparent)]
    Stream(#[from] quinn::ReadError),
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

/// Same as [`receive`], with a time limit.
pub async fn receive_within<T: DeserializeOwned>(
    stream: &mut RecvStream,
    format: Format,
    limit: usize,
    patience: Duration,
) -> Result<T, StreamError> {
    let received = timeout(patience, receive(stream, format, limit)).await;
    received.map_err(|_| StreamError::Timeout(patience))?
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
