//! A Docker container's labels, and what else Docker knows that its policies depend on.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use overlay_core::cluster_state::ClusterState;
use overlay_core::model::{Vni, is_same_name};
use overlay_core::policy::labels::{
    DockerNetwork, LabelPolicy, LabelSet, NamedNetwork, PREFIX, find_network,
};
use overlay_core::policy::{Policy, PolicyAction, Selector};
use serde::{Deserialize, Serialize};

/// The labels of a Docker container that policies depend on, and their context.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Labels {
    /// Its stack or Compose project.
    pub stack: Option<String>,
    /// Its own policies.
    pub of_container: LabelSet,
    /// Those that it has inherited from its image.
    #[serde(skip_serializing_if = "LabelSet::is_empty")]
    pub of_image: LabelSet,
    /// Those of its Swarm service, as last seen in the cluster state without a mistake.
    pub of_service: LabelSet,
    /// The mistake in that service's current labels, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_mistake: Option<String>,
    /// Swarm's id of that service. A later service may have the same name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_id: Option<String>,
    /// Its service, if only a label of its image names that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_service: Option<String>,
    /// Its networks of all drivers, without Swarm's ingress network.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<DockerNetwork>,
    /// The servers that Docker's resolver asks for it, if they aren't the host's. Known once it runs.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub dns_servers: Vec<IpAddr>,
    /// The containers that `--link` names, by their aliases in lower case. Known once it runs.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub links: BTreeMap<String, String>,
    /// Describes its network options that have no effect, each with a remedy. Known once it runs.
    /// podman's containers have these too.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ignored_options: Vec<String>,
    /// Whether Docker has yet to return the labels.
    pub is_pending: bool,
}

/// A valid label, with the network that it names.
pub struct ScopedLabel {
    /// What it says.
    pub policy: LabelPolicy,
    /// The subnets of the network that it is limited to.
    pub subnets: Option<Vec<IpNetwork>>,
    /// Why it may not do what was meant.
    pub warning: Option<String>,
}

impl Labels {
    /// Whether the container has, or may have, policies of its own.
    pub fn has_policies(&self) -> bool {
        self.is_pending || self.sets().iter().any(|set| !set.is_empty())
    }

    /// Why the container must not start on this network, with the remedy.
    pub fn refusal(&self, state: &ClusterState, vni: Vni) -> Option<String> {
        let mut all = self
            .sets()
            .into_iter()
            .flat_map(|set| self.parse(set, state));
        all.find_map(Result::err)
            .or_else(|| self.image_claim(state, vni))
    }

    /// Describes a policy that admits the container only because of the service that its image claims.
    pub(crate) fn image_claim(&self, state: &ClusterState, vni: Vni) -> Option<String> {
        let service = self.image_service.as_ref()?;
        let is_claimed =
            |end: &Selector| matches!(end, Selector::Service(name) if is_same_name(name, service));
        let opens = |Policy { rule, .. }: &&Policy| {
            rule.action == PolicyAction::Allow
                && !rule.audit
                && (is_claimed(&rule.from) || is_claimed(&rule.to))
        };
        let policy = state
            .policies()
            .filter(|policy| policy.vni == vni)
            .find(opens)?;
        Some(format!(
            "its image has the label overlay-dp.service={service}, which gives it the rights of \
             policy '{}': remove the label from the image, and set it on the container",
            policy.name
        ))
    }

    /// Parses one of the container's sets of labels. An error names the label and the remedy.
    pub(crate) fn parse(
        &self,
        set: &LabelSet,
        state: &ClusterState,
    ) -> impl Iterator<Item = Result<ScopedLabel, String>> {
        let stack = self.stack.as_deref();
        set.parse(stack).map(move |parsed| {
            let policy = parsed?;
            let about = |text| format!("label {PREFIX}{}: {text}", policy.name);
            let subnet_of = |name: &str| Some(state.find_network(name)?.subnet);
            let named = policy
                .network
                .as_ref()
                .map(|name| find_network(name, stack, &self.networks, subnet_of));
            let (subnets, warning) = match named.transpose().map_err(about)? {
                None => (None, None),
                Some(NamedNetwork::Attached(network)) => (Some(network.subnets.clone()), None),
                Some(NamedNetwork::Presumed(DockerNetwork { name, subnets, .. })) => {
                    let text = format!(
                        "Swarm doesn't record the file's names of networks, so it is presumed to \
                         mean '{name}': use that name in --network"
                    );
                    (Some(subnets.clone()), Some(about(text)))
                }
                Some(NamedNetwork::Other(subnet)) => {
                    let text = "it has no effect, because the container is not on its --network: \
                                correct or remove it";
                    (
                        Some(vec![subnet]),
                        (!self.networks.is_empty()).then(|| about(text.to_owned())),
                    )
                }
            };
            Ok(ScopedLabel {
                policy,
                subnets,
                warning,
            })
        })
    }

    /// The container's networks with other drivers.
    pub fn foreign_networks(&self) -> impl Iterator<Item = &DockerNetwork> {
        self.networks.iter().filter(|network| network.is_foreign)
    }

    pub(super) fn is_blank(&self) -> bool {
        *self == Labels::default()
    }

    fn sets(&self) -> [&LabelSet; 3] {
        [&self.of_container, &self.of_service, &self.of_image]
    }
}
