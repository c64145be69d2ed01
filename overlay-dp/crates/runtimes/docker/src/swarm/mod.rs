//! Docker Swarm's services on the cluster's networks, with the driver `overlay-dp:swarm`.
//!
//! | part | runs on | job |
//! |---|---|---|
//! | `managed_plugin` | every node | keeps the managed plugin, which is the [relay](crate::relay), installed |
//! | `networks` | Swarm's managers | keeps a network of the cluster for each of Swarm's |
//! | `services` | Swarm's managers | keeps a copy of each service in the cluster state, as `service_copy` derives it |
//! | `vips` | Swarm's managers | reports the services whose VIPs Swarm has changed |
//! | `nodes`, `agents` | Swarm's managers | reports what makes the cluster less available than Swarm |
//! | `membership` | Swarm's managers | has the hosts follow Swarm's nodes, if the settings say so |
//! | `reached` | every node | keeps tasks off a new node whose ports are closed |
//! | `endpoints` | every node | takes the addresses that Swarm has assigned |
//! | `conflicts` | every node | reports ports and subnets that both want |
//! | `copies` | every node | reports its copies of networks that Swarm has removed |

mod agents;
mod archive;
mod conflicts;
mod copies;
mod endpoints;
pub mod explain;
mod managed_plugin;
mod membership;
mod networks;
mod nodes;
mod prune;
mod reached;
mod service_copy;
mod services;
#[cfg(test)]
mod simulation;
mod stand_in;
mod vips;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use anyhow::Result;
use overlay_agent::AgentHandle;
use overlay_api::findings::{Code, Finding};
use overlay_core::model::HostId;
use parking_lot::Mutex;

use conflicts::Unallocated;
pub use managed_plugin::{local_tasks, release_plugin, uninstall, withdraw_driver};
pub use membership::promote;
use networks::Removals;
use networks::plan::Observed;
pub use networks::{find as find_network, network_refusals};
pub use nodes::nearly_full_subnets;
pub use prune::StaleCopies;
pub use service_copy::{hold_warnings, ingress_ports, service_label_mistakes};
pub use stand_in::with_stand_in;

use crate::client::{Client, NodeState};
use crate::model::{Outcome, swarm_finding};
use crate::records::Store;

/// Reconciles the plugin, networks and services when the [model](crate::model) says so.
pub struct Swarm {
    agent: AgentHandle,
    store: Arc<Store>,
    client: Arc<Client>,
    /// The socket on which the agent serves Docker.
    socket: PathBuf,
    /// The socket of Docker's API.
    daemon: PathBuf,
    rounds: tokio::sync::Mutex<Rounds>,
    outdated: Mutex<Option<managed_plugin::Outdated>>,
    /// When this agent has last tried to replace tasks with duplicate addresses.
    last_repair: Mutex<Option<Instant>>,
    /// The result of [`Swarm::check_agents`].
    agent_problems: Mutex<Vec<Finding>>,
    /// The hosts of the drained workers, as of the same time.
    pub drained_hosts: Mutex<BTreeSet<HostId>>,
    /// What is wrong with each of Swarm's services, by name.
    service_problems: Mutex<BTreeMap<String, Vec<Finding>>>,
    /// The services that [may run out of tasks](crate::client::ServiceSpec::may_run_out_of_tasks).
    finite_services: Mutex<BTreeSet<String>>,
    /// The copies that this agent has last derived, by the services' names.
    last_copies: Mutex<BTreeMap<String, overlay_core::model::SwarmService>>,
}

/// The state that is kept between reconciliations of networks.
#[derive(Default)]
struct Rounds {
    unallocated: Unallocated,
    removals: Removals,
    /// Since when this node has had each copy of a network that the cluster lacks, by Docker's id.
    orphans: BTreeMap<String, Instant>,
    logged: Vec<Finding>,
}

/// Replaces a list of problems, and logs the new ones.
fn replace_problems(known: &mut Vec<Finding>, problems: Vec<Finding>) {
    for problem in problems.iter().filter(|it| !known.contains(it)) {
        tracing::warn!("Docker Swarm: {}", problem.problem);
    }
    *known = problems;
}

impl Swarm {
    /// Starts without knowing of a swarm.
    pub fn new(
        agent: &AgentHandle,
        store: &Arc<Store>,
        client: &Arc<Client>,
        socket: &Path,
        daemon: &Path,
    ) -> Swarm {
        Swarm {
            agent: agent.clone(),
            store: Arc::clone(store),
            client: Arc::clone(client),
            socket: socket.to_owned(),
            daemon: daemon.to_owned(),
            rounds: tokio::sync::Mutex::default(),
            last_repair: Mutex::default(),
            outdated: Mutex::default(),
            agent_problems: Mutex::default(),
            drained_hosts: Mutex::default(),
            service_problems: Mutex::default(),
            finite_services: Mutex::default(),
            last_copies: Mutex::default(),
        }
    }

    /// What is wrong with the plugin and with Swarm's services, and on a manager with the nodes' agents.
    pub fn problems(&self, is_manager: bool) -> Vec<Finding> {
        let mut all = Vec::from_iter(self.plugin_problem());
        all.extend(self.vip_problem());
        all.extend(self.service_problems.lock().values().flatten().cloned());
        if is_manager {
            all.extend_from_slice(&self.agent_problems.lock());
        }
        all
    }

    /// Reads this node's role, and on a manager keeps a network of the cluster for each of Swarm's.
    pub async fn reconcile(&self) -> Result<Outcome> {
        let Rounds {
            unallocated,
            removals,
            orphans,
            logged,
        } = &mut *self.rounds.lock().await;
        let info = self.client.swarm().await?;
        let (is_member, is_manager) = (
            info.local_node_state != NodeState::Inactive,
            info.cluster.is_some(),
        );
        self.agent.set_swarm_node(is_member).await?;
        // A worker misses changes of the settings.
        if info.is_worker() {
            self.set_settings_copy(None)?;
        }
        let observed = self.observe_networks(&info).await?;
        let Observed { ours, theirs, .. } = &observed;
        let reserved = is_member.then(|| conflicts::reserved(theirs));
        self.agent.reserve_subnets(reserved.unwrap_or_default());
        let mut faults = self.reconcile_networks(&observed, removals).await?;
        if is_member {
            self.prune_copies(theirs, orphans).await;
            faults.extend(conflicts::of_ports(&self.agent.cluster.me(), &info));
        }
        if is_manager {
            faults.extend(unallocated.report(theirs));
        }
        let options = self
            .agent
            .cluster
            .state(|state| networks::option_warnings(state, theirs));
        let warnings = conflicts::of_subnets(ours, theirs)
            .chain(options)
            .map(|text| swarm_finding(Code::NetworkSetting, text));
        let leaderless = info.check_leader().err();
        let leaderless =
            leaderless.map(|error| swarm_finding(Code::SwarmLeaderless, error.to_string()));
        replace_problems(
            logged,
            faults
                .into_iter()
                .map(|text| swarm_finding(Code::SwarmNetwork, text))
                .chain(warnings.chain(leaderless))
                .collect(),
        );
        Ok(Outcome::Swarm {
            is_member,
            is_manager,
            problems: logged.clone(),
        })
    }
}
