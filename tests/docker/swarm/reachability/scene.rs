//! A running stack with its surroundings, and the paths between their machines.

use std::net::Ipv4Addr;

use anyhow::{Context as _, Result};
use overlay_frames::Mac;

use super::machine::{Interface, Machine};
use super::oracle::Oracle;
use super::stack::Stack;
use super::swarm::{Surroundings, Task};

const BRIDGE: &str = "docker_gwbridge";

/// What `stack check` says of a stack's [forms](super::stack::Form).
pub struct Oracles {
    pub checked: Oracle,
    pub extended: Oracle,
}

/// A stack among the others of its round.
pub struct Scene<'a> {
    pub stack: &'a Stack,
    pub oracles: &'a Oracles,
    /// Those of all stacks.
    pub tasks: &'a [Task],
    pub surroundings: &'a Surroundings,
}

/// How packets get from one machine to another.
#[derive(Clone, Copy)]
pub struct Path<'a> {
    pub description: &'static str,
    pub sender: &'a Machine,
    pub interface: &'a Interface,
    /// Whether the sender's routes lead this way, so that a raw socket can use it.
    pub is_routed: bool,
    /// For a packet socket.
    pub next_hop: Option<Mac>,
    pub destination: Ipv4Addr,
    pub receiver: &'a str,
}

impl<'a> Scene<'a> {
    pub fn own_tasks(&self) -> impl Iterator<Item = &'a Task> {
        self.tasks
            .iter()
            .filter(|task| task.seed == self.stack.seed)
    }

    pub fn node(&self, number: usize) -> &'a Machine {
        &self.surroundings.nodes[number - 1]
    }

    pub fn uplink(&self, node: usize) -> Result<&'a Interface> {
        self.node(node)
            .interface("eth0")
            .context("a node has no uplink")
    }

    pub fn gateway(&self, node: usize) -> Result<&'a Interface> {
        self.node(node)
            .interface(BRIDGE)
            .context("a node has no bridge")
    }

    /// The path by a task's default route. A task without one tries its first interface.
    pub fn by_default_route(
        &self,
        description: &'static str,
        task: &'a Task,
        (receiver, destination): (&'a str, Ipv4Addr),
    ) -> Result<Path<'a>> {
        let interface = task.bridge().or(task.machine.interfaces.first());
        let gateway = self.gateway(task.node)?;
        Ok(Path {
            description,
            sender: &task.machine,
            interface: interface.context("a task has no interface")?,
            is_routed: true,
            next_hop: task.bridge().map(|_| gateway.mac),
            destination,
            receiver,
        })
    }
}

impl<'a> Path<'a> {
    /// The path between two interfaces in the same subnet.
    pub fn on_link(
        description: &'static str,
        (sender, interface): (&'a Machine, &'a Interface),
        (receiver, theirs): (&'a Machine, &'a Interface),
    ) -> Path<'a> {
        Path {
            description,
            sender,
            interface,
            is_routed: true,
            next_hop: Some(theirs.mac),
            destination: theirs.ip(),
            receiver: &receiver.name,
        }
    }

    /// The path that the routes of a machine which is no container choose.
    pub fn routed(
        description: &'static str,
        (sender, interface): (&'a Machine, &'a Interface),
        (receiver, destination): (&'a str, Ipv4Addr),
    ) -> Path<'a> {
        Path {
            description,
            sender,
            interface,
            is_routed: true,
            next_hop: None,
            destination,
            receiver,
        }
    }
}
