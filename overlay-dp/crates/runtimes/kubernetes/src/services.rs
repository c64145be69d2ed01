//! Finds out where kube-proxy sends a connection to a service, for `trace`.

use std::net::{IpAddr, SocketAddr};

use anyhow::Result;
use hyper::Method;
use serde_json::Value;

use crate::{ApiServer, OBJECT};

/// A service, as far as it concerns one port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Service {
    /// `NAMESPACE/NAME`.
    pub name: String,
    /// Its ready endpoints for that port, or `None` if it has no such port.
    pub endpoints: Option<Vec<SocketAddr>>,
}

impl ApiServer {
    /// The service that has the address of `to` as its ClusterIP. `protocol` is as Kubernetes writes
    /// it, such as `TCP`.
    ///
    /// # Errors
    /// Returns an error if the API server can't be reached, or refuses.
    pub async fn service_at(&self, to: SocketAddr, protocol: &str) -> Result<Option<Service>> {
        // A field selector would only find the first of two addresses.
        let services = self.list("/api/v1/services?resourceVersion=0").await?;
        let has_ip = |it: &&Value| addresses(&it["spec"]["clusterIPs"]).any(|ip| ip == to.ip());
        let Some(service) = items(&services["items"]).find(has_ip) else {
            return Ok(None);
        };
        let text = |field: &str| service["metadata"][field].as_str().unwrap_or_default();
        let (namespace, name) = (text("namespace"), text("name"));
        let is_asked = |it: &&Value| it["port"] == to.port() && it["protocol"] == protocol;
        let mut endpoints = None;
        if let Some(port) = items(&service["spec"]["ports"]).find(is_asked) {
            let path = format!(
                "/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices\
                 ?labelSelector=kubernetes.io%2Fservice-name%3D{name}"
            );
            let slices = self.list(&path).await?;
            let all = items(&slices["items"]).flat_map(|slice| ready(slice, port));
            endpoints = Some(all.filter(|it| it.is_ipv4() == to.is_ipv4()).collect());
        }
        let name = format!("{namespace}/{name}");
        Ok(Some(Service { name, endpoints }))
    }

    async fn list(&self, path: &str) -> Result<Value> {
        Ok(self.call(Method::GET, path, OBJECT, None).await?.1)
    }
}

/// The ready endpoints of an EndpointSlice, for a port of its service.
fn ready(slice: &Value, port: &Value) -> impl Iterator<Item = SocketAddr> {
    let name = |port: &Value| port["name"].as_str().unwrap_or_default().to_owned();
    let target = items(&slice["ports"]).find(|it| name(it) == name(port));
    let target = target.and_then(|it| u16::try_from(it["port"].as_u64()?).ok());
    let ready = items(&slice["endpoints"]).filter(|it| it["conditions"]["ready"] != false);
    ready.filter_map(move |it| Some((addresses(&it["addresses"]).next()?, target?).into()))
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn addresses(list: &Value) -> impl Iterator<Item = IpAddr> {
    items(list).filter_map(|it| it.as_str()?.parse().ok())
}
