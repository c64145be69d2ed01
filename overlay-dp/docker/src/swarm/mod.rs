//! Docker Swarm's services on the cluster's networks, with the driver `overlay-dp:swarm`.
//!
//! | part | runs on | job |
//! |---|---|---|
//! | `managed_plugin` | every node | keeps the managed plugin, which is the [relay](crate::relay), installed |
//! | `networks` | Swarm's managers | keeps a network of the cluster for each of Swarm's |
//! | `services` | Swarm's managers | keeps a copy of each service in the cluster state, as `service_copy` derives it |
//! | `nodes` | Swarm's managers | reports what makes the cluster less available than Swarm |
//! | `membership` | Swarm's managers | has the hosts follow Swarm's nodes, if the `settings` say so |
//! | `removals` | Swarm's managers | gives the tasks of a removed network time to stop |
//! | `endpoints` | every node | takes the addresses that Swarm has assigned |
//! | `conflicts` | every node | reports ports and subnets that both want |

mod archive;
mod conflicts;
mod endpoints;
mod managed_plugin;
mod membership;
mod networks;
mod nodes;
mod removals;
mod service_copy;
mod services;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Result;
use overlay_agent::AgentHandle;
use parking_lot::Mutex;

use conflicts::Unallocated;
pub use managed_plugin::uninstall;
pub use membership::promote;
pub use networks::find as find_network;
pub use nodes::nearly_full_subnets;
use removals::Removals;
pub use service_copy::service_label_mistakes;

use crate::client::{Client, NodeState};
use crate::model::{Outcome, SwarmProblem};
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
    /// The ids of the nodes that have had a host. Swarm goes on listing their plugin for a while.
    had_host: Mutex<BTreeSet<String>>,
    /// What is wrong with each of Swarm's services, by name.
    service_problems: Mutex<BTreeMap<String, Vec<SwarmProblem>>>,
}

/// The state that is kept between reconciliations of networks.
#[derive(Default)]
struct Rounds {
    unallocated: Unallocated,
    removals: Removals,
    logged: Vec<SwarmProblem>,
}

/// Replaces a list of problems, and logs the new ones.
fn replace_problems(known: &mut Vec<SwarmProblem>, problems: Vec<SwarmProblem>) {
    for problem in problems.iter().filter(|it| !known.contains(it)) {
        tracing::warn!("Docker Swarm: {}", problem.text);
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
            had_host: Mutex::default(),
            service_problems: Mutex::default(),
        }
    }

    /// What is wrong with Swarm's services.
    pub fn service_problems(&self) -> Vec<SwarmProblem> {
        self.service_problems
            .lock()
            .values()
            .flatten()
            .cloned()
            .collect()
    }

    /// Reads this node's role, and on a manager keeps a network of the cluster for each of Swarm's.
    pub async fn reconcile(&self) -> Result<Outcome> {
        let Rounds {
            unallocated,
            removals,
            logged,
        } = &mut *self.rounds.lock().await;
        let info = self.client.swarm().await?;
        let (is_member, is_manager) = (
            info.local_node_state != NodeState::Inactive,
            info.cluster.is_some(),
        );
        self.agent.set_swarm_node(is_member).await?;
        if !is_member {
            self.agent.reserve_subnets(Vec::new());
            self.remove_networks_of_ended_swarm(None).await?;
            return Ok(Outcome::Swarm {
                is_member,
                is_manager,
                problems: Vec::new(),
            });
        }
        let mut faults = Vec::from_iter(conflicts::of_ports(&self.agent.cluster.me(), &info));
        // A network that is created meanwhile must not look like a leftover.
        let ours = self.agent.cluster.networks();
        let theirs = self.client.swarm_networks().await?;
        self.agent.reserve_subnets(conflicts::reserved(&theirs));
        if let Some(swarm) = &info.cluster {
            self.remove_networks_of_ended_swarm(Some((&swarm.id, &theirs)))
                .await?;
            self.store.change(|records| {
                // An ended swarm stays recorded until its networks are gone.
                if records.only_manager_of.iter().all(|id| *id == swarm.id) {
                    records.only_manager_of = (info.managers == 1).then(|| swarm.id.clone());
                }
                Ok(())
            })?;
            let failed = self.reconcile_networks(&swarm.id, &ours, &theirs, removals);
            faults.extend(failed.await?);
            faults.extend(unallocated.report(&theirs));
        }
        let options = self
            .agent
            .cluster
            .state(|state| networks::option_warnings(state, &theirs));
        let warnings = conflicts::of_subnets(&ours, &theirs)
            .chain(options)
            .map(SwarmProblem::warning);
        replace_problems(
            logged,
            faults
                .into_iter()
                .map(SwarmProblem::fault)
                .chain(warnings)
                .collect(),
        );
        Ok(Outcome::Swarm {
            is_member,
            is_manager,
            problems: logged.clone(),
        })
    }
}
