//! Lets a host prove its identity under a CA whose key is lost.

use overlay_core::model::HostId;
use rcgen::{
    CertificateParams, CertificateSigningRequestParams, KeyPair, PKCS_ECDSA_P256_SHA256,
    PublicKeyData,
};
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, UnixTime};

use super::{crypto, host_name, host_of, verifier};
use crate::error::Error;

/// A request to certify an existing key. The request is signed with that key.
pub fn request_for(key: &[u8]) -> Result<Vec<u8>, Error> {
    let key = PrivatePkcs8KeyDer::from(key);
    let key = KeyPair::from_pkcs8_der_and_sign_algo(&key, &PKCS_ECDSA_P256_SHA256);
    let csr = CertificateParams::default().serialize_request(&key.map_err(crypto)?);
    Ok(csr.map_err(crypto)?.der().to_vec())
}

/// The host that `cert` names, if `ca` has issued it, it is valid today, and `csr` is signed with
/// its key.
pub fn former_host(ca: &[u8], cert: &[u8], csr: &[u8]) -> Option<HostId> {
    let cert = CertificateDer::from(cert);
    let host = host_of(&cert)?;
    let name = ServerName::try_from(host_name(host)).ok()?;
    let verifier = verifier([ca]).ok()?;
    let verified = verifier.verify_server_cert(&cert, &[], &name, &[], UnixTime::now());
    verified.ok()?;
    let request = CertificateSigningRequestParams::from_der(&csr.into()).ok()?;
    let (_, cert) = x509_parser::parse_x509_certificate(&cert).ok()?;
    let certified = &cert.public_key().subject_public_key.data;
    (request.public_key.der_bytes() == certified.as_ref()).then_some(host)
}

#[cfg(test)]
mod tests {
    use super::super::{Authority, new_request};
    use super::*;

    #[test]
    fn only_the_holder_of_the_key_gets_the_identity() {
        let (former, other) = (Authority::new().unwrap(), Authority::new().unwrap());
        let (key, csr) = new_request().unwrap();
        let cert = former.certify(&csr, HostId(7), false).unwrap();
        let own = request_for(&key).unwrap();
        assert_eq!(former_host(&former.cert, &cert, &own), Some(HostId(7)));
        assert_eq!(former_host(&other.cert, &cert, &own), None);
        let (_, thief) = new_request().unwrap();
        assert_eq!(former_host(&former.cert, &cert, &thief), None);
    }
}
