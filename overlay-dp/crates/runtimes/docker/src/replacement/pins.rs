//! Decides whether Swarm has a choice of node for a service's next tasks, and says how to take that choice away.

use std::collections::BTreeMap;

use overlay_core::shell::quote;
use overlay_docker_api::{Node, UpdateConfig};
use serde_json::json;

use super::{DataLocation, Homes, Workload};

impl Workload {
    /// The nodes that meet its own constraints, and take new tasks. One that is down may return at any time.
    pub fn candidates<'n>(&self, nodes: &'n [Node]) -> Vec<&'n Node> {
        let spec = self.intended_spec();
        let constraints = spec.task_template.constraints();
        let active = nodes.iter().filter(|node| node.is_active);
        active.filter(|node| node.may_meet(constraints)).collect()
    }

    /// Whether its own spec leaves Swarm only one node for each new task.
    pub fn is_pinned(&self, nodes: &[Node]) -> bool {
        self.spec().replicas().is_none()
            || self.candidates(nodes).len() <= 1
            || self.has_one_gap(nodes)
    }

    /// Whether its tasks would lose their nodes if they all stopped at once.
    pub fn must_move_one_by_one(&self, nodes: &[Node]) -> bool {
        self.needs_its_nodes() && self.candidates(nodes).len() > 1 && self.has_one_gap(nodes)
    }

    /// Describes a task that runs on another node than its home, if there is one.
    pub fn describe_lost_homes(&self, homes: &Homes, nodes: &[Node]) -> Option<String> {
        let name = |id: &String| {
            let node = nodes.iter().find(|node| node.id == *id);
            node.map_or(id, |node| &node.name).clone()
        };
        let running = self.running_slots();
        // Scaling during an update can give a replica's place to a new one.
        let lost = homes.keys().find(|slot| !running.contains_key(slot));
        let new = running.keys().find(|slot| !homes.contains_key(slot));
        if let Some((lost, new)) = lost.zip(new)
            && self
                .local_mounts()
                .any(|mount| mount.source.contains(".Task.Slot"))
        {
            return Some(format!(
                "service '{}' runs task {new} instead of task {lost} now, which has another volume: copy \
                 the data from the one on {}",
                self.name(),
                name(&homes[lost])
            ));
        }
        running.into_iter().find_map(|(slot, node)| {
            let home = homes.get(&slot).filter(|home| **home != node)?;
            Some(format!(
                "task {slot} of service '{}' runs on {} now, but its data is on {}: constrain it to that node",
                self.name(),
                name(&node),
                name(home)
            ))
        })
    }

    /// How many more tasks its nodes can take, or less than 0 if they lack room. `None` if there is no limit.
    pub(super) fn spare_places(&self, nodes: &[Node]) -> Option<isize> {
        let places = self
            .limit_per_node()?
            .saturating_mul(self.candidates(nodes).len());
        places.checked_signed_diff(self.desired_tasks())
    }

    /// Whether all its nodes are full, so that an update only frees the place of the task that it replaces.
    fn has_one_gap(&self, nodes: &[Node]) -> bool {
        self.spec().replicas().is_some()
            && self.spare_places(nodes) == Some(0)
            && self.is_updated_one_by_one()
    }

    fn is_updated_one_by_one(&self) -> bool {
        let config = self.intended_spec().update_config;
        config.unwrap_or_else(UpdateConfig::implied).parallelism == 1
    }

    /// Says how to pin the service, if Swarm could start a task on a node without its data or image.
    pub(super) fn describe_missing_pin(&self, nodes: &[Node]) -> Option<String> {
        let DataLocation { homes, is_guess } = self.data_location(nodes);
        if self.is_pinned(nodes)
            || homes.is_empty() && !is_guess
            || self.reads_its_data_on_all(&self.candidates(nodes))
        {
            return None;
        }
        let mut counts = BTreeMap::<_, usize>::new();
        for id in homes.values() {
            *counts.entry(id).or_default() += 1;
        }
        let used = Vec::from_iter(nodes.iter().filter(|node| counts.contains_key(&node.id)));
        let place = match &used[..] {
            [] => "a node that is not known".to_owned(),
            _ => Vec::from_iter(used.iter().map(|node| &*node.name)).join(", "),
        };
        let each = self.desired_tasks() / used.len().max(1);
        let remedy = match &used[..] {
            [] => self.describe_pin(&["node.hostname==NODE".to_owned()], None),
            [only] => self.describe_pin(&[constraint(only, "==", nodes)], None),
            _ if counts.values().all(|count| *count == each) && homes.len() == self.desired_tasks() => {
                let mut others = self.candidates(nodes);
                others.retain(|node| !counts.contains_key(&node.id));
                let excluded = others.iter().map(|node| constraint(node, "!=", nodes));
                self.describe_pin(&Vec::from_iter(excluded), Some(each))
            }
            _ => "no placement keeps different numbers of replicas on these nodes, so scale it until each \
                  has as many, or split it into one service for each node"
                .to_owned(),
        };
        Some(format!(
            "service '{}' {}has {} on {place}, and Swarm could start it elsewhere: {remedy}",
            self.name(),
            if is_guess { "probably " } else { "" },
            if self.local_mounts().next().is_some() {
                "data"
            } else {
                "its only image"
            },
        ))
    }

    /// The command that adds constraints and a limit for each node, and the lines that do so in a stack file.
    fn describe_pin(&self, added: &[String], limit: Option<usize>) -> String {
        let spec = self.intended_spec();
        let all = [spec.task_template.constraints(), added].concat();
        let option = |text: &String| format!(" --constraint-add {}", quote(text));
        let mut options = String::from_iter(added.iter().map(option));
        let mut placement =
            Vec::from_iter((!all.is_empty()).then(|| format!("constraints: {}", json!(all))));
        let mut update = Vec::new();
        if let Some(limit) = limit {
            options += &format!(" --replicas-max-per-node {limit}");
            placement.push(format!("max_replicas_per_node: {limit}"));
            if !self.is_updated_one_by_one() {
                options += " --update-parallelism 1";
                update.push("parallelism: 1");
            }
            // Otherwise each update would wait forever for a free place.
            if spec
                .update_config
                .is_some_and(|config| config.order == "start-first")
            {
                options += " --update-order stop-first";
                update.push("order: stop-first");
            }
        }
        let update = match update.join(", ") {
            none if none.is_empty() => none,
            settings => format!(", update_config: {{{settings}}}"),
        };
        format!(
            "run 'docker service update -d{options} {}', and merge this into its stack file: deploy: \
             {{placement: {{{}}}{update}}}",
            quote(self.name()),
            placement.join(", ")
        )
    }
}

/// Names the node by its hostname if that is unambiguous, because a node that joins again gets another id.
fn constraint(node: &Node, operator: &str, all: &[Node]) -> String {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-_.".contains(letter);
    let namesakes = all
        .iter()
        .filter(|other| other.name.eq_ignore_ascii_case(&node.name));
    if namesakes.count() == 1 && !node.name.is_empty() && node.name.chars().all(is_plain) {
        format!("node.hostname{operator}{}", node.name)
    } else {
        format!("node.id{operator}{}", node.id)
    }
}
