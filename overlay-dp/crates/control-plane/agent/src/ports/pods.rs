//! Kubernetes network policies: a pod's rules are known before its port carries traffic.

use std::sync::Once;

use anyhow::Result;
use overlay_api::Pod;
use overlay_kubernetes::PodRange;
use overlay_kubernetes::join_secret::JoinSecret;
use overlay_kubernetes::network_policy::{NetworkPolicies, PodRules};
use tokio::sync::watch;

use super::{Attacher, Ports};
use crate::local::ContainerPort;
use crate::options::Options;

impl Ports {
    /// Starts to publish the `rules` of the Kubernetes cluster that has `secret`, and to compare
    /// the pods' network with that cluster's range.
    ///
    /// # Errors
    /// Returns an error if the thread for that can't be started.
    pub fn protect_pods(
        &self,
        secret: &JoinSecret,
        options: &Options,
        rules: watch::Sender<PodRules>,
    ) -> Result<()> {
        // Ports that the start has removed, as after a reboot, would share their addresses' rules with new pods.
        rules.send_modify(|rules| {
            rules
                .containers
                .retain(|ifindex, _| self.store.port_at(*ifindex).is_some());
        });
        let (cluster, networks) = (self.attacher.cluster.clone(), options.connect.clone());
        let policies = NetworkPolicies::start(secret.server().clone(), cluster.clone(), rules)?;
        self.attacher.pods.get_or_init(|| policies);
        let range = PodRange::start(secret.server().clone(), secret.node(), cluster, networks);
        self.attacher.pod_range.get_or_init(|| range);
        Ok(())
    }

    /// The network policies, in a Kubernetes cluster.
    pub fn pods(&self) -> Option<&NetworkPolicies> {
        self.attacher.pods.get()
    }
}

impl Attacher {
    /// Forgets the rules of a port that is gone.
    pub(super) fn forget_pod(&self, ifindex: u32) {
        if let Some(pods) = self.pods.get() {
            pods.forget(ifindex);
        }
    }

    /// Has a pod's rules published. This must be done before its port carries traffic.
    pub(super) async fn protect_pod(&self, port: &ContainerPort, pod: &Pod) -> Result<()> {
        static WARNING: Once = Once::new();
        let Some(policies) = self.pods.get() else {
            WARNING.call_once(|| {
                tracing::warn!(
                    "Kubernetes' NetworkPolicy objects are not enforced for pods of this host: its agent was not \
                     started by overlay-dp.yaml (there is no --join-secret)"
                );
            });
            return Ok(());
        };
        policies
            .protect(port.ifindex(), &port.endpoint.ips, pod)
            .await
    }
}
