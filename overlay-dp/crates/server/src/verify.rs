//! Serves `verify`, and keeps its last result for the metrics.

use std::time::{Duration, Instant};

use anyhow::Result;
use axum::extract::State;
use axum::{Json, Router};
use overlay_api::admin::{Finding, VerifyRequest};
use overlay_cluster::{Member, MemberState};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::ctx::Ctx;
use super::routing::post;
use super::server::{Answer, Body};
use super::{quorum, recovery};

/// How often scrapes of the metrics repeat the check, which reads all tables.
const INTERVAL: Duration = Duration::from_secs(300);
/// How long a manager that is up may take to answer the leader, as after its start.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(3);

/// The last check of this host.
#[derive(Default)]
pub(super) struct LastVerify {
    begun: Mutex<Option<Instant>>,
    differences: Mutex<Option<usize>>,
}

pub(super) fn router() -> Router<Ctx> {
    Router::new().route("/v1/verify", post(serve))
}

async fn serve(State(ctx): State<Ctx>, Body(ask): Body<VerifyRequest>) -> Answer<Vec<Finding>> {
    Ok(Json(verify(&ctx, ask.repair).await?))
}

/// The number of differences that the last check has left, if one has ended. Starts another in the
/// background when it is due.
pub(super) fn last_differences(ctx: &Ctx) -> Option<usize> {
    let mut begun = ctx.last_verify.begun.lock();
    if begun.is_none_or(|it| it.elapsed() >= INTERVAL) {
        *begun = Some(Instant::now());
        let ctx = ctx.clone();
        tokio::spawn(async move {
            if let Err(error) = verify(&ctx, false).await {
                tracing::warn!("can't verify this host: {error:#}");
                *ctx.last_verify.differences.lock() = Some(1);
            }
        });
    }
    *ctx.last_verify.differences.lock()
}

/// Checks this host, and the cluster as it sees it.
pub(super) async fn verify(ctx: &Ctx, repair: bool) -> Result<Vec<Finding>> {
    // Verify against the latest cluster state. If no manager answers, this host's copy has to do.
    let asked = ctx.cluster.refresh().await;
    let mut found = ctx.verify(repair).await?;
    let unasked = asked.err().map(|error| error.to_string());
    found.extend(unasked.map(|problem| finding("facts", "managers", problem)));
    found.extend(check_cluster(ctx).await);
    let (_, problem) = ctx.relay_port().await?;
    found.extend(problem.map(|problem| finding("underlay", "NAT traversal", problem)));
    if let Some(docker) = &ctx.docker {
        for (container, problem) in docker.verify_containers().await {
            found.push(finding(
                "config",
                &format!("container {container}"),
                problem,
            ));
        }
        let options = docker.verify_networks().await.into_iter();
        found.extend(options.map(|problem| finding("config", "Docker", problem)));
        let (differences, copies) =
            tokio::join!(docker.verify_swarm(), docker.verify_network_copies());
        let differences = differences.into_iter().chain(copies);
        found.extend(differences.map(|problem| finding("docker", "Swarm", problem)));
    }
    let swarm = ctx.docker.iter().flat_map(|it| it.swarm_problems());
    let swarm = swarm.filter(|it| it.is_fault);
    found.extend(swarm.map(|problem| finding("docker", "Swarm", problem.text)));
    for finding in &mut found {
        overlay_api::container::adapt_remedies(&mut finding.problem);
    }
    let left = found.iter().filter(|it| !it.repaired).count();
    *ctx.last_verify.differences.lock() = Some(left);
    Ok(found)
}

async fn check_cluster(ctx: &Ctx) -> Vec<Finding> {
    let mut found = Vec::new();
    let mut add = |subject: &str, problem| found.push(finding("cluster", subject, problem));
    let name = |id| ctx.cluster.state(|state| state.host_label(id));
    let broken = quorum::broken_managers(ctx).await;
    for (id, problem) in &broken {
        let problem = format!("can't store changes, so it does not count: {problem}");
        add(&format!("manager {} ({id})", name(*id)), problem);
    }
    for Member { host, .. } in cut_off_managers(ctx).await {
        let problem = format!(
            "is up, but doesn't answer the leader, so it does not count: open port {}/udp between \
             the managers",
            host.control_port
        );
        if !broken.contains_key(&host.id) {
            add(&format!("manager {}", host.name), problem);
        }
    }
    for conflict in recovery::conflicts(ctx).await {
        add(&format!("host {}", conflict.host), conflict.problem);
    }
    for (host, problem) in ctx.lans.collisions() {
        add(&format!("host {}", name(host)), problem);
    }
    for mismatch in ctx.cluster.mismatches() {
        add(&format!("host {}", name(mismatch.host)), mismatch.problem);
    }
    if ctx.cluster.is_rotating_ca() {
        let problem = "its rotation is not complete, so the old one is still trusted: run \
                       'overlay-dp cluster rotate-ca' again";
        add("CA", problem.to_owned());
    }
    found
}

/// The managers that are alive by gossip, and yet stay silent in Raft.
async fn cut_off_managers(ctx: &Ctx) -> Vec<Member> {
    if ctx.cluster.control().managers.len() < 2 {
        return Vec::new();
    }
    let begun = Instant::now();
    loop {
        let leader = ctx.cluster.control_now().await.leader;
        let voters = quorum::of_leader(ctx, leader).await.unwrap_or_default();
        let mut members = ctx.cluster.members();
        members.retain(|it| it.state == MemberState::Alive && voters.silent.contains(&it.host.id));
        if members.is_empty() || begun.elapsed() >= SILENCE_TIMEOUT {
            return members;
        }
        sleep(SILENCE_TIMEOUT / 10).await;
    }
}

fn finding(place: &str, subject: &str, problem: String) -> Finding {
    Finding {
        place: place.to_owned(),
        subject: subject.to_owned(),
        problem,
        repaired: false,
    }
}
