//! What `swarm status` and `swarm test` find. No agent serves these.

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use crate::findings::Finding;

/// The result of `swarm status`.
#[derive(Clone, Debug, Serialize)]
pub struct SwarmStatus {
    /// All of Swarm's nodes.
    pub nodes: Vec<NodeStatus>,
    /// Swarm's networks, except for the ingress network.
    pub networks: Vec<SwarmNetwork>,
    /// The names of the networks whose migration has begun, and not ended.
    pub migrations: Vec<String>,
}

/// A node, and its agent.
#[derive(Clone, Debug, Serialize)]
pub struct NodeStatus {
    /// Its id in Swarm.
    pub id: String,
    /// Its hostname.
    pub name: String,
    /// Whether it is a manager of the swarm.
    pub manager: bool,
    /// `active`, `inactive` if it is drained or paused, or `down`.
    pub state: &'static str,
    /// The state of its agent.
    pub agent: AgentState,
    /// The agent's version, if it is known.
    pub version: Option<String>,
    /// Its problems, each with the remedy. The node works if there are none.
    pub findings: Vec<String>,
    /// What needs attention, although the node works.
    pub warnings: Vec<String>,
    /// Those of both that its agent has found, with their codes.
    pub agent_findings: Vec<Finding>,
}

/// What is known about a node's agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum AgentState {
    /// It has checked its node.
    Running,
    /// It doesn't run, or can't be asked.
    NoAnswer,
    /// The same on a worker that needs none: it takes no tasks, is unmanaged, or doesn't run Linux.
    LeftOut,
}

/// One of Swarm's networks.
#[derive(Clone, Debug, Serialize)]
pub struct SwarmNetwork {
    /// Its name.
    pub name: String,
    /// Its driver.
    pub driver: String,
    /// Its subnets.
    pub subnets: Vec<IpNetwork>,
    /// The number of services on it.
    pub services: usize,
}

/// The result of `swarm test`.
#[derive(Clone, Debug, Default, Serialize)]
pub struct TestReport {
    /// The checks, in the order in which they build on each other.
    pub checks: Vec<TestCheck>,
    /// The two nodes between which the speed was measured.
    pub measured_between: Option<[String; 2]>,
    /// The speed of each network.
    pub speeds: Vec<Speed>,
    /// What was left out, or is worth knowing, without being a failure.
    pub notes: Vec<String>,
}

/// One check, on all nodes.
#[derive(Clone, Debug, Serialize)]
pub struct TestCheck {
    /// What was checked, such as `tcp`.
    pub name: &'static str,
    /// The number of nodes on which it has passed. It is skipped where an earlier check has failed.
    pub passed: usize,
    /// The failures, each with its nodes, cause and remedy.
    pub failures: Vec<String>,
}

/// The speed of one network.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Speed {
    /// Describes the network.
    pub network: String,
    /// The median round trip of one byte on a TCP connection, in microseconds.
    pub round_trip_us: u64,
    /// The 99th percentile of that.
    pub round_trip_p99_us: u64,
    /// The rate of one TCP stream, in Mbit/s.
    pub stream_mbit: f64,
}

impl SwarmStatus {
    /// The names of the nodes that have findings.
    pub fn failing_nodes(&self) -> Vec<&str> {
        self.nodes
            .iter()
            .filter(|node| !node.findings.is_empty())
            .map(|node| &*node.name)
            .collect()
    }
}
