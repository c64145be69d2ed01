//! Encrypts credentials that are kept in Swarm's configs, which dashboards and bug reports show.
//!
//! The key is derived from Swarm's join token for managers. Whoever has that token can add a manager, whose
//! agent gets all of the cluster's secrets anyway.

use anyhow::{Result, anyhow};
use aws_lc_rs::aead::{AES_256_GCM_SIV, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use data_encoding::BASE64;

use sha2::{Digest as _, Sha256};

use crate::client::Client;

/// The key of one swarm.
pub struct Seal(LessSafeKey);

impl Seal {
    /// Derives the current key.
    ///
    /// # Errors
    /// Fails unless this node is a manager.
    pub async fn read(client: &Client) -> Result<Seal> {
        Seal::from_token(&client.manager_token().await?)
    }

    fn from_token(token: &str) -> Result<Seal> {
        let key = Sha256::digest(format!("overlay-dp seal {token}"));
        Ok(Seal(LessSafeKey::new(UnboundKey::new(
            &AES_256_GCM_SIV,
            &key,
        )?)))
    }

    /// Encrypts data, and encodes it in Base64. All managers get the same result.
    ///
    /// # Errors
    /// Fails if the data is too long for the cipher.
    pub fn encrypt(&self, data: &[u8]) -> Result<String> {
        let mut data = data.to_vec();
        self.0
            .seal_in_place_append_tag(nonce(), Aad::empty(), &mut data)?;
        Ok(BASE64.encode(&data))
    }

    /// The reverse of [`Seal::encrypt`].
    ///
    /// # Errors
    /// Fails if the data is damaged, or was encrypted with another key.
    pub fn decrypt(&self, sealed: &str) -> Result<Vec<u8>> {
        let mut data = BASE64.decode(sealed.as_bytes())?;
        let opened = self.0.open_in_place(nonce(), Aad::empty(), &mut data);
        Ok(opened
            .map_err(|_| {
                anyhow!("Swarm's join token for managers has changed since it was stored")
            })?
            .to_vec())
    }
}

/// With a repeated nonce, GCM-SIV only reveals whether two messages are equal (RFC 8452).
fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; NONCE_LEN])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn managers_agree_and_other_tokens_fail() {
        let [one, same, other] = ["a", "a", "b"].map(|token| Seal::from_token(token).unwrap());
        let sealed = one.encrypt(b"secret").unwrap();
        assert_eq!(same.encrypt(b"secret").unwrap(), sealed);
        assert_eq!(same.decrypt(&sealed).unwrap(), b"secret");
        assert!(other.decrypt(&sealed).is_err());
    }

    #[test]
    fn a_backup_that_release_0_6_0_sealed_opens() {
        let token = include_str!("../../../../../../tests/released/8dbaa35b/swarm-token");
        let config = include_str!("../../../../../../tests/released/8dbaa35b/swarm-backup.json");
        let config: crate::client::Blob = serde_json::from_str(config).unwrap();
        let seal = Seal::from_token(token.trim()).unwrap();
        let backup = seal.decrypt(&config.spec.data).unwrap();
        assert_eq!(
            overlay_cluster::describe_backup(&backup).unwrap(),
            "2 hosts, 2 networks; its managers were h1"
        );
    }
}
