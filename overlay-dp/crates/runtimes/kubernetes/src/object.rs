//! What all Kubernetes objects have in common.

use std::collections::BTreeMap;

use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};

/// An object. Fields that nobody here needs are left out.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Object<Spec, Status = IgnoredAny> {
    /// Which object it is.
    #[serde(default)]
    pub metadata: Metadata,
    /// Its desired state.
    #[serde(default)]
    pub spec: Spec,
    /// Its current state.
    #[serde(default)]
    pub status: Status,
}

/// Identifies and describes an object.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Metadata {
    /// Empty for objects without a namespace.
    pub namespace: String,
    pub name: String,
    pub uid: String,
    /// The version of its last change.
    pub resource_version: String,
    #[serde(deserialize_with = "or_default")]
    pub labels: BTreeMap<String, String>,
    #[serde(deserialize_with = "or_default")]
    pub annotations: Annotations,
}

/// The annotations that are used here.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Annotations {
    /// The UID that kubelet uses for a static pod. At the API server, the pod has another one.
    #[serde(rename = "kubernetes.io/config.hash")]
    pub static_uid: Option<String>,
}

/// Treats `null` like a missing field, as Kubernetes does.
pub fn or_default<'de, D, T>(value: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Default + Deserialize<'de>,
{
    Ok(Option::deserialize(value)?.unwrap_or_default())
}
