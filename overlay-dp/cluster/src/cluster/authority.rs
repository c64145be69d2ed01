//! The steps of a CA's rotation. The caller waits between them until all hosts have followed.

use overlay_core::cluster_state::{CaRotation, CaStep};
use overlay_core::format::Only;
use tokio::sync::watch;

use super::Cluster;
use crate::error::Error;
use crate::pki::Authority;
use crate::token::{ca_name, new_secret};
use crate::wire::Request;

impl Cluster {
    /// The step that comes next: [`CaStep::Trust`], unless a rotation is under way.
    ///
    /// # Errors
    /// Returns an error if this host isn't a manager, or the managers don't answer.
    pub async fn next_ca_step(&self) -> Result<CaStep, Error> {
        self.secret(|_| ())?;
        self.refresh().await?;
        self.catch_up().await;
        let has_next = self.secret(|secrets| secrets.next_ca_key.is_some())?;
        Ok(match self.state(|state| state.trusted_cas().len()) {
            0 | 1 => CaStep::Trust,
            _ if has_next => CaStep::Issue,
            _ => CaStep::Retire,
        })
    }

    /// Takes a step. All hosts must have confirmed `confirmed`, as [`Cluster::wanted_cas`] has it.
    ///
    /// # Errors
    /// Returns an error if this host isn't a manager, or if the managers refuse or don't answer.
    pub async fn rotate_ca(&self, step: CaStep, confirmed: &[String]) -> Result<(), Error> {
        let named = |at: usize| {
            let wanted = confirmed.get(at);
            let is_wanted = |ca: &&Vec<u8>| Some(&ca_name(ca)) == wanted;
            let cert = self.state(|state| state.trusted_cas().iter().find(is_wanted).cloned());
            Authority {
                cert: cert.unwrap_or_default(),
                key: Vec::new(),
            }
        };
        let Authority { cert, key } = match step {
            CaStep::Trust => Authority::new()?,
            CaStep::Issue => named(1),
            CaStep::Retire => named(0),
        };
        let rotation = CaRotation {
            step,
            cert,
            key,
            tokens: [new_secret().to_vec(), new_secret().to_vec()],
        };
        self.change(Request::RotateCa(rotation, Only))
            .await
            .map(drop)
    }

    /// Changes whenever this host has stopped trusting a CA.
    pub fn retirements(&self) -> watch::Receiver<u64> {
        self.node.retirements()
    }

    /// The fingerprints of the CAs that all hosts are to trust, the one that issues first.
    pub fn wanted_cas(&self) -> Vec<String> {
        self.state(|state| state.trusted_cas().iter().map(|ca| ca_name(ca)).collect())
    }

    /// The same for those that this host has stored and uses, the one of its certificate first.
    pub fn own_cas(&self) -> Vec<String> {
        self.node
            .identity(|identity| identity.cas().map(ca_name).collect())
    }
}
