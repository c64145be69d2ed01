//! Copies the networks' policies to the tables. Each host filters the traffic of its own containers.
//!
//! A change is enforced only once the cluster state is on disk. The next agent starts with the saved
//! state, so after a crash it would lift a policy that was already in force.

mod audit;
mod connections;
mod domains;
mod interfaces;
mod labels;
mod pods;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use overlay_api::findings::Code;
use overlay_cluster::Cluster;
use overlay_core::model::{Vni, is_same_name};
use overlay_core::policy::{Policy, PolicyAction, Selector};
use overlay_dataplane::tables::NetPolicies;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::timeout;

pub use audit::{Audit, AuditRecord, Due as AuditDue};
pub use connections::track_older;
pub use domains::{Domains, check_queries};
pub use interfaces::DockerInterfaces;
pub use labels::{LabelUpdates, label_policies, label_problems, unfiltered_networks};
pub use pods::Pods;

use crate::desired::{Delta, Desired, Port};
use crate::local::LocalState;
use crate::report::{Report, network_name};
use overlay_dataplane::{Datapath, SharedTables};

/// How long a slow disk may delay a change of policies.
const SAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// The changes that are not enforced yet.
pub struct Policies {
    cluster: Cluster,
    tables: SharedTables,
    /// The changes for which the state is being saved, with the task that does it.
    saving: Option<(Batch, JoinHandle<()>)>,
    /// The changes since that task began.
    queued: Batch,
}

#[derive(Default)]
struct Batch {
    networks: BTreeMap<Vni, NetPolicies>,
    /// Dropping these wakes those who wait for the batch.
    waiters: Vec<oneshot::Sender<()>>,
}

impl Policies {
    /// Starts without any policies.
    pub fn new(cluster: &Cluster, tables: &SharedTables) -> Policies {
        Policies {
            cluster: cluster.clone(),
            tables: Arc::clone(tables),
            saving: None,
            queued: Batch::default(),
        }
    }

    /// Queues the change of a network's policies.
    pub fn on_policies(&mut self, Delta { key, after, .. }: &Delta<Vni, NetPolicies>) {
        let policies = after.clone().unwrap_or_default();
        self.queued.networks.insert(*key, policies);
    }

    /// Starts to save the cluster state for the queued changes, unless a save is in progress, or they
    /// may lack the addresses of their DNS names.
    pub fn commit(&mut self, domains: &Domains) {
        if self.saving.is_none() && !domains.is_resolving(None) && !self.queued.networks.is_empty()
        {
            let cluster = self.cluster.clone();
            let task = tokio::spawn(async move {
                // The policies apply even if this fails. The cluster's own task retries, and logs it.
                let _ = timeout(SAVE_TIMEOUT, cluster.keep_state()).await;
            });
            self.saving = Some((std::mem::take(&mut self.queued), task));
        }
    }

    /// Waits until a save has ended. Call [`Policies::enforce_saved`] next. Cancel safe.
    pub async fn wait(&mut self) {
        match &mut self.saving {
            Some((_, task)) => drop(task.await),
            None => std::future::pending().await,
        }
    }

    /// Enforces the changes that have been saved.
    pub fn enforce_saved(&mut self, datapath: &mut Datapath) {
        if let Some((Batch { networks, waiters }, _)) = self.saving.take() {
            for (vni, policies) in networks {
                self.install(vni, policies, datapath);
            }
            datapath.flush();
            drop(waiters);
        }
    }

    /// Completes once the changes so far are enforced.
    pub fn enforced(&mut self) -> impl Future<Output = ()> + Send + use<> {
        let (waiter, enforced) = oneshot::channel();
        match &mut self.saving {
            _ if !self.queued.networks.is_empty() => self.queued.waiters.push(waiter),
            Some((batch, _)) => batch.waiters.push(waiter),
            None => drop(waiter),
        }
        async move { drop(enforced.await) }
    }

    /// Enforces all desired policies at once. At the start, they come from the saved state.
    pub fn load(&self, desired: &Desired, datapath: &Datapath) {
        for (vni, policies) in &desired.policies {
            self.install(*vni, policies.clone(), datapath);
        }
    }

