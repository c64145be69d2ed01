//! The findings about the managers and their history.

use std::time::{Duration, Instant};

use overlay_api::findings::{Code, Finding};
use overlay_cluster::{Member, MemberState};
use tokio::time::sleep;

use crate::ctx::Ctx;
use crate::{quorum, recovery};

/// How long a manager that is up may take to answer the leader, as after its start.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(3);

/// What the managers say about their disks and their history.
pub async fn ask_managers(ctx: &Ctx) -> Vec<Finding> {
    let (broken, conflicts) = tokio::join!(quorum::broken_managers(ctx), recovery::conflicts(ctx));
    let mut all = Vec::new();
    for (id, problem) in broken {
        let problem = format!("can't store changes, so it does not count: {problem}");
        let subject = format!("manager {} ({id})", ctx.host_label(id));
        all.push(Finding::new(Code::ManagerBroken, subject, problem).about(id));
    }
    for conflict in conflicts {
        let code = if conflict.blocks {
            Code::ChangesBlocked
        } else {
            Code::HistoryConflict
        };
        let subject = format!("host {}", conflict.host);
        all.push(Finding::new(code, subject, conflict.problem));
    }
    all
}

/// What this host knows by itself.
pub fn known(ctx: &Ctx) -> Vec<Finding> {
    let mut all = Vec::new();
    for (host, problem) in ctx.lans.collisions() {
        let subject = format!("host {}", ctx.host_label(host));
        all.push(Finding::new(Code::SubnetCollision, subject, problem).about(host));
    }
    if ctx.cluster.is_rotating_ca() {
        let problem = "its rotation is not complete, so the old one is still trusted: run \
                       'overlay-dp cluster rotate-ca' again";
        all.push(Finding::new(Code::CaRotation, "CA", problem));
    }
    all
}

/// Reports that most managers are down, without waiting for a request to fail as `verify` does.
pub fn lost_quorum(ctx: &Ctx) -> Option<Finding> {
    // Either sign alone also appears in an election, or while only the gossip port is closed.
    let is_lost = !ctx.cluster.control().quorum && !ctx.cluster.estimated_quorum().holds();
    let problem = "too few of them answer for a majority, so networks, services and hosts can't be \
                   changed";
    is_lost.then(|| Finding::new(Code::ManagersUnreachable, "managers", problem))
}

/// The managers that are alive by gossip, and yet stay silent in Raft.
pub async fn cut_off_managers(ctx: &Ctx) -> Vec<Finding> {
    if ctx.cluster.control().managers.len() < 2 {
        return Vec::new();
    }
    let describe = |Member { host, .. }| {
        let problem = format!(
            "is up, but doesn't answer the leader, so it does not count: open port {}/udp between \
             the managers",
            host.control_port
        );
        let subject = format!("manager {}", host.name);
        Finding::new(Code::ManagerCutOff, subject, problem).about(host.id)
    };
    let begun = Instant::now();
    loop {
        let leader = ctx.cluster.control_now().await.leader;
        let voters = quorum::of_leader(ctx, leader).await.unwrap_or_default();
        let mut members = ctx.cluster.members();
        members.retain(|member| {
            member.state == MemberState::Alive && voters.silent.contains(&member.host.id)
        });
        if members.is_empty() || begun.elapsed() >= SILENCE_TIMEOUT {
            return members.into_iter().map(describe).collect();
        }
        sleep(SILENCE_TIMEOUT / 10).await;
    }
}
