//! The cluster's CA, the hosts' keys and certificates, and the TLS settings made from them.
//!
//! A host is identified by the name `<id>.hosts.overlay-dp` in its certificate, not by anything it
//! says. Whether it is still a member is up to the cluster state, so removing a host needs no
//! revocation list. Certificates are short-lived all the same. A host renews its own over a
//! connection that uses the old one, long before that expires.

use std::sync::Arc;
use std::time::UNIX_EPOCH;

use overlay_core::cluster_state::Secrets;
use overlay_core::model::HostId;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rand::RngExt;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
    SerialNumber,
};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{
    CertificateDer, CertificateSigningRequestDer, PrivatePkcs8KeyDer, ServerName, UnixTime,
};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use serde::{Deserialize, Serialize};
use time::{Duration, OffsetDateTime};

use super::protocol::{CONTROL, Protocol};
use super::token::{Fingerprint, fingerprint};
use crate::error::Error;
use crate::hex;

mod former;
mod joiner;

pub use former::{former_host, request_for};
pub use joiner::{ForeignCert, Presented, joiner, tls_joiner};

/// A name that only managers' certificates have. A joiner sends its secret to nobody else.
pub const MANAGER_NAME: &str = "managers.overlay-dp";
const HOST_DOMAIN: &str = ".hosts.overlay-dp";
/// Certificates are valid from this long before they are issued, because hosts' clocks may differ.
const BACKDATED: Duration = Duration::days(30);
/// Lifetime of a host's certificate.
const VALID: Duration = Duration::days(90);
/// Lifetime of the CA's certificate.
const CA_VALID: Duration = Duration::days(20 * 365);
/// Age at which a host renews its certificate, by its own clock. That leaves two thirds of the
/// lifetime for finding a manager.
const RENEW_AFTER: Duration = Duration::days(30);

/// Seconds in a day.
const DAY: u64 = 24 * 60 * 60;

fn crypto(error: impl std::fmt::Display) -> Error {
    Error::Crypto(error.to_string())
}

/// The name in a host's certificate.
pub fn host_name(id: HostId) -> String {
    format!("{id}{HOST_DOMAIN}")
}

/// The reverse of [`host_name`].
pub fn host_named(name: &str) -> Option<HostId> {
    name.strip_suffix(HOST_DOMAIN)?.parse().ok()
}

/// Creates a key, and a request to certify it. Returns both, DER-encoded. The key never leaves this
/// host.
pub fn new_request() -> Result<(Vec<u8>, Vec<u8>), Error> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(crypto)?;
    let key = key.serialize_der();
    let csr = request_for(&key)?;
    Ok((key, csr))
}

/// The CA's certificate and key, which only managers have.
pub struct Authority {
    pub cert: Vec<u8>,
    pub key: Vec<u8>,
}

