//! Connects the [switch to encryption](switch) with the event loop and the other hosts.

use anyhow::{Context as _, Result};
use overlay_core::model::{Encryption, HostId, Network, Vni};

use super::AgentHandle;
use crate::encryption::switch::{self, Rollout};
use crate::peer::{self, AgentRequest};

impl AgentHandle {
    /// Switches a live network to encryption, or resumes an interrupted switch.
    ///
    /// # Errors
    /// If a step fails, the network keeps working at that step.
    pub async fn encrypt_network(&self, network: Network) -> Result<()> {
        let this = self.clone();
        // In a task of its own, so that it completes even if the client disconnects.
        tokio::spawn(async move { switch::encrypt_network(&this, &network).await }).await?
    }

    /// Sets whether all networks are encrypted. Turning that on switches those that exist, and
    /// returns their names. Turning it off only concerns new ones.
    ///
    /// # Errors
    /// If a switch fails, the setting stays on, and another call resumes.
    pub async fn set_encrypt_all(&self, on: bool) -> Result<Vec<String>> {
        self.cluster.set_encrypt_all(on).await?;
        let mut networks = self.cluster.networks();
        networks.retain(|it| on && it.encryption() != Encryption::On);
        let names = networks.iter().map(|it| it.name.clone()).collect();
        let mut result = Ok(());
        for network in networks {
            // One that can't be switched must not keep the others in the clear.
            result = result.and(self.encrypt_network(network).await);
        }
        result.context("new networks are encrypted, but not yet all that exist")?;
        Ok(names)
    }

    /// Checks that this host has taken a step, and is ready for the next one.
    pub(super) async fn check_switch(&self, vni: Vni, step: Encryption) -> Result<()> {
        let applied = self.call(move |agent| {
            let tables = agent.parts.datapath.tables().read();
            switch::check_applied(tables.network(vni), tables.local().mtu, step)
        });
        applied.await??;
        match step {
            Encryption::Accepting => switch::check_esp_paths(&self.cluster, &self.keys, vni),
            _ => Ok(()),
        }
    }
}

impl Rollout for AgentHandle {
    fn check_hosts_ready(&self) -> Result<()> {
        Ok(self.cluster.check_hosts_ready()?)
    }

    async fn confirm_step(&self, vni: Vni, step: Encryption) -> Result<()> {
        let (cluster, request) = (&self.cluster, AgentRequest::Switched(vni, step));
        // Each round includes all hosts, which makes them send the probes that the others wait for.
        let hosts = || cluster.state(|state| state.participants(vni));
        let check = async |host: HostId| match host == cluster.me().id {
            true => self.check_switch(vni, step).await,
            false => peer::request(cluster, host, &request, peer::TIMEOUT).await,
        };
        Ok(cluster.confirm_step(hosts, check).await?)
    }

    async fn commit_step(&self, network: &str, step: Encryption) -> Result<()> {
        self.cluster.network_switch(network, step).await?;
        Ok(())
    }
}
