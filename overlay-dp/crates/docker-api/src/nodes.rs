//! Swarm's nodes. Only managers know them.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Result, bail};
use serde_json::Value;

use crate::SWARM_DRIVER;
use crate::client::{Client, Kind};
use crate::object::Labels;

/// The key and value of the label with which an operator keeps `swarm install` off a node.
pub const UNMANAGED: (&str, &str) = ("overlay-dp", "unmanaged");

/// The label of a node that we have paused for a moment, to keep a new task from it.
pub const PAUSE_LABEL: &str = "overlay-dp-placement";
/// How often a node is read again if it changes before our update.
const UPDATE_ATTEMPTS: usize = 5;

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
    /// Whether it is neither drained nor paused by an operator.
    pub is_active: bool,
    /// Whether anyone has paused it.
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

    /// Whether it has the label [`PAUSE_LABEL`]. An operator may have changed its availability since.
    pub fn has_pause_label(&self) -> bool {
        self.labels.contains_key(PAUSE_LABEL)
    }

    /// Whether [`Client::pause_node`] has paused it.
    pub fn is_paused_by_us(&self) -> bool {
        self.is_paused && self.has_pause_label()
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

    /// All nodes, by name.
    pub async fn nodes(&self) -> Result<Vec<Node>> {
        let mut all: Vec<Node> = self.list("/nodes?", &[]).await?.iter().map(parse).collect();
        all.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(all)
    }

    /// Pauses an active node and gives it [`PAUSE_LABEL`], or undoes that. An operator's own setting stays.
    pub async fn pause_node(&self, id: &str, pauses: bool) -> Result<()> {
        self.update_node(id, |spec| set_paused(spec, pauses)).await
    }

    /// Sets a node's label, or with `None` removes it.
    pub async fn set_node_label(&self, id: &str, key: &str, value: Option<&str>) -> Result<()> {
        self.update_node(id, |spec| set_label(spec, key, value))
            .await
    }

    /// Changes a node's spec. Succeeds if the node no longer exists.
    async fn update_node(&self, id: &str, change: impl Fn(&mut Value)) -> Result<()> {
        for _ in 0..UPDATE_ATTEMPTS {
            let Some(node) = self.inspect::<Value>(Kind::Node, id).await? else {
                return Ok(());
            };
            let mut spec = node["Spec"].clone();
            change(&mut spec);
            if spec == node["Spec"] {
                return Ok(());
            }
            let path = format!("/nodes/{id}/update?version={}", node["Version"]["Index"]);
            match self.post(&path, &spec).await {
                Err(error) if error.to_string().contains("out of sequence") => {}
                result => return result.map(drop),
            }
        }
        bail!("node {id} keeps changing: try again")
    }
}

fn set_paused(spec: &mut Value, pauses: bool) {
    if !pauses {
        if spec["Availability"] == "pause" && spec["Labels"][PAUSE_LABEL].is_string() {
            spec["Availability"] = "active".into();
        }
        set_label(spec, PAUSE_LABEL, None);
    } else if spec["Availability"] == "active" {
        spec["Availability"] = "pause".into();
        set_label(spec, PAUSE_LABEL, Some("paused"));
    }
}

fn set_label(spec: &mut Value, key: &str, value: Option<&str>) {
    if let Some(value) = value {
        spec["Labels"][key] = value.into();
    } else if let Some(labels) = spec["Labels"].as_object_mut() {
        labels.remove(key);
    }
}

fn parse(node: &Value) -> Node {
    let labels = |labels: &Value| serde_json::from_value(labels.clone()).unwrap_or_default();
    let is_paused = node["Spec"]["Availability"] == "pause";
    let (description, advertised) = (
        &node["Description"],
        text(&node["ManagerStatus"]["Addr"]).parse::<SocketAddr>(),
    );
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
        is_active: node["Spec"]["Availability"] == "active"
            || is_paused && node["Spec"]["Labels"][PAUSE_LABEL].is_string(),
        is_paused,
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
    fn our_pause_keeps_the_operators_settings() {
        for availability in ["active", "pause", "drain"] {
            let given = json!({"Availability": availability, "Labels": {"disk": "ssd"}});
            let mut spec = given.clone();
            set_paused(&mut spec, true);
            let node = parse(&json!({"Spec": spec}));
            assert_eq!(
                [node.is_paused_by_us(), node.is_active],
                [availability == "active"; 2]
            );
            let mut drained = spec.clone();
            set_paused(&mut spec, false);
            assert_eq!(spec, given);
            drained["Availability"] = "drain".into();
            set_paused(&mut drained, false);
            assert_eq!(
                drained,
                json!({"Availability": "drain", "Labels": {"disk": "ssd"}})
            );
        }
    }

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
