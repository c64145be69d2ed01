//! The rules of Kubernetes' pods, as the worker that compiles them has published them.

use std::collections::BTreeMap;

use overlay_core::rules::RuleSets;
use overlay_kubernetes::network_policy::{Container, PodRules};
use tokio::sync::watch;

use crate::local::{ContainerPort, LocalState};

/// The receiving end of the worker's rules.
pub struct Pods {
    published: watch::Receiver<PodRules>,
    /// Whether [`Pods::wait`] has seen rules that haven't been taken.
    is_new: bool,
}

impl Pods {
    /// Starts with the containers that may be pods, and the rules that an earlier agent has given
    /// them. Returns the worker's end, too.
    pub fn new(
        local: &LocalState,
        mut found: BTreeMap<u32, RuleSets>,
    ) -> (Pods, watch::Sender<PodRules>) {
        let container = |port: &ContainerPort| {
            let rules = found.remove(&port.ifindex()).unwrap_or_default();
            let ips = port.endpoint.ips.clone();
            (port.ifindex(), Container { ips, rules })
        };
        let ports = local.containers().filter(|port| port.may_be_pod());
        let (sender, published) = watch::channel(PodRules {
            containers: ports.map(container).collect(),
        });
        let pods = Pods {
            published,
            is_new: true,
        };
        (pods, sender)
    }

    /// Waits until there are new rules. Cancel safe.
    pub async fn wait(&mut self) {
        match self.published.changed().await {
            Ok(()) => self.is_new = true,
            // The worker's handle reports that it has ended.
            Err(_) => std::future::pending().await,
        }
    }

    /// The rules, if they have changed since the last call.
    pub fn take(&mut self) -> Option<BTreeMap<u32, Container>> {
        let published = self.published.borrow_and_update();
        let is_new = std::mem::take(&mut self.is_new) || published.has_changed();
        is_new.then(|| published.containers.clone())
    }
}
