//! QUIC endpoints and connections, and the sockets of paths. Nothing here knows the cluster state.

pub mod framing;
pub mod outdated;
pub mod paths;
pub mod request;
pub mod resolve;
pub mod sockets;
pub mod stream_kind;
pub mod tls;
pub mod wire;

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use overlay_core::format::Format;
use overlay_core::model::HostId;
use quinn::crypto::rustls::{HandshakeData, QuicClientConfig, QuicServerConfig};
use quinn::{
    AckFrequencyConfig, ClientConfig, Connection, ConnectionError, Endpoint, EndpointConfig,
    IdleTimeout, Incoming, ServerConfig, TransportConfig, TransportErrorCode, VarInt,
};
use rustls::pki_types::CertificateDer;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::error::Error;
use crate::identity::pki::{self, host_named, host_of};
use framing::StreamError;

pub use crate::identity::protocol::format;

/// Maximum size of a message from a member, in bytes.
pub const MAX_MESSAGE: usize = 1 << 20;
/// Maximum size of a message from a manager, in bytes. The state of the largest cluster fits.
pub const MAX_FROM_MANAGER: usize = 64 << 20;
/// Time limit for a handshake or a request. It is enough even on an emulated CPU.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection is closed if nothing arrives on it for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(8);
/// See [`lan_transport`].
const LAN_IDLE_TIMEOUT: Duration = Duration::from_secs(2);
const KEEP_ALIVE: Duration = Duration::from_secs(2);
/// Keep-alive interval of control connections. [`request::Pulse`] counts the acknowledgements.
const CONTROL_KEEP_ALIVE: Duration = Duration::from_millis(300);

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
    /// The other host's release is too old.
    Outdated = 3,
}

impl CloseReason {
    pub fn close(self, connection: &Connection) {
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
            CloseReason::Outdated => b"outdated",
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

/// Starts a handshake with the host that has `name` in its certificate. The handshake fails if that
/// host is outdated.
pub fn connect(
    endpoint: &Endpoint,
    config: ClientConfig,
    addr: SocketAddr,
    name: &str,
) -> Result<impl Future<Output = Result<Connection, StreamError>> + use<>, StreamError> {
    let connecting = endpoint.connect_with(config, addr, name);
    let connecting =
        connecting.map_err(|_| StreamError::Protocol("its address can't be reached from here"))?;
    Ok(async move { Ok(outdated::check(connecting.await?)?) })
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
    transport.keep_alive_interval(Some(CONTROL_KEEP_ALIVE));
    transport.datagram_receive_buffer_size(None);
    transport
}

fn gossip_transport() -> TransportConfig {
    let mut transport = transport(3);
    transport.keep_alive_interval(Some(KEEP_ALIVE));
    // A delayed acknowledgement of SWIM's ping would wake both idle hosts once more.
    let mut at_once = AckFrequencyConfig::default();
    at_once.ack_eliciting_threshold(VarInt::from_u32(0));
    transport.ack_frequency_config(Some(at_once));
    transport.datagram_receive_buffer_size(Some(128 << 10));
    transport.datagram_send_buffer_size(128 << 10);
    transport
}

/// For a connection that proves a neighbour in a LAN, and must end soon after that has left.
pub fn lan_transport() -> Arc<TransportConfig> {
    let mut transport = transport(1);
    transport
        .keep_alive_interval(Some(LAN_IDLE_TIMEOUT / 4))
        .max_idle_timeout(IdleTimeout::try_from(LAN_IDLE_TIMEOUT).ok());
    Arc::new(transport)
}

fn transport(streams: u32) -> TransportConfig {
    let mut transport = TransportConfig::default();
    transport
        .max_concurrent_bidi_streams(VarInt::from_u32(streams))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .stream_receive_window(VarInt::from_u32(MAX_MESSAGE as u32))
        .receive_window(VarInt::from_u32(2 * MAX_MESSAGE as u32))
        .max_idle_timeout(IdleTimeout::try_from(IDLE_TIMEOUT).ok());
    transport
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
    let (expected, outcome) = timeout(REQUEST_TIMEOUT, finished).await.ok()?;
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
pub fn is_unknown_ca(code: TransportErrorCode) -> bool {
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
    /// Whether it has called this host as its relay. Then `addr` only stands for its way here.
    pub is_at_relay: bool,
}

impl Sender {
    /// This host as the sender of a request to itself.
    pub fn local(host: HostId, addr: SocketAddr) -> Sender {
        Sender {
            host,
            addr,
            format: Format::LATEST,
            is_at_relay: false,
        }
    }

    /// `host` must be the one that the connection's certificate names.
    pub fn of(host: HostId, connection: &Connection) -> Sender {
        Sender {
            host,
            addr: connection.remote_address(),
            format: format(connection),
            is_at_relay: false,
        }
    }

    /// Where to call it back. Only a path leads to a relay's client.
    pub fn callback_addr(&self) -> SocketAddr {
        if self.is_at_relay {
            paths::quic::member_addr(self.host)
        } else {
            self.addr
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

#[cfg(test)]
mod tests {
    use overlay_path::{Remote, StreamId};

    use super::paths::quic::{addr_of, member_addr};
    use super::*;

    #[test]
    fn a_relays_client_is_called_back_on_its_path() {
        let host = HostId(7);
        let sockets = ["192.0.2.1:7946", "[2001:db8::1]:7946"].map(|text| text.parse().unwrap());
        let remotes = sockets.map(Remote::Udp).into_iter();
        for remote in remotes.chain([Remote::Stream(StreamId(3))]) {
            let client = Sender {
                is_at_relay: true,
                ..Sender::local(host, addr_of(remote))
            };
            assert_eq!(client.callback_addr(), member_addr(host));
        }
        for socket in sockets {
            assert_eq!(Sender::local(host, socket).callback_addr(), socket);
        }
    }
}
