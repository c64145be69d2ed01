//! TLS settings for a host that has nothing but a token.

use std::sync::{Arc, OnceLock};

use overlay_core::model::HostId;
use quinn::crypto::rustls::QuicClientConfig;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, SignatureScheme};

use super::{crypto, day, host_of, is_manager, provider, validity, verifier};
use crate::error::Error;
use crate::identity::protocol::Protocol;
use crate::identity::token::{Fingerprint, fingerprint};

/// What the certificates of the other side told a joiner.
#[derive(Debug)]
pub enum Presented {
    /// A manager of the token's cluster. Contains the CA's certificate.
    Ca(Vec<u8>),
    /// A host of another cluster, with what it claims if that can be read.
    Other(Option<ForeignCert>),
    /// A worker of the token's cluster.
    Worker,
    /// A host with the right CA, but with a certificate that isn't valid today.
    NotToday {
        /// The day by this host's clock.
        now: String,
        /// The first day on which the certificate is valid.
        begin: String,
        /// The last day on which it is valid.
        end: String,
    },
}

/// What the certificate of a host with another CA says. It is not verified.
#[derive(Clone, Copy, Debug)]
pub struct ForeignCert {
    /// The host's id.
    pub host: HostId,
    /// Whether it is a manager's certificate.
    pub is_manager: bool,
    /// Its CA.
    pub ca: Fingerprint,
    /// When the CA's validity begins, in Unix seconds.
    ca_begin: u64,
}

impl ForeignCert {
    fn parse(cert: &CertificateDer<'_>, chain: &[CertificateDer<'_>]) -> Option<ForeignCert> {
        let ca = chain.first()?;
        Some(ForeignCert {
            host: host_of(cert)?,
            is_manager: is_manager(cert),
            ca: fingerprint(ca),
            ca_begin: validity(ca)?.0,
        })
    }

    /// Whether its CA was created after `ca`, or in the same second.
    pub fn has_ca_after(&self, ca: &[u8]) -> bool {
        validity(&ca.into()).is_some_and(|(begin, _)| self.ca_begin >= begin)
    }
}

/// TLS settings for connecting to a manager without a certificate. The second value is set during
/// the handshake.
pub fn joiner(
    ca: Fingerprint,
    protocol: Protocol,
) -> Result<(QuicClientConfig, Arc<OnceLock<Presented>>), Error> {
    let (config, presented) = tls_joiner(ca, protocol)?;
    Ok((
        QuicClientConfig::try_from(config).map_err(crypto)?,
        presented,
    ))
}

/// The same for TCP.
pub fn tls_joiner(
    ca: Fingerprint,
    protocol: Protocol,
) -> Result<(ClientConfig, Arc<OnceLock<Presented>>), Error> {
    let presented = Arc::new(OnceLock::new());
    let verifier = JoinVerifier {
        ca,
        provider: provider(),
        presented: presented.clone(),
    };
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(crypto)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    config.alpn_protocols = protocol.names();
    config.resumption = rustls::client::Resumption::disabled();
    Ok((config, presented))
}

/// Trusts only the CA whose hash is in the token. This runs during the handshake, so there is never
/// a connection to anybody else on which the secret could be sent.
#[derive(Debug)]
pub(super) struct JoinVerifier {
    pub(super) ca: Fingerprint,
    pub(super) provider: Arc<CryptoProvider>,
    pub(super) presented: Arc<OnceLock<Presented>>,
}

impl ServerCertVerifier for JoinVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let Some(ca) = intermediates
            .iter()
            .find(|cert| fingerprint(cert) == self.ca)
        else {
            let cert = ForeignCert::parse(end_entity, intermediates);
            let _ = self.presented.set(Presented::Other(cert));
            return Err(CertificateError::UnknownIssuer.into());
        };
        if let Some((begin, end)) = validity(end_entity)
            && !(begin..=end).contains(&now.as_secs())
        {
            let _ = self.presented.set(Presented::NotToday {
                now: day(now.as_secs()),
                begin: day(begin),
                end: day(end),
            });
        }
        let verified = verifier([ca.as_ref()])
            .map_err(|_| rustls::Error::from(CertificateError::BadEncoding))?
            .verify_server_cert(end_entity, &[], server_name, ocsp_response, now);
        let _ = self.presented.set(match &verified {
            // The chain is valid, but the certificate lacks the name that only managers'
            // certificates have.
            Err(rustls::Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) => Presented::Worker,
            Err(error) => return Err(error.clone()),
            Ok(_) => Presented::Ca(ca.to_vec()),
        });
        verified
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, cert, dss, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}