    /// Compares the policies in the tables with the desired ones.
    pub fn check(&self, desired: &Desired, local: &LocalState, report: &mut Report) {
        for vni in self.differences(desired) {
            let problem = "its policies differ from the cluster state";
            report.add(Code::TableEntry, network_name(&self.cluster, vni), problem);
        }
        for vni in desired.policies.keys() {
            if self.tables.read().has_unnamed_peers(*vni) {
                let problem = "some containers' names are unknown here, so policies by name don't \
                               admit them: start the agents that 'overlay-dp host ls' shows as \
                               down";
                report.add(
                    Code::PolicyIncomplete,
                    network_name(&self.cluster, *vni),
                    problem,
                );
            }
        }
        for vni in local.networks() {
            if self.tables.read().has_peers_of_unknown_stack(vni) {
                let problem = "some containers' stacks are unknown here, so each policy that denies a \
                               stack denies them, and none that allows a stack admits them: start \
                               and upgrade all agents, and restart this one if that doesn't help";
                // Docker may be about to return a container's labels.
                let network = network_name(&self.cluster, vni);
                report.add_with(true, Code::PolicyIncomplete, network, problem);
            }
        }
        for port in self.tables.read().ports_with_too_many_rules() {
            let problem = "its policies combine too many peers and ports, so they deny everything: \
                           use address ranges and port ranges";
            let name = local.port_at(port).map_or("?", |port| &port.endpoint.name);
            report.add(Code::PolicyIncomplete, name, problem);
        }
        check_denied_names(desired, report);
        labels::check_peers(desired, &self.cluster, report);
    }

    /// Corrects what [`Policies::check`] finds.
    pub fn repair(&mut self, desired: &Desired) {
        for vni in self.differences(desired) {
            let policies = desired.policies.get(&vni).cloned().unwrap_or_default();
            self.queued.networks.insert(vni, policies);
        }
    }

    /// The networks whose policies differ, without a change being under way.
    fn differences(&self, desired: &Desired) -> BTreeSet<Vni> {
        let tables = self.tables.read();
        let wanted = |vni: &Vni| desired.policies.get(vni);
        let all = tables.policies().map(|(vni, _)| vni);
        all.chain(desired.policies.keys().copied())
            .filter(|vni| !self.is_changing(*vni) && wanted(vni) != tables.policies_of(*vni))
            .collect()
    }

    fn is_changing(&self, vni: Vni) -> bool {
        let mut batches = self.saving.iter().map(|(it, _)| it).chain([&self.queued]);
        batches.any(|batch| batch.networks.contains_key(&vni))
    }

    fn install(&self, vni: Vni, policies: NetPolicies, datapath: &Datapath) {
        let wanted = Some(&policies).filter(|policies| !policies.is_empty());
        if self.tables.read().policies_of(vni) != wanted {
            let (count, default) = (policies.policies.len(), policies.default.name());
            tracing::info!(%vni, count, default, "applying a network's policies");
            datapath.set_policies(vni, policies);
        }
    }
}

/// Applies a change of the other networks whose policies a port's traffic with the outside must pass.
pub fn apply_other_networks(Delta { key, before, after }: &Delta<u32, Port>, datapath: &Datapath) {
    let [had, has] =
        [before, after].map(|port| port.as_ref().map_or(&[][..], |port| &port.other_networks));
    if had != has {
        datapath.set_other_networks(*key, has.to_vec());
    }
}

/// Reports the containers that escape a deny policy as its peer, because their endpoints have other names.
fn check_denied_names(desired: &Desired, report: &mut Report) {
    for Port { port, .. } in desired.ports.values() {
        let Some(own) = &port.container_name else {
            continue;
        };
        let of_networks = desired.policies.values().flat_map(|all| &all.policies);
        let labels = desired.ports.values().flat_map(|other| &other.policies.own);
        for Policy { name, vni, rule } in of_networks.chain(labels.flat_map(|all| &all.policies)) {
            let is_peer =
                matches!(rule.peer(), Selector::Container(peer) if is_same_name(peer, own));
            if is_peer && *vni == port.endpoint.vni && rule.action == PolicyAction::Deny {
                let problem = format!(
                    "policy '{name}' does not block this container, because another container on \
                     the network has its name: rename one of them, or deny a service instead"
                );
                report.add(Code::PolicyIneffective, format!("container {own}"), problem);
            }
        }
    }
}
