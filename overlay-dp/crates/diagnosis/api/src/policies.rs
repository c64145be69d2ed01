//! The part of the API that is about policies.
//!
//! | request | body | answer |
//! |---|---|---|
//! | `GET /v1/policies` | | list of [`PolicyInfo`] |
//! | `POST /v1/policies` | [`PolicyAdd`] | [`PolicyInfo`] |
//! | `GET /v1/policies/{name}` | | [`PolicyInfo`] |
//! | `DELETE /v1/policies/{name}` | | [`PolicyInfo`] |
//! | `GET /v1/policy-defaults` | | list of [`DefaultInfo`] |
//! | `POST /v1/policy-defaults` | [`PolicyDefault`] | [`DefaultInfo`] |
//! | `GET /v1/networks/{name}/audit` | | [`Suggestions`] |
//! | `DELETE /v1/networks/{name}/audit` | | [`Suggestions`], which the hosts then forget |

use overlay_core::model::Vni;
use overlay_core::policy::{Connection, DefaultAction, PolicyRule, Selector};
use serde::{Deserialize, Serialize};

/// A policy.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PolicyInfo {
    /// Its name.
    pub name: String,
    /// Its network's name.
    pub network: String,
    /// Its network's VNI.
    pub vni: Vni,
    /// What it says.
    #[serde(flatten)]
    pub rule: PolicyRule,
    /// Set if it comes from a label.
    pub owner: Option<PolicyOwner>,
    /// In a list: the networks of other drivers that its containers are also on. Peers there aren't filtered.
    pub unfiltered_networks: Vec<String>,
    /// Whether its network was removed, and it waits for the next one with that name. The VNI is then the former one.
    #[serde(default)]
    pub waiting: bool,
}

/// The label that a policy comes from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyOwner {
    /// The label's key.
    pub label: String,
    /// The service or container that has it.
    pub of: Selector,
    /// The stack or Compose project of that.
    pub stack: Option<String>,
}

/// Asks for a policy.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PolicyAdd {
    /// Its name.
    pub name: String,
    /// Its network's name.
    pub network: String,
    /// What it is to say.
    #[serde(flatten)]
    pub rule: PolicyRule,
    /// Add it also if nobody on the network has the names in it yet.
    #[serde(default)]
    pub force: bool,
}

/// What becomes in a network of what no policy is about.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PolicyDefault {
    /// The network's name.
    pub network: String,
    /// What becomes of it.
    pub action: DefaultAction,
}

/// A network's default.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DefaultInfo {
    /// The network and its default.
    #[serde(flatten)]
    pub default: PolicyDefault,
    /// Whether the network was removed, and the default waits for the next one with that name.
    #[serde(default)]
    pub waiting: bool,
}

/// The allow policies for the connections that the hosts have seen in audit mode.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Suggestions {
    /// The network's name.
    pub network: String,
    /// One for each policy, ordered by their subjects.
    pub policies: Vec<Connection>,
    /// Why connections may be missing; empty if none are.
    pub incomplete: Vec<String>,
}
