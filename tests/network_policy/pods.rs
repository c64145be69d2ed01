//! Pods as a kubelet would make them, and who reaches whom.

use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result};
use overlay_lab::cni::{Runtime, conf};
use overlay_lab::{Host, Ns, wait_until};
use serde_json::{Value, json};

use super::SOON;
use super::api_server::ApiServer;

/// A connection that takes longer is being dropped.
const PATIENCE: Duration = Duration::from_millis(200);

/// A pod, named `NAMESPACE/NAME`.
pub struct Pod {
    pub path: &'static str,
    pub ns: Ns,
    pub ips: Vec<IpAddr>,
}

/// The CNI configuration in overlay-dp.yaml, with IPv6 added.
fn network() -> Value {
    let subnets = json!({ "create": true, "subnet": "10.244.0.0/16", "ipv6": true });
    conf("1.0.0", "uber-net", &subnets)
}

/// The CNI arguments for a pod.
fn arguments(path: &str, uid: &str) -> String {
    let (namespace, name) = path.split_once('/').unwrap_or_default();
    format!("IgnoreUnknown=1;K8S_POD_NAMESPACE={namespace};K8S_POD_NAME={name};K8S_POD_UID={uid}")
}

/// Adds a pod with these labels to the API server. Its port 80 is named `http`.
pub fn know(server: &ApiServer, path: &str, labels: Value) {
    know_as(server, path, path, labels);
}

/// Same as [`know`], with another UID than the path.
pub fn know_as(server: &ApiServer, path: &str, uid: &str, labels: Value) {
    let (namespace, name) = path.split_once('/').unwrap_or_default();
    let port = json!({ "name": "http", "containerPort": 80, "protocol": "TCP" });
    server.apply(
        "pods",
        json!({
            "metadata": { "namespace": namespace, "name": name, "uid": uid, "labels": labels },
            "spec": { "containers": [{ "ports": [port] }] },
        }),
    );
}

impl Pod {
    /// Attaches the pod as its container runtime would.
    pub fn attach(host: &Host, ns: &Ns, path: &'static str) -> Result<Pod> {
        Pod::attach_as(host, ns, path, path)
    }

    /// Same as [`Pod::attach`], with another UID than the path.
    pub fn attach_as(host: &Host, ns: &Ns, path: &'static str, uid: &str) -> Result<Pod> {
        let id = uid.replace('/', "-");
        let added = Runtime::new(host).add(ns, &id, &arguments(path, uid), &network())?;
        let ips = added["ips"].as_array().context("no addresses")?.iter();
        let ip = |ip: &Value| ip["address"].as_str()?.split_once('/')?.0.parse().ok();
        Ok(Pod {
            path,
            ns: ns.clone(),
            ips: ips.filter_map(ip).collect(),
        })
    }

    /// Its addresses, with a port.
    pub fn at(&self, port: u16) -> Vec<SocketAddr> {
        self.ips.iter().map(|ip| (*ip, port).into()).collect()
    }
}

/// Whether a TCP connection succeeds. A refused one doesn't count.
pub fn reaches(from: &Ns, to: SocketAddr) -> bool {
    let connected = from.within(|| Ok(TcpStream::connect_timeout(&to, PATIENCE)?));
    connected.is_ok()
}

/// Names the pods that reach all of these addresses. Those that reach only a part are followed by
/// `some`.
pub fn who(from: &[Pod], to: &[SocketAddr]) -> String {
    std::thread::scope(|scope| {
        let tries: Vec<_> = from
            .iter()
            .map(|pod| {
                let to = to.iter();
                let tries = to.map(|to| scope.spawn(move || reaches(&pod.ns, *to)));
                (pod.path, tries.collect::<Vec<_>>())
            })
            .collect();
        let shown = tries.into_iter().filter_map(|(path, tries)| {
            let all = tries.len();
            let good = tries.into_iter().filter_map(|it| it.join().ok());
            match good.filter(|good| *good).count() {
                0 => None,
                good if good == all => Some(path.to_owned()),
                _ => Some(format!("{path} some")),
            }
        });
        shown.collect::<Vec<_>>().join(" ")
    })
}

/// Waits until exactly the pods in `wanted` reach these addresses.
pub fn only(what: &str, from: &[Pod], to: &[SocketAddr], wanted: &str) -> Result<()> {
    let mut found = String::new();
    let done = wait_until(what, SOON, || {
        found = who(from, to);
        found == wanted
    });
    done.with_context(|| format!("not '{wanted}', but '{found}' reach {to:?}"))
}
