//! Who a host is: the CA, certificates, join tokens, and the protocols that TLS negotiates.

pub mod pki;
pub mod protocol;
pub mod token;

use overlay_core::cluster_state::Secrets;
use rand::RngExt;

use crate::error::Error;
use token::new_secret;

/// A new CA, new tokens and a new IPv6 prefix.
pub fn new_secrets() -> Result<(Secrets, [u8; 6]), Error> {
    let authority = pki::Authority::new()?;
    let secrets = Secrets {
        ca_cert: authority.cert,
        ca_key: authority.key,
        worker_token: new_secret().to_vec(),
        manager_token: new_secret().to_vec(),
        ..Secrets::default()
    };
    let mut ula: [u8; 6] = rand::rng().random();
    ula[0] = 0xfd;
    Ok((secrets, ula))
}
