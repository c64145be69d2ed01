//! Finds out which managers count towards the quorum.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use overlay_agent::peer;
use overlay_cluster::{Member, MemberState, Quorum};
use overlay_core::model::HostId;

use super::ctx::Ctx;
use super::peers::Question;

/// Timeout for a request to a manager.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// The voters, divided by whether they answer the leader. `None` if the leader doesn't say.
pub(super) async fn of_leader(ctx: &Ctx, leader: Option<HostId>) -> Option<Quorum> {
    let (cluster, leader) = (&ctx.cluster, leader?);
    if leader == cluster.me().id {
        return cluster.quorum();
    }
    let asked = peer::request(cluster, leader, &Question::Quorum, QUERY_TIMEOUT).await;
    asked.ok().flatten()
}

/// The managers that can't store changes, with the reason. One that doesn't answer in time counts
/// as able to, and those that are down aren't asked.
pub(super) async fn broken_managers(ctx: &Ctx) -> BTreeMap<HostId, String> {
    let mut managers = ctx.cluster.members();
    managers.retain(|member| member.host.manager && member.state != MemberState::Down);
    let all = managers.iter().map(|Member { host, me, .. }| async move {
        let problem = match me {
            true => ctx.cluster.storage_problem(),
            false => {
                let asked = peer::request(&ctx.cluster, host.id, &Question::Storage, QUERY_TIMEOUT);
                asked.await.unwrap_or_default()
            }
        };
        Some((host.id, problem?))
    });
    join_all(all).await.into_iter().flatten().collect()
}