impl Authority {
    pub fn new() -> Result<Authority, Error> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(crypto)?;
        let mut params = params("overlay-dp cluster CA", OffsetDateTime::now_utc(), CA_VALID);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let cert = params.self_signed(&key).map_err(crypto)?;
        Ok(Authority {
            cert: cert.der().to_vec(),
            key: key.serialize_der(),
        })
    }

    /// The CA that the managers agree on.
    pub fn of(secrets: &Secrets) -> Authority {
        Authority {
            cert: secrets.ca_cert.clone(),
            key: secrets.ca_key.clone(),
        }
    }

    /// Creates a key and a certificate for the manager `id`.
    pub fn manager_identity(self, id: HostId) -> Result<Identity, Error> {
        let (key, csr) = new_request()?;
        let cert = self.certify(&csr, id, true)?;
        Ok(Identity::new(self.cert, cert, key))
    }

    /// Certifies the public key in `csr` for host `id`. Anything else that the request asks for is
    /// ignored.
    pub fn certify(&self, csr: &[u8], id: HostId, manager: bool) -> Result<Vec<u8>, Error> {
        self.certify_at(csr, id, manager, OffsetDateTime::now_utc())
    }

    /// Same as [`Authority::certify`], at the time `now`.
    pub fn certify_at(
        &self,
        csr: &[u8],
        id: HostId,
        manager: bool,
        now: OffsetDateTime,
    ) -> Result<Vec<u8>, Error> {
        let request = CertificateSigningRequestParams::from_der(
            &CertificateSigningRequestDer::from(csr.to_vec()),
        )
        .map_err(crypto)?;
        if request.public_key.algorithm() != &PKCS_ECDSA_P256_SHA256 {
            return Err(crypto("the key to certify is not ECDSA P-256"));
        }
        let key = PrivatePkcs8KeyDer::from(self.key.as_slice());
        let key = KeyPair::from_pkcs8_der_and_sign_algo(&key, &PKCS_ECDSA_P256_SHA256);
        let ca = CertificateDer::from(self.cert.as_slice());
        let issuer = Issuer::from_ca_cert_der(&ca, key.map_err(crypto)?).map_err(crypto)?;

        let mut names = vec![host_name(id)];
        names.extend(manager.then(|| MANAGER_NAME.to_owned()));
        let mut params = params(&id.to_string(), now, VALID);
        for name in names {
            let name = name.try_into().map_err(crypto)?;
            params.subject_alt_names.push(rcgen::SanType::DnsName(name));
        }
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        params.use_authority_key_identifier_extension = true;
        let cert = params
            .signed_by(&request.public_key, &issuer)
            .map_err(crypto)?;
        Ok(cert.der().to_vec())
    }
}

fn params(common_name: &str, now: OffsetDateTime, valid: Duration) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.not_before = now - BACKDATED;
    params.not_after = now + valid;
    params.serial_number = Some(SerialNumber::from(rand::rng().random::<u64>() >> 1));
    params.distinguished_name = rcgen::DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::CommonName, common_name);
    params
}

/// The host that a verified certificate belongs to.
pub fn host_of(cert: &CertificateDer<'_>) -> Option<HostId> {
    let cert = webpki::EndEntityCert::try_from(cert).ok()?;
    let mut ids = cert
        .valid_dns_names()
        .filter_map(|name| name.strip_suffix(HOST_DOMAIN));
    let id = ids.next()?.parse().ok()?;
    ids.next().is_none().then_some(id)
}

/// Whether a verified certificate belongs to a manager.
pub fn is_manager(cert: &CertificateDer<'_>) -> bool {
    webpki::EndEntityCert::try_from(cert)
        .is_ok_and(|cert| cert.valid_dns_names().any(|name| name == MANAGER_NAME))
}

/// When a certificate's validity begins and ends, in seconds since 1970.
fn validity(cert: &CertificateDer<'_>) -> Option<(u64, u64)> {
    let (_, cert) = x509_parser::parse_x509_certificate(cert).ok()?;
    let validity = cert.validity();
    let begin = u64::try_from(validity.not_before.timestamp()).ok()?;
    Some((begin, u64::try_from(validity.not_after.timestamp()).ok()?))
}

/// When a certificate expires, in seconds since 1970.
pub fn end_of(cert: &CertificateDer<'_>) -> Option<u64> {
    validity(cert).map(|(_, end)| end)
}

/// A time in seconds since 1970 as a date.
fn day(seconds: u64) -> String {
    let at = i64::try_from(seconds)
        .ok()
        .and_then(|at| OffsetDateTime::from_unix_timestamp(at).ok());
    at.map_or_else(
        || "an impossible day".to_owned(),
        |at| at.date().to_string(),
    )
}

/// The current time, in seconds since 1970.
pub fn wall_clock() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

