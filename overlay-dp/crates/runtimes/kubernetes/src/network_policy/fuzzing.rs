//! Entry point for the fuzzer: Kubernetes objects with any content.

use serde::de::IgnoredAny;

use super::compile::{Compiler, World};
use super::objects::{Key, Pod, PodSpec, PodStatus, Policy};
use super::pod_networks::PodNetworks;
use crate::Object;

/// Uses an object as a pod, as the pod's namespace and as a policy for it, and compiles the rules.
pub fn object(bytes: &[u8]) {
    let pod = serde_json::from_slice::<Object<PodSpec, PodStatus>>(bytes);
    let namespace = serde_json::from_slice::<Object<IgnoredAny>>(bytes);
    let policy = serde_json::from_slice::<Object<Policy>>(bytes);
    let (Ok(pod), Ok(namespace), Ok(policy)) = (pod, namespace, policy) else {
        return;
    };
    let key = Key::of(&pod);
    let pod = Pod::from(pod);
    let its_namespace = Key {
        namespace: String::new(),
        name: key.namespace.clone(),
    };
    let world = World {
        policies: &[(key.clone(), policy.into())].into(),
        namespaces: &[(its_namespace, namespace.into())].into(),
        pods: &[(key.clone(), pod.clone())].into(),
        addresses: &[(key.clone(), pod.ips.clone())].into(),
        networks: &PodNetworks::default(),
    };
    Compiler::new(world).rules(&key, &pod);
}
