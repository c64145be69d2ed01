//! `--join-secret`: a Kubernetes Secret through which the hosts of a cluster find each other. The
//! first host makes the cluster and writes its address and token there, and the others use these to
//! join.
//!
//! The API server only accepts a change that is based on the latest version. So if several hosts
//! start at the same time, exactly one of them is the first, and no election is needed.

mod controller;
mod roles;
mod start;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, Result, bail, ensure};
use data_encoding::BASE64;
use hyper::{Method, StatusCode};
use overlay_cluster::Token;
use overlay_core::model::{Name, check_name};
use serde_json::{Value, json};

pub use controller::{Controller, MembershipLoss};
pub use start::start;

use crate::{ApiServer, NAMES, OBJECT};

/// A Secret that hosts use to join.
#[derive(Clone, Debug)]
pub struct JoinSecret {
    server: ApiServer,
    /// The name of this host's node.
    node: String,
    /// `NAMESPACE/NAME`.
    shown: String,
    path: String,
}

/// What a host needs to join a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Join {
    /// The workers' token.
    pub token: Token,
    /// The addresses of its managers.
    pub addresses: Vec<String>,
}

/// The Secret as it was read. [`JoinSecret::write`] replaces it if nobody has changed it since.
pub struct Content {
    object: Value,
    /// `None` while there is no cluster.
    pub join: Option<Join>,
    /// The names of Kubernetes' nodes, and of those hosts that were nodes before. Other hosts must
    /// stay in the cluster. This is here because agents restart, and managers change.
    pub nodes: BTreeSet<String>,
}

impl JoinSecret {
    /// The Secret with this name, in the namespace of the pod that this process runs in, on the
    /// node `node`.
    ///
    /// # Errors
    /// Returns an error outside of a pod, or if the name is invalid.
    pub fn of_pod(name: &str, node: &str) -> Result<JoinSecret> {
        JoinSecret::at(ApiServer::of_pod()?, name, node)
    }

    /// The name of this host's node.
    pub fn node(&self) -> &str {
        &self.node
    }

    /// The API server that has the Secret.
    pub fn server(&self) -> &ApiServer {
        &self.server
    }

    fn at(server: ApiServer, name: &str, node: &str) -> Result<JoinSecret> {
        check_name(name)?;
        let namespace = server.namespace()?;
        Ok(JoinSecret {
            server,
            node: node.to_owned(),
            shown: format!("{namespace}/{name}"),
            path: format!("/api/v1/namespaces/{namespace}/secrets/{name}"),
        })
    }

    /// Reads the Secret.
    ///
    /// # Errors
    /// Returns an error if there is no such Secret, or if its content is invalid.
    pub async fn read(&self) -> Result<Content> {
        let read = self.server.call(Method::GET, &self.path, OBJECT, None);
        let (status, object) = read.await?;
        if status != StatusCode::OK {
            bail!(
                "there is no Secret {}: apply the manifest again, which makes it",
                self.shown
            );
        }
        let invalid = || format!("Secret {} is invalid: correct it", self.shown);
        let join = parse(&object).with_context(invalid)?;
        let nodes = list(&field(&object, "nodes").with_context(invalid)?).collect();
        Ok(Content {
            object,
            join,
            nodes,
        })
    }

    /// Lists Kubernetes' nodes, by the [names of their hosts](host_name_of).
    ///
    /// # Errors
    /// Returns an error if the API server doesn't list them.
    pub async fn nodes(&self) -> Result<BTreeSet<String>> {
        let call = self.server.call(Method::GET, "/api/v1/nodes", NAMES, None);
        let (status, list) = call.await?;
        ensure!(status == StatusCode::OK, "nodes can't be listed: {status}");
        let items = list["items"].as_array().context("no list of nodes")?;
        let name = |node: &Value| node["metadata"]["name"].as_str().map(host_name_of);
        Ok(items.iter().filter_map(name).map(String::from).collect())
    }

    /// Writes `join` and the nodes of `content` to the Secret. Returns false if somebody has changed
    /// it since `content` was read.
    ///
    /// # Errors
    /// Returns an error if the API server refuses or doesn't answer. In the latter case, `join` may
    /// have been written.
    pub async fn write(&self, content: Content, join: &Join) -> Result<bool> {
        let mut object = content.object;
        if !object["data"].is_object() {
            object["data"] = json!({});
        }
        let nodes: Vec<String> = content.nodes.into_iter().collect();
        for (key, value) in [
            ("address", join.addresses.join(",")),
            ("token", join.token.to_string()),
            ("nodes", nodes.join(",")),
        ] {
            object["data"][key] = BASE64.encode(value.as_bytes()).into();
        }
        let write = self
            .server
            .call(Method::PUT, &self.path, OBJECT, Some(&object));
        let (status, _) = write.await?;
        Ok(status.is_success())
    }
}

/// The name of a node's host. Kubernetes allows longer names than we do.
pub fn host_name_of(node: &str) -> Name {
    let derived = |_| Name::derived_from(node.as_bytes());
    node.parse().unwrap_or_else(derived)
}

/// A field of the Secret; empty if absent.
fn field(secret: &Value, key: &str) -> Result<String> {
    let encoded = secret["data"][key].as_str().unwrap_or_default();
    let bytes = BASE64.decode(encoded.as_bytes()).ok();
    let text = bytes.and_then(|bytes| String::from_utf8(bytes).ok());
    Ok(text.with_context(|| format!("'{key}'"))?.trim().to_owned())
}

/// The items of a field that are separated by commas.
fn list(text: &str) -> impl Iterator<Item = String> {
    let items = text.split(',').map(|item| item.trim().to_owned());
    items.filter(|item| !item.is_empty())
}

fn parse(secret: &Value) -> Result<Option<Join>> {
    let (addresses, token) = (field(secret, "address")?, field(secret, "token")?);
    match (addresses.as_str(), token.as_str()) {
        ("", "") => Ok(None),
        ("", _) => bail!("it has a 'token', but no 'address'"),
        (_, "") => bail!("it has an 'address', but no 'token'"),
        (addresses, token) => Ok(Some(Join {
            token: token.parse().context("'token'")?,
            addresses: list(addresses).collect(),
        })),
    }
}

/// Logs a problem, unless `told` says that it was also the last one logged.
fn warn_once(told: &mut String, problem: String) {
    if problem != *told {
        tracing::warn!("{problem}");
        *told = problem;
    }
}

/// The address at which hosts join a manager. Includes the port if it isn't the default.
pub fn address(vtep: IpAddr, control_port: u16) -> String {
    match control_port {
        2377 => vtep.to_string(),
        port => SocketAddr::new(vtep, port).to_string(),
    }
}
