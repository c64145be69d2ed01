//! Which objects are followed at the API server.

use std::sync::mpsc::Sender;

use serde::de::{DeserializeOwned, IgnoredAny};
use tokio::sync::watch;

use super::objects::{PodSpec, PodStatus, Policy};
use super::worker::WorkerMessage;
use crate::{ApiServer, Object, Resource, WatchEvent, follow};

pub type PodEvent = WatchEvent<Object<PodSpec, PodStatus>>;
pub type NamespaceEvent = WatchEvent<Object<IgnoredAny>>;
pub type PolicyEvent = WatchEvent<Object<Policy>>;

const POLICIES: Resource = Resource {
    name: "networkpolicies",
    path: "/apis/networking.k8s.io/v1/networkpolicies",
    only: "",
};
const NAMESPACES: Resource = Resource {
    name: "namespaces",
    path: "/api/v1/namespaces",
    only: "",
};
/// Pods that have ended are left out: their addresses are free again.
const PODS: Resource = Resource {
    name: "pods",
    path: "/api/v1/pods",
    only: "&fieldSelector=status.phase%21%3DSucceeded%2Cstatus.phase%21%3DFailed",
};

/// Follows policies. Pods and namespaces are only followed once the returned channel says true,
/// because a cluster may have many pods but no policy.
pub fn follow_all(server: ApiServer, asks: &Sender<WorkerMessage>) -> watch::Sender<bool> {
    let (needed, when) = watch::channel(false);
    let always = watch::channel(true).1;
    begin(&server, POLICIES, asks, WorkerMessage::Policies, &always);
    begin(&server, NAMESPACES, asks, WorkerMessage::Namespaces, &when);
    begin(&server, PODS, asks, WorkerMessage::Pods, &when);
    needed
}

fn begin<S, U>(
    server: &ApiServer,
    kind: Resource,
    asks: &Sender<WorkerMessage>,
    ask: fn(WatchEvent<Object<S, U>>) -> WorkerMessage,
    when: &watch::Receiver<bool>,
) where
    Object<S, U>: DeserializeOwned + Send + 'static,
{
    let (server, asks, mut when) = (server.clone(), asks.clone(), when.clone());
    tokio::spawn(async move {
        if when.wait_for(|needed| *needed).await.is_ok() {
            follow(server, kind, move |news| drop(asks.send(ask(news)))).await;
        }
    });
}