/// This host's own key and certificate, and the CA that it trusts.
#[derive(Clone, Serialize, Deserialize)]
pub struct Identity {
    #[serde(with = "hex")]
    pub ca: Vec<u8>,
    #[serde(with = "hex")]
    pub cert: Vec<u8>,
    #[serde(with = "hex")]
    pub key: Vec<u8>,
    /// When this host got the certificate, in seconds since 1970 by its own clock.
    certified: u64,
    /// The CA that this host trusts besides `ca`, during a rotation. Empty if there is none.
    #[serde(default, with = "hex", skip_serializing_if = "Vec::is_empty")]
    pub other_ca: Vec<u8>,
    /// The fingerprints of the CAs before `former_ca`, one after the other.
    #[serde(default, with = "hex", skip_serializing_if = "Vec::is_empty")]
    earlier_cas: Vec<u8>,
    /// This host's CA before the last rotation or recovery. Empty if there was none. The host's
    /// configuration may still have a token of that one.
    #[serde(default, with = "hex", skip_serializing_if = "Vec::is_empty")]
    pub former_ca: Vec<u8>,
}

impl Identity {
    /// `cert` must have been issued just now.
    pub fn new(ca: Vec<u8>, cert: Vec<u8>, key: Vec<u8>) -> Identity {
        let certified = wall_clock();
        Identity {
            ca,
            cert,
            key,
            certified,
            other_ca: Vec::new(),
            earlier_cas: Vec::new(),
            former_ca: Vec::new(),
        }
    }

    /// This identity as the successor of `previous`.
    #[must_use]
    pub fn after(self, previous: &Identity) -> Identity {
        let (mut former_ca, mut earlier_cas) =
            (previous.former_ca.clone(), previous.earlier_cas.clone());
        if previous.ca != self.ca {
            if !former_ca.is_empty() {
                earlier_cas.extend(fingerprint(&former_ca));
            }
            former_ca.clone_from(&previous.ca);
        }
        Identity {
            earlier_cas,
            former_ca,
            ..self
        }
    }

    /// This identity, trusting its own CA and the other one of `cas`.
    #[must_use]
    pub fn trusting(self, cas: &[Vec<u8>]) -> Identity {
        let other_ca = cas.iter().find(|ca| **ca != self.ca).cloned();
        Identity {
            other_ca: other_ca.unwrap_or_default(),
            ..self
        }
    }

    /// The CAs that this host trusts, its own first.
    pub fn cas(&self) -> impl Iterator<Item = &[u8]> {
        let all = [&self.ca, &self.other_ca].into_iter();
        all.filter(|ca| !ca.is_empty()).map(Vec::as_slice)
    }

    /// Whether one of these has this fingerprint.
    pub fn has_ca(&self, ca: &Fingerprint) -> bool {
        self.cas().any(|it| fingerprint(it) == *ca)
    }

    /// Whether this host's CA was another one before, with this fingerprint.
    pub fn had_ca(&self, ca: &Fingerprint) -> bool {
        fingerprint(&self.former_ca) == *ca || self.earlier_cas.as_chunks().0.contains(ca)
    }

    /// Whether a trusted CA has issued another host's certificate.
    pub fn trusts(&self, cert: &CertificateDer<'_>) -> bool {
        let name = host_of(cert).and_then(|id| ServerName::try_from(host_name(id)).ok());
        name.zip(verifier(self.cas()).ok())
            .is_some_and(|(name, verifier)| {
                let verified = verifier.verify_server_cert(cert, &[], &name, &[], UnixTime::now());
                verified.is_ok()
            })
    }

    /// Checks that certificate, key and CA belong together, so that a state file assembled from two
    /// hosts' files is noticed before anything runs. Whether the certificate is still valid is for
    /// [`Identity::check_today`].
    pub fn check(&self, id: HostId) -> Result<(), Error> {
        self.client(CONTROL)?;
        let then = UnixTime::since_unix_epoch(std::time::Duration::from_secs(self.certified));
        self.verify(&host_name(id), then)
    }

    /// Checks that other hosts accept the certificate today. If they don't, the error says whether
    /// this host's clock may be the cause.
    pub fn check_today(&self, id: HostId) -> Result<(), Error> {
        let Err(problem) = self.verify(&host_name(id), UnixTime::now()) else {
            return Ok(());
        };
        let now = wall_clock();
        match validity(&self.leaf()) {
            Some((begin, _)) if now < begin => Err(Error::ClockBehind {
                now: day(now),
                days: self.certified.saturating_sub(now) / DAY,
            }),
            Some((_, end)) if now > end => Err(Error::Expired {
                now: day(now),
                end: day(end),
            }),
            _ => Err(problem),
        }
    }

