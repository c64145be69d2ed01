//! Swarm's nodes. Only managers know them.

use std::net::{IpAddr, SocketAddr};

use anyhow::Result;
use serde_json::Value;
use tokio::time::Instant;

use crate::SWARM_DRIVER;
use crate::client::{Client, Kind};
use crate::object::Labels;

/// The key and value of the label with which an operator keeps `swarm install` off a node.
pub const UNMANAGED: (&str, &str) = ("overlay-dp", "unmanaged");

/// A node, as in `docker node ls`.
#[derive(Clone, Debug, Default)]
pub struct Node {
    /// Its id.
    pub id: String,
    /// Its hostname.
    pub name: String,
    /// The address that it advertises if it is a manager, and otherwise the one that it connects from.
    pub address: Option<IpAddr>,
    /// Whether it is a manager, or is being promoted.
    pub is_manager: bool,
    /// Whether it runs Linux.
    pub is_linux: bool,
    /// Whether it is connected.
    pub is_ready: bool,
    /// Whether a new leader has yet to find out if it is connected.
    pub is_unknown: bool,
    /// Whether Swarm has given up on it, and replaces its tasks.
    pub is_down: bool,
    /// Whether it is neither drained nor paused.
    pub is_active: bool,
    /// Whether it is paused.
    pub is_paused: bool,
    /// `docker node update --label-add`
    pub labels: Labels,
    /// Its daemon's labels.
    pub engine_labels: Labels,
    /// Whether it has reported our plugin.
    pub has_driver: bool,
    /// Whether it has the label [`UNMANAGED`].
    pub is_unmanaged: bool,
    /// Its CPU's architecture, as `uname -m` prints it.
    pub architecture: String,
}

impl Node {
    /// Whether Swarm starts the tasks of `swarm install` on this node.
    pub fn takes_our_tasks(&self) -> bool {
        self.is_linux && self.is_ready && self.is_active && !self.is_unmanaged
    }

    /// Returns false if it certainly fails one of these placement constraints.
    pub fn may_meet(&self, constraints: &[String]) -> bool {
        constraints.iter().all(|text| {
            let Some((key, wanted)) = text.split_once("==").or_else(|| text.split_once("!="))
            else {
                return true;
            };
            // Swarm folds the case of other alphabets too.
            let own = self
                .attribute(key.trim())
                .filter(|own| own.is_ascii() && !own.contains('\\'));
            own.is_none_or(|own| own.eq_ignore_ascii_case(wanted.trim()) == text.contains("=="))
        })
    }

    /// The value that a constraint with this key compares, if it is known.
    fn attribute(&self, key: &str) -> Option<&str> {
        let (labels, label) = match key {
            "node.id" => return Some(&self.id),
            "node.hostname" => return Some(&self.name),
            "node.platform.os" => return Some(if self.is_linux { "linux" } else { "windows" }),
            "node.role" => return Some(if self.is_manager { "manager" } else { "worker" }),
            _ => match key.split_once(".labels.")? {
                ("node", label) => (&self.labels, label),
                ("engine", label) => (&self.engine_labels, label),
                _ => return None,
            },
        };
        Some(labels.get(label).map_or("", String::as_str))
    }

    /// The command that keeps `swarm install` off this node.
    pub fn exclusion_command(&self) -> String {
        let (key, value) = UNMANAGED;
        format!("docker node update --label-add {key}={value} {}", self.id)
    }
}

impl Client {
    /// Returns `None` if Swarm has no such node.
    pub async fn node(&self, id: &str) -> Result<Option<Node>> {
        Ok(self.inspect(Kind::Node, id).await?.as_ref().map(parse))
    }

    /// All nodes, by name. To a new leader none is ready at first, so this waits for the end of that too: see
    /// [`Client::election_timeout`].
    pub async fn nodes(&self) -> Result<Vec<Node>> {
        let is_awaited = |node: &Value| {
            let status = &node["Status"];
            status["State"] == "unknown" && text(&status["Message"]).contains("leadership change")
        };
        let started = Instant::now();
        let mut listed = self.list("/nodes?", &[]).await?;
        while listed.iter().any(is_awaited) && self.wait_for_election(started).await {
            listed = self.list("/nodes?", &[]).await?;
            if !listed.iter().any(is_awaited) {
                self.record_election(started);
            }
        }
        let mut all = Vec::from_iter(listed.iter().map(parse));
        all.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(all)
    }
}

fn parse(node: &Value) -> Node {
    let labels = |labels: &Value| serde_json::from_value(labels.clone()).unwrap_or_default();
    let description = &node["Description"];
    let advertised = text(&node["ManagerStatus"]["Addr"]).parse::<SocketAddr>();
    Node {
        id: text(&node["ID"]).to_owned(),
        name: text(&description["Hostname"]).escape_debug().to_string(),
        address: advertised
            .map(|address| address.ip())
            .or(text(&node["Status"]["Addr"]).parse())
            .ok(),
        is_manager: node["Spec"]["Role"] == "manager",
        is_linux: description["Platform"]["OS"] == "linux",
        is_ready: node["Status"]["State"] == "ready",
        is_unknown: node["Status"]["State"] == "unknown",
        is_down: node["Status"]["State"] == "down",
        is_active: node["Spec"]["Availability"] == "active",
        is_paused: node["Spec"]["Availability"] == "pause",
        labels: labels(&node["Spec"]["Labels"]),
        engine_labels: labels(&description["Engine"]["Labels"]),
        // Swarm's constraints ignore the case.
        is_unmanaged: text(&node["Spec"]["Labels"][UNMANAGED.0]).eq_ignore_ascii_case(UNMANAGED.1),
        architecture: text(&description["Platform"]["Architecture"])
            .escape_debug()
            .to_string(),
        has_driver: description["Engine"]["Plugins"]
            .as_array()
            .into_iter()
            .flatten()
            .any(|plugin| plugin["Name"] == SWARM_DRIVER),
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_known_attribute_excludes_a_node() {
        let node = parse(&json!({"ID": "a", "Spec": {"Labels": {"disk": "ssd"}}}));
        for (constraint, expected) in [
            ("node.labels.disk == SSD", true),
            ("node.labels.disk!=ssd", false),
            ("node.labels.zone!=east", true),
            ("engine.labels.disk==ssd", false),
            ("node.role==manager", false),
            ("node.ip==192.0.2.0/24", true),
            ("node.ip!=192.0.2.0/24", true),
        ] {
            assert_eq!(
                node.may_meet(&[constraint.to_owned()]),
                expected,
                "{constraint}"
            );
        }
    }
}
