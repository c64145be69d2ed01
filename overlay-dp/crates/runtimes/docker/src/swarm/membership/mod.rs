//! Has the cluster's hosts follow Swarm's nodes. Each round observes both, [plans](plan) without I/O, and takes
//! the steps. A round may fail after any step, and several managers run theirs at the same time.
//!
//! A manager of Swarm asks for its own promotion, with a proof that only Swarm's managers can read. So no name
//! or address that a worker claims makes it a manager. Each host that has both roles does the rest.

mod credentials;
mod live;
pub mod plan;
mod roster;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use futures_util::future::join_all;
use overlay_core::model::{Host, HostId};

pub use credentials::promote;
pub use live::{Live, hosts};
use plan::Step;
pub use roster::host_of;

use crate::client::Node;
use crate::installation::{Role, Settings};

/// The cluster's hosts, as one of them sees them.
#[derive(Clone, Debug)]
pub struct Hosts {
    /// The observer.
    pub me: HostId,
    /// All hosts in its copy of the cluster state.
    pub all: Vec<Host>,
    /// Those whose agents answer, including the observer.
    pub alive: BTreeSet<HostId>,
}

/// What a manager of Swarm has seen in one round.
#[derive(Debug)]
pub struct Observed {
    /// Read first, so that a host in the roster that `hosts` lacks has really left.
    pub settings: Settings,
    /// Swarm's list, which may be stale or incomplete.
    pub nodes: Vec<Node>,
    /// They are only current with a quorum.
    pub hosts: Hosts,
    /// Whether the cluster's managers have answered.
    pub has_quorum: bool,
    /// The node ids that hosts have reported for themselves.
    pub claims: BTreeMap<HostId, String>,
    /// Swarm's explicit answers about single nodes, with `None` for a removed one.
    pub confirmed: BTreeMap<String, Option<Role>>,
}

/// All I/O of a round, which the simulation replaces.
pub trait Access {
    /// Reads the settings.
    async fn settings(&self) -> Result<Settings>;
    /// This node's id, and the list of all nodes.
    async fn nodes(&self) -> Result<(String, Vec<Node>)>;
    /// Asks Swarm about one node. Returns `None` if it answers that there is no such node.
    async fn role(&self, node: &str) -> Result<Option<Role>>;
    /// Fetches the cluster state. Returns the hosts, and whether there is a quorum.
    async fn hosts(&self) -> (Hosts, bool);
    /// Asks a host for its node's id.
    async fn claim(&self, host: HostId) -> Result<String>;
    /// Takes a step.
    async fn take(&self, step: &Step) -> Result<()>;
}

/// Runs one round. Returns the first error.
pub async fn follow(access: &impl Access) -> Result<()> {
    let Some(observed) = observe(access).await? else {
        return Ok(());
    };
    let plan = plan::plan(&observed)?;
    if let Some(step) = &plan.first {
        access.take(step).await?;
    }
    let mut result = Ok(());
    for sequence in plan.sequences {
        for step in sequence {
            if let Err(error) = access.take(&step).await {
                result = result.and(Err(error));
                break;
            }
        }
    }
    result
}

/// Returns `None` if this host has nothing to follow.
async fn observe(access: &impl Access) -> Result<Option<Observed>> {
    let settings = access.settings().await?;
    if settings == Settings::default() {
        return Ok(None);
    }
    // This also rules out an empty list, and a node that has been demoted since.
    let (own, nodes) = access.nodes().await?;
    if !nodes.iter().any(|node| node.id == own && node.is_manager) {
        return Ok(None);
    }
    let (hosts, has_quorum) = access.hosts().await;
    let claims = BTreeMap::from([(hosts.me, own)]);
    let mut observed = Observed {
        settings,
        nodes,
        hosts,
        has_quorum,
        claims,
        confirmed: BTreeMap::new(),
    };
    let requests = roster::hosts_to_ask(&observed)
        .into_iter()
        .map(|host| async move { Some((host, access.claim(host).await.ok()?)) });
    observed
        .claims
        .extend(join_all(requests).await.into_iter().flatten());
    for node in plan::nodes_to_confirm(&observed) {
        let role = access.role(&node).await?;
        observed.confirmed.insert(node, role);
    }
    Ok(Some(observed))
}