    fn verify(&self, name: &str, at: UnixTime) -> Result<(), Error> {
        let name = ServerName::try_from(name).map_err(crypto)?;
        verifier([self.ca.as_slice()])?
            .verify_server_cert(&self.leaf(), &[], &name, &[], at)
            .map_err(crypto)?;
        Ok(())
    }

    /// Whether the certificate is a manager's.
    pub fn is_manager(&self) -> bool {
        is_manager(&self.leaf())
    }

    /// When the certificate expires, see [`end_of`].
    pub fn end(&self) -> Option<u64> {
        end_of(&self.leaf())
    }

    /// Whether the certificate should be renewed. This is also true if the clock was set back to
    /// before it was issued.
    pub fn is_due(&self) -> bool {
        let age = wall_clock().checked_sub(self.certified);
        age.is_none_or(|age| age >= RENEW_AFTER.whole_seconds().unsigned_abs())
    }

    fn leaf(&self) -> CertificateDer<'_> {
        CertificateDer::from(self.cert.as_slice())
    }

    /// TLS settings for a port. With `open`, clients may connect without a certificate.
    pub fn server(&self, protocol: Protocol, open: bool) -> Result<QuicServerConfig, Error> {
        QuicServerConfig::try_from(self.tls_server(protocol, open)?).map_err(crypto)
    }

    /// The same for TCP.
    pub fn tls_server(&self, protocol: Protocol, open: bool) -> Result<ServerConfig, Error> {
        let builder = WebPkiClientVerifier::builder_with_provider(roots(self.cas())?, provider());
        let builder = if open {
            builder.allow_unauthenticated()
        } else {
            builder
        };
        let callers = builder.build().map_err(crypto)?;
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(crypto)?
            .with_client_cert_verifier(callers)
            .with_single_cert(self.chain(), self.private_key())
            .map_err(crypto)?;
        config.alpn_protocols = protocol.served_names();
        // A resumed session would skip the check of certificates.
        config.send_tls13_tickets = 0;
        Ok(config)
    }

    /// TLS settings for connecting to another host by its [`host_name`].
    pub fn client(&self, protocol: Protocol) -> Result<QuicClientConfig, Error> {
        QuicClientConfig::try_from(self.tls_client(protocol)?).map_err(crypto)
    }

    /// The same for TCP.
    pub fn tls_client(&self, protocol: Protocol) -> Result<ClientConfig, Error> {
        let mut config = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(crypto)?
            .with_webpki_verifier(verifier(self.cas())?)
            .with_client_auth_cert(self.chain(), self.private_key())
            .map_err(crypto)?;
        config.alpn_protocols = protocol.names();
        config.resumption = rustls::client::Resumption::disabled();
        Ok(config)
    }

    /// This host's certificate, followed by the CA's, so that a joiner can compare that with its
    /// token.
    fn chain(&self) -> Vec<CertificateDer<'static>> {
        vec![self.cert.clone().into(), self.ca.clone().into()]
    }

    fn private_key(&self) -> rustls::pki_types::PrivateKeyDer<'static> {
        PrivatePkcs8KeyDer::from(self.key.clone()).into()
    }
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

fn roots<'a>(cas: impl IntoIterator<Item = &'a [u8]>) -> Result<Arc<RootCertStore>, Error> {
    let mut roots = RootCertStore::empty();
    for ca in cas {
        roots.add(CertificateDer::from(ca)).map_err(crypto)?;
    }
    Ok(Arc::new(roots))
}

fn verifier<'a>(
    cas: impl IntoIterator<Item = &'a [u8]>,
) -> Result<Arc<WebPkiServerVerifier>, Error> {
    WebPkiServerVerifier::builder_with_provider(roots(cas)?, provider())
        .build()
        .map_err(crypto)
}

#[cfg(test)]
mod tests;
