//! Starts a new epoch with this host as a manager: from a backup, from its own Raft store, or from a
//! worker's copy of the state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use overlay_core::cluster_state::{ClusterState, StateMachine, Takeover, Trust};
use overlay_core::model::{Host, HostId, is_same_name};
use overlay_raft::{Raft, takeover_now};
use quinn::Endpoint;

use super::plan::Plan;
use super::survey::{Surveyor, Surveys};
use crate::error::Error;
use crate::history::History;
use crate::history::report::{Outcome, RecoveryReport};
use crate::identity;
use crate::identity::pki::Authority;
use crate::managers::RaftSlot;
use crate::members::Members;
use crate::roles::Roles;
use crate::state::replica::Replica;
use crate::transport::tls::Tls;

/// What [`Cluster::recover`](crate::Cluster::recover) is to do.
#[derive(Clone, Debug, Default)]
pub struct RecoverOptions {
    /// Without this, nothing is changed, and the report says what would be.
    pub force: bool,
    /// The names or ids of hosts whose copy is taken in even without the managers' signature.
    pub trust: Vec<String>,
}

/// Merges a backup with what the hosts know. Returns this host's id and the new state.
pub async fn restore(
    backup: StateMachine,
    host: Host,
    socket: &Endpoint,
) -> Result<(HostId, StateMachine, Outcome), Error> {
    // Hosts that the backup doesn't know can only find a manager with the same address and id.
    let same = backup.state().managers().find(|it| it.vtep == host.vtep);
    let id = same.map_or(host.id, |manager| manager.id);
    let identity = Authority::of(backup.secrets()).manager_identity(id)?;
    let surveyor = Surveyor::new(socket.clone(), &identity)?;
    let findings = surveyor.run(&backup, |_| Trust::Signature).await;
    findings.check_no_outdated(backup.state())?;
    let plan = Plan {
        takeover: takeover_now(Host { id, ..host }),
        findings,
        claims: BTreeMap::new(),
        discards: false,
        new_ca: false,
    };
    let (machine, outcome) = plan.merge(backup).await?;
    Ok((id, machine, outcome))
}

/// Merges other hosts' states into the managers' state.
pub struct Recovery {
    pub me: HostId,
    pub replica: Arc<Replica>,
    pub tls: Arc<Tls>,
    pub members: Arc<Members>,
    pub raft: Arc<RaftSlot>,
    pub history: Arc<History>,
    pub roles: Arc<Roles>,
    pub surveys: Arc<Surveys>,
}

impl Recovery {
    /// See [`Cluster::recover`](crate::Cluster::recover).
    pub fn recover(&self, options: RecoverOptions) -> BoxFuture<'_, Result<RecoveryReport, Error>> {
        // The box makes the compiler generate this code here, and not again in each caller's crate.
        Box::pin(async move {
            let _role = self.raft.lifecycle.lock().await;
            let trusted = self
                .replica
                .state(|state| find_hosts(state, &options.trust))?;
            let raft = self.raft.get();
            let stored = raft.as_ref().and_then(|raft| raft.read(Clone::clone));
            let (machine, outcome) = match (raft, stored) {
                (Some(raft), Some(machine)) => {
                    let Some(plan) = self.plan_on_manager(&raft, &machine, &trusted).await? else {
                        return Ok(RecoveryReport::default());
                    };
                    if options.force {
                        raft.shutdown().await;
                    }
                    plan.merge(raft.read(Clone::clone).unwrap_or(machine))
                        .await?
                }
                _ => self.merge_on_worker(&trusted).await?,
            };
            let report = outcome.report.clone();
            if options.force {
                self.roles.replace_store(&machine).await?;
                self.history.finish(outcome);
            }
            Ok(report)
        })
    }

    /// Surveys the hosts. Returns `None` if the cluster is whole.
    async fn plan_on_manager(
        &self,
        raft: &Raft,
        machine: &StateMachine,
        trusted: &BTreeSet<HostId>,
    ) -> Result<Option<Plan>, Error> {
        let table = &self.history.claims;
        let trust = |host| match trusted.contains(&host) {
            true => Trust::Operator,
            false => table.trust_in(host),
        };
        let findings = self.surveys.surveyor()?.run(machine, trust).await;
        findings.check_no_outdated(machine.state())?;
        let has_quorum = raft.status().quorum && raft.ensure_linear().await.is_ok();
        let claims = table.prune(raft).into_iter();
        let plan = Plan {
            takeover: Takeover {
                keep_managers: true,
                ..takeover_now(self.replica.own_record())
            },
            findings,
            claims: claims.map(|claim| (claim.from.host, claim.state)).collect(),
            discards: true,
            new_ca: false,
        };
        let is_whole =
            has_quorum && raft.read(|machine| plan.is_included_in(machine)) == Some(true);
        Ok((!is_whole || !self.history.conflicts().is_empty()).then_some(plan))
    }

    /// Makes the managers' state from this host's copy, with a new CA.
    async fn merge_on_worker(
        &self,
        trusted: &BTreeSet<HostId>,
    ) -> Result<(StateMachine, Outcome), Error> {
        let (mut secrets, ula) = identity::new_secrets()?;
        secrets.former_ca = Some(self.tls.identity(|identity| identity.ca.clone()));
        let machine = StateMachine::from_copy(self.replica.state(Clone::clone), secrets, ula);
        // The signatures can't be verified without the lost key.
        let trust = |host| match trusted.contains(&host) {
            true => Trust::Operator,
            false => Trust::Member(host),
        };
        let findings = self.surveys.surveyor()?.run(&machine, trust).await;
        findings.check_no_outdated(machine.state())?;
        let is_running = |host: &&Host| host.id != self.me && findings.is_running(host.id);
        if let Some(manager) = machine.state().managers().find(is_running) {
            return Err(Error::Recovery(format!(
                "manager {} is running, so the cluster needs no new CA: run this there",
                manager.name
            )));
        }
        let plan = Plan {
            takeover: takeover_now(self.replica.own_record()),
            findings,
            claims: BTreeMap::new(),
            discards: false,
            new_ca: true,
        };
        plan.merge(machine).await
    }
}

fn find_hosts(state: &ClusterState, names: &[String]) -> Result<BTreeSet<HostId>, Error> {
    let find = |text: &String| {
        let mut named = state.hosts().filter(|host| is_same_name(&host.name, text));
        match (text.parse(), named.next(), named.next()) {
            (_, Some(host), None) => Ok(host.id),
            (Ok(id), ..) => Ok(id),
            _ => Err(Error::Recovery(format!(
                "--trust: '{}' is not the name of one host: use an id that 'overlay-dp host ls' shows",
                text.escape_debug()
            ))),
        }
    };
    names.iter().map(find).collect()
}
