//! Replaces the cluster's CA while it runs. Each step begins when all hosts have confirmed the
//! previous one.

use std::fmt::Display;

use overlay_core::cluster_state::{CaRotation, CaStep};
use overlay_core::format::Only;
use overlay_core::model::HostId;
use tokio::sync::watch;

use super::Cluster;
use crate::error::Error;
use crate::identity::pki::Authority;
use crate::identity::token::{ca_name, new_secret};
use crate::transport::wire::Request;

impl Cluster {
    /// Replaces the CA, and returns the new one's fingerprint. `check_peer` must run
    /// [`Cluster::check_cas`] on another host.
    ///
    /// # Errors
    /// Fails if this host isn't a manager, if the managers refuse or don't respond, or if a host
    /// doesn't confirm a step. The cluster keeps working at that step.
    pub async fn rotate_ca<E: Display + From<Error>, F: Future<Output = Result<(), E>>>(
        &self,
        check_peer: impl Fn(HostId, Vec<String>) -> F,
    ) -> Result<String, Error> {
        let unfinished: &[CaStep] = match self.next_ca_step().await? {
            CaStep::Trust => &[],
            CaStep::Issue => &[CaStep::Issue, CaStep::Retire],
            CaStep::Retire => &[CaStep::Retire],
        };
        self.check_hosts_ready()?;
        // A manager that was removed since an interrupted rotation began knows that CA too, so a
        // complete rotation follows.
        for step in [unfinished, &[CaStep::Trust, CaStep::Issue, CaStep::Retire]].concat() {
            let confirmed = self.confirm_cas(&check_peer).await?;
            self.take_ca_step(step, &confirmed).await?;
        }
        let confirmed = self.confirm_cas(&check_peer).await?;
        Ok(confirmed.into_iter().next().unwrap_or_default())
    }

    /// Checks that this host trusts exactly these CAs, and has a certificate from the first.
    ///
    /// # Errors
    /// Fails if this host hasn't applied the last step of a rotation.
    pub fn check_cas(&self, fingerprints: &[String]) -> Result<(), Error> {
        match self.own_cas() == fingerprints {
            true => Ok(()),
            false => Err(Error::Rollout(
                "it has not followed the last step: see its log".to_owned(),
            )),
        }
    }

    /// Returns true while two CAs are trusted.
    pub fn is_rotating_ca(&self) -> bool {
        self.wanted_cas().len() > 1 || self.own_cas().len() > 1
    }

    /// Changes whenever this host has stopped trusting a CA.
    pub fn retirements(&self) -> watch::Receiver<u64> {
        self.parts.tls.retirements()
    }

    /// Waits until all hosts use the CAs that the cluster state names, and returns those.
    async fn confirm_cas<E: Display + From<Error>, F: Future<Output = Result<(), E>>>(
        &self,
        check_peer: &impl Fn(HostId, Vec<String>) -> F,
    ) -> Result<Vec<String>, Error> {
        let (wanted, me) = (self.wanted_cas(), self.me().id);
        if wanted.is_empty() {
            return Ok(wanted);
        }
        let hosts = || self.state(|state| state.hosts().map(|host| host.id).collect());
        let check = async |host| match host == me {
            true => self.check_cas(&wanted).map_err(E::from),
            false => check_peer(host, wanted.clone()).await,
        };
        self.confirm_step(hosts, check).await.map_err(|error| {
            Error::Rollout(format!(
                "the old CA may still be trusted: run this command again: {error}"
            ))
        })?;
        Ok(wanted)
    }

    /// The step that comes next: [`CaStep::Trust`], unless a rotation is under way.
    async fn next_ca_step(&self) -> Result<CaStep, Error> {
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
    async fn take_ca_step(&self, step: CaStep, confirmed: &[String]) -> Result<(), Error> {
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
        self.submit(Request::RotateCa(rotation, Only)).await
    }

    /// The fingerprints of the CAs that all hosts are to trust, the one that issues first.
    fn wanted_cas(&self) -> Vec<String> {
        self.state(|state| state.trusted_cas().iter().map(|ca| ca_name(ca)).collect())
    }

    /// The fingerprints of the CAs that this host trusts, the issuer of its certificate first.
    fn own_cas(&self) -> Vec<String> {
        self.parts
            .tls
            .identity(|identity| identity.cas().map(ca_name).collect())
    }
}
