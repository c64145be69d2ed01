//! Kubernetes network policies: which containers may be pods, and when their rules are loaded.

use std::sync::Once;

use anyhow::Result;
use overlay_api::{Instance, Pod};
use overlay_host::Netns;
use overlay_kubernetes::PodRange;
use overlay_kubernetes::join_secret::JoinSecret;
use overlay_kubernetes::network_policy::{self, Container, NetworkPolicies};

use super::{Attacher, Ports};
use crate::local::{ContainerPort, copy, open_netns};
use crate::options::Options;

/// What the owner of an attachment starts with if the container may be a pod.
const CNI: &str = "cni:";

impl Ports {
    /// Starts to enforce the network policies of the Kubernetes cluster that has `secret`, and to
    /// compare the pods' network with that cluster's range.
    ///
    /// # Errors
    /// Returns an error if the thread for that can't be started.
    pub fn protect_pods(&self, secret: &JoinSecret, options: &Options) -> Result<()> {
        let pod = |port| Some(container(port, pod_netns(port)?));
        let policies = NetworkPolicies::start(
            secret.server().clone(),
            self.attacher.cluster.clone(),
            &options.instance,
            self.store.ports().filter_map(pod).collect(),
        )?;
        self.attacher.pods.get_or_init(|| policies);
        let (cluster, networks) = (self.attacher.cluster.clone(), options.connect.clone());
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
    /// Loads a pod's rules. This must be done before its port carries traffic.
    pub(super) async fn protect_pod(
        &self,
        port: &ContainerPort,
        inside: &Netns,
        pod: &Pod,
    ) -> Result<()> {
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
        policies.protect(container(port, inside.clone()), pod).await
    }
}

/// Removes the rules that an agent of this instance has loaded. Says so if there were any on the
/// host.
pub fn remove_pod_rules(instance: &Instance) -> Option<String> {
    let ports = copy::ports(instance)?;
    let pods: Vec<Netns> = ports.iter().filter_map(pod_netns).collect();
    network_policy::remove(instance, &pods)
}

fn container(port: &ContainerPort, netns: Netns) -> Container {
    Container {
        port: port.local.port.clone(),
        netns,
        ips: port.endpoint.ips.clone(),
    }
}

/// Opens a container's network namespace. Returns `None` if it can't be a pod, or is gone.
fn pod_netns(port: &ContainerPort) -> Option<Netns> {
    let attachment = port.local.attachment.as_ref()?;
    let is_cni = attachment.owner.starts_with(CNI);
    is_cni.then(|| open_netns(&port.netns).ok()).flatten()
}
