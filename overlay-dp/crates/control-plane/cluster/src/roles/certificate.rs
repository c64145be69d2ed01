//! Renews this host's certificate, and follows rotations of the CA.

use super::Roles;
use crate::error::Error;
use crate::identity::pki::{self, Identity};
use crate::transport::tls::TlsConfigs;
use crate::transport::wire::{Request, Response};

impl Roles {
    /// Brings the certificate and the trusted CAs in line with the cluster state. Returns false if that
    /// must be repeated.
    pub async fn reconcile_certificate(&self, manager: bool) -> Result<bool, Error> {
        let (identity, trusted) = (self.tls.identity(pki::Identity::clone), self.trusted_cas());
        let wanted = identity.clone().trusting(&trusted);
        if wanted.other_ca != identity.other_ca {
            self.set_identity(wanted).await?;
        }
        let has_old_ca = || {
            self.tls
                .identity(|own| trusted.first().is_some_and(|issuer| *issuer != own.ca))
        };
        if identity.is_manager() != manager || identity.is_due() || has_old_ca() {
            self.renew_certificate().await?;
        }
        // The manager that has signed may not have applied the last step of a rotation yet.
        Ok(!has_old_ca())
    }

    /// Gets a new key and certificate, and saves them before they are used. Existing connections stay
    /// open.
    pub async fn renew_certificate(&self) -> Result<(), Error> {
        // A manager has the CA's key, so it needs no response from any other.
        let authority = self.raft.get().and_then(|raft| {
            raft.read(|state| {
                let me = state.state().host(self.me);
                me.is_some_and(|me| me.manager)
                    .then(|| pki::Authority::of(state.secrets()))
            })?
        });
        let identity = match authority {
            Some(authority) => authority.manager_identity(self.me)?,
            None => {
                let (key, csr) = pki::new_request()?;
                let Response::Renewed { cert } =
                    self.client.exchange(Request::Renew { csr }).await?
                else {
                    return Err(Error::Crypto("can't renew a certificate".into()));
                };
                // During a rotation, either CA may have issued it.
                let cas: Vec<Vec<u8>> = self
                    .tls
                    .identity(|it| it.cas().map(<[u8]>::to_vec).collect());
                let mut all = cas
                    .into_iter()
                    .map(|ca| pki::Identity::new(ca, cert.clone(), key.clone()));
                let identity = all.find(|identity| identity.check(self.me).is_ok());
                identity.ok_or_else(|| {
                    Error::Crypto("no trusted CA has issued the certificate".into())
                })?
            }
        };
        identity.check(self.me)?;
        self.set_identity(identity.trusting(&self.trusted_cas()))
            .await
    }

    /// The CAs that the cluster state names. A state from before a recovery with a new CA names none
    /// that counts.
    fn trusted_cas(&self) -> Vec<Vec<u8>> {
        let mut trusted = self.replica.state(|state| state.trusted_cas().to_vec());
        if !self.tls.identity(|identity| trusted.contains(&identity.ca)) {
            trusted.clear();
        }
        trusted
    }

    /// Saves another certificate, then uses it for new connections. Existing ones stay open, unless
    /// their CA is no longer trusted.
    async fn set_identity(&self, identity: Identity) -> Result<(), Error> {
        let identity = self.tls.identity(|previous| identity.after(previous));
        let tls = TlsConfigs::new(identity.clone())?;
        self.saver.save_identity(identity.clone()).await?;
        self.sockets.set_identity(tls)?;
        Ok(())
    }
}
