//! QUIC peers that are no members of the cluster: a fake manager, and clients with an invalid
//! certificate or none.

use std::net::{Ipv4Addr, UdpSocket};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result};
use overlay_core::format::Format;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{ClientConfig, Endpoint, EndpointConfig, ServerConfig};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, SignatureScheme};
use sha2::{Digest as _, Sha256};
use tokio::runtime::Runtime;
use tokio::time::timeout;

use crate::{Host, Ns};

/// The managers' UDP port.
pub const CONTROL_PORT: u16 = 2377;
/// The UDP port for gossip.
pub const GOSSIP_PORT: u16 = 7946;
/// The name of the control protocol.
const CONTROL: &str = "control";
/// The name of the gossip protocol.
pub const GOSSIP: &str = "gossip";
/// The name in a manager's certificate.
const MANAGER_NAME: &str = "managers.overlay-dp";
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// A client that is still connected after this time has been accepted as a member.
const ACCEPTED_AFTER: Duration = Duration::from_secs(1);

/// A certificate with its key and the CA that has signed it.
pub struct Identity {
    ca: Vec<u8>,
    cert: Vec<u8>,
    key: Vec<u8>,
}

impl Identity {
    /// Creates a certificate for these names, signed by a new CA.
    pub fn made_up(names: &[String]) -> Result<Identity> {
        let ca_key = KeyPair::generate()?;
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let ca = params.self_signed(&ca_key)?;
        let issuer = Issuer::from_params(&params, &ca_key);
        let key = KeyPair::generate()?;
        let leaf = CertificateParams::new(names)?.signed_by(&key, &issuer)?;
        Ok(Identity {
            ca: ca.der().to_vec(),
            cert: leaf.der().to_vec(),
            key: key.serialize_der(),
        })
    }

    /// Reads a host's identity from its state directory.
    pub fn of(host: &Host) -> Result<Identity> {
        let path = Path::new("/var/lib/overlay-dp")
            .join(&host.instance)
            .join("cluster/state.json");
        let text = std::fs::read(&path).with_context(|| path.display().to_string())?;
        let state: serde_json::Value = serde_json::from_slice(&text)?;
        let part = |name: &str| unhex(&state["identity"][name]).with_context(|| name.to_owned());
        Ok(Identity {
            ca: part("ca")?,
            cert: part("cert")?,
            key: part("key")?,
        })
    }

    /// SHA-256 of the CA, as tokens have it.
    pub fn fingerprint(&self) -> String {
        hex(&Sha256::digest(&self.ca))
    }

    fn chain(&self) -> Vec<CertificateDer<'static>> {
        vec![self.cert.clone().into(), self.ca.clone().into()]
    }

    fn private_key(&self) -> PrivateKeyDer<'static> {
        PrivatePkcs8KeyDer::from(self.key.clone()).into()
    }
}

/// Lower-case hexadecimal digits without separators, as in tokens.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn unhex(value: &serde_json::Value) -> Result<Vec<u8>> {
    let text = value.as_str().context("not text")?;
    let pairs = text.as_bytes().chunks(2);
    pairs
        .map(|pair| Ok(u8::from_str_radix(std::str::from_utf8(pair)?, 16)?))
        .collect()
}

/// A server with a manager's certificate that records all requests.
pub struct FakeManager {
    received: Arc<Mutex<Vec<u8>>>,
    _runtime: Runtime,
}

impl FakeManager {
    /// Listens on the control port of `addr`.
    pub fn start(ns: &Ns, addr: Ipv4Addr, identity: &Identity) -> Result<FakeManager> {
        let mut crypto = rustls::ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_no_client_auth()
            .with_single_cert(identity.chain(), identity.private_key())?;
        crypto.alpn_protocols = vec![alpn(CONTROL)];
        let config = ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(crypto)?));
        let socket = ns.within(|| Ok(UdpSocket::bind((addr, CONTROL_PORT))?))?;
        let runtime = Runtime::new()?;
        let received = Arc::new(Mutex::new(Vec::new()));
        let keep = Arc::clone(&received);
        let endpoint = {
            let _inside = runtime.enter();
            let quic = Arc::new(quinn::TokioRuntime);
            Endpoint::new(EndpointConfig::default(), Some(config), socket, quic)?
        };
        runtime.spawn(async move {
            while let Some(incoming) = endpoint.accept().await {
                let keep = Arc::clone(&keep);
                tokio::spawn(async move {
                    let Ok(connection) = incoming.await else {
                        return;
                    };
                    while let Ok((_out, mut inward)) = connection.accept_bi().await {
                        while let Ok(Some(chunk)) = inward.read_chunk(65536, true).await {
                            keep.lock().unwrap().extend_from_slice(&chunk.bytes);
                        }
                    }
                });
            }
        });
        Ok(FakeManager {
            received,
            _runtime: runtime,
        })
    }

    /// All bytes that clients have sent, decrypted.
    pub fn received(&self) -> Vec<u8> {
        self.received.lock().unwrap().clone()
    }
}

/// Names of a manager's certificate.
pub fn manager_names(id: &str) -> Vec<String> {
    vec![format!("{id}.hosts.overlay-dp"), MANAGER_NAME.to_owned()]
}

/// Connects from `ns` with `identity`, or without a certificate. Returns whether the server accepts
/// the client as a member: the connection stays open, or the server sends something.
pub fn is_welcome(ns: &Ns, to: (Ipv4Addr, u16), identity: Option<&Identity>) -> Result<bool> {
    let socket = ns.within(|| Ok(UdpSocket::bind("0.0.0.0:0")?))?;
    let protocol = if to.1 == GOSSIP_PORT { GOSSIP } else { CONTROL };
    let config = client_config(protocol, identity)?;
    Runtime::new()?.block_on(async {
        let quic = Arc::new(quinn::TokioRuntime);
        let endpoint = Endpoint::new(EndpointConfig::default(), None, socket, quic)?;
        let connecting = endpoint.connect_with(config, to.into(), "any.hosts.overlay-dp")?;
        let Ok(connection) = timeout(HANDSHAKE_TIMEOUT, connecting).await? else {
            return Ok(false);
        };
        // With TLS 1.3 the client's handshake succeeds before the server has seen its certificate.
        let refused = tokio::select! {
            _ = connection.closed() => true,
            datagram = connection.read_datagram() => datagram.is_err(),
            stream = connection.accept_bi() => stream.is_err(),
            () = tokio::time::sleep(ACCEPTED_AFTER) => false,
        };
        Ok(!refused)
    })
}

/// The configuration of a client with `identity`, or without a certificate, that trusts any server.
pub fn client_config(protocol: &str, identity: Option<&Identity>) -> Result<ClientConfig> {
    let builder = rustls::ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(TrustsAll(provider())));
    let mut crypto = match identity {
        Some(identity) => {
            builder.with_client_auth_cert(identity.chain(), identity.private_key())?
        }
        None => builder.with_no_client_auth(),
    };
    crypto.alpn_protocols = vec![alpn(protocol)];
    let crypto = QuicClientConfig::try_from(crypto)?;
    Ok(ClientConfig::new(Arc::new(crypto)))
}

/// A protocol's ALPN name, in a format that agents speak.
fn alpn(protocol: &str) -> Vec<u8> {
    format!("overlay-dp/{protocol}/{}", Format::OLDEST_SPOKEN).into_bytes()
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(aws_lc_rs::default_provider())
}

/// Accepts any server certificate.
#[derive(Debug)]
struct TrustsAll(Arc<CryptoProvider>);

impl ServerCertVerifier for TrustsAll {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}
