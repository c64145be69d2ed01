//! In a large cluster, a worker has no connection with most hosts. A manager, which has one with
//! each, tells it about them.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use overlay_agent::peer;
use overlay_api::admin::HostInfo;
use overlay_cluster::MemberState;
use overlay_core::model::HostId;
use serde::{Deserialize, Serialize};

use super::admin::host_infos;
use super::ctx::Ctx;
use super::peers::Question;

/// Timeout for a manager's answer.
const PATIENCE: Duration = Duration::from_secs(1);

/// What a host knows of another one by its connection. The rest is in the cluster state.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Seen {
    id: HostId,
    state: String,
    version: Option<String>,
    outdated: bool,
}

/// What this host knows of all others.
pub(super) fn seen(ctx: &Ctx) -> Vec<Seen> {
    let hosts = host_infos(ctx, None).into_iter();
    hosts
        .map(|host| Seen {
            id: host.id,
            state: host.state,
            version: host.version,
            outdated: host.outdated,
        })
        .collect()
}

/// Asks a manager about those of the hosts with which this one has no connection. If none answers,
/// they are shown as alive, without a version.
pub(super) async fn fill_in(ctx: &Ctx, hosts: &mut [HostInfo]) {
    let members = ctx.cluster.members();
    let far = members
        .iter()
        .filter(|member| !member.me && !member.neighbour && member.rtt.is_none());
    let far: BTreeSet<HostId> = far.map(|member| member.host.id).collect();
    if !hosts.iter().any(|host| far.contains(&host.id)) {
        return;
    }
    let managers = members.iter().filter(|member| member.host.manager);
    for manager in managers.filter(|member| member.state == MemberState::Alive) {
        let question = Question::Hosts;
        let asked =
            peer::request::<Vec<Seen>>(&ctx.cluster, manager.host.id, &question, PATIENCE).await;
        let Ok(seen) = asked else { continue };
        let seen = seen.into_iter().map(|seen| (seen.id, seen));
        let mut seen: HashMap<HostId, Seen> = seen.collect();
        for host in hosts.iter_mut().filter(|host| far.contains(&host.id)) {
            if let Some(seen) = seen.remove(&host.id) {
                host.state = seen.state;
                host.version = seen.version;
                host.outdated = seen.outdated;
            }
        }
        return;
    }
}
