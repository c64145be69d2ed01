//! Collects this host's findings. Everything that shows them calls [`collect`], and selects from its result.

mod cluster;
mod services;

use std::time::{Duration, Instant};

use anyhow::Result;
use axum::Json;
use axum::extract::State;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, OptionFuture};
use overlay_agent::{closed_bridge, peer};
use overlay_api::Status;
use overlay_api::admin::{Conflict, VerifyRequest};
use overlay_api::all_hosts::HostFindings;
use overlay_api::container::adapt_remedies;
use overlay_api::findings::{Code, Finding, Source, hide_consequences};
use overlay_docker::Plugin;
use parking_lot::Mutex;
use tokio::time::timeout;

use super::ctx::Ctx;
use super::server::{Answer, Body};

/// How often a host with faults repeats its check for those who keep asking, so that they see a repair.
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);

/// How much a caller wants to know. The comparisons of `verify` read all tables, and take seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Depth {
    /// Only what the agent knows.
    Known,
    /// Also the result of the last check. It is repeated in the background if it is older than this.
    Recent(Duration),
    /// What the agent knows, what the managers answer, and the ports that the firewall doesn't cover.
    Status,
    /// Also the result of new comparisons.
    Verify {
        /// Whether to repair what can be repaired.
        repair: bool,
    },
}

/// The last comparisons on this host.
#[derive(Default)]
pub(super) struct LastVerify(Mutex<Last>);

#[derive(Default)]
struct Last {
    begun: Option<Instant>,
    /// The findings that the agent doesn't know by itself.
    findings: Vec<Finding>,
    /// The number of all faults at that time, once a check has ended.
    faults: Option<usize>,
}

pub(super) async fn verify(
    State(ctx): State<Ctx>,
    Body(ask): Body<VerifyRequest>,
) -> Answer<Vec<Finding>> {
    let mut all = collect(&ctx, Depth::Verify { repair: ask.repair }).await?;
    all.retain(Finding::is_fault);
    Ok(Json(all))
}

pub(super) async fn findings(State(ctx): State<Ctx>) -> Answer<HostFindings> {
    Ok(Json(check_host(&ctx, false).await?))
}

/// All findings of this host, with the faults first.
pub(super) fn collect(ctx: &Ctx, depth: Depth) -> BoxFuture<'_, Result<Vec<Finding>>> {
    // The box ends the recursion of types with `LastVerify::recent`.
    async move {
        let is_verify = matches!(depth, Depth::Verify { .. });
        let mut all = match depth {
            Depth::Known => Vec::new(),
            Depth::Status => {
                let quorum = cluster::lost_quorum(ctx).into_iter();
                quorum.chain(query(ctx).await).collect()
            }
            Depth::Recent(max_age) => ctx.last_verify.recent(ctx, max_age),
            Depth::Verify { repair } => compare(ctx, repair).await?,
        };
        // The agent's own check has just confirmed or repaired its faults.
        let mut known = ctx.findings().await?;
        known.retain(|finding| !(is_verify && finding.is_fault()));
        all.extend(known);
        all.extend(cluster::known(ctx));
        all.extend(services::refusing(ctx).await?);
        if let Some(docker) = &ctx.docker {
            all.extend(docker.swarm_problems());
            let drained = docker.drained_hosts();
            all.retain(|finding| {
                finding.is_fault() || finding.host.is_none_or(|host| !drained.contains(&host))
            });
        }
        hide_consequences(&mut all);
        all.sort_by_key(|finding| finding.level);
        for finding in &mut all {
            adapt_remedies(&mut finding.problem);
            adapt_remedies(&mut finding.remedy);
        }
        if is_verify {
            ctx.last_verify.record(&all);
        }
        Ok(all)
    }
    .boxed()
}

/// Checks this host, for a list of hosts.
pub(super) async fn check_host(ctx: &Ctx, repair: bool) -> Result<HostFindings> {
    let node = ctx
        .docker
        .as_ref()
        .map(|docker| timeout(peer::TIMEOUT, docker.swarm_node()));
    let (all, node) = tokio::join!(
        collect(ctx, Depth::Verify { repair }),
        OptionFuture::from(node)
    );
    let (findings, warnings) = all?.into_iter().partition(Finding::is_fault);
    Ok(HostFindings {
        host: ctx.cluster.me().name,
        node: node
            .and_then(|node| node.ok()?.ok())
            .filter(|node| !node.is_empty()),
        version: Some(env!("CARGO_PKG_VERSION").to_owned()),
        findings,
        warnings,
        unchecked: None,
    })
}

/// Gives a status its findings, also in the fields that earlier releases had for some of them.
pub(super) fn add_to_status(status: &mut Status, findings: Vec<Finding>) {
    for finding in &findings {
        let (code, subject, problem) = (finding.code, &finding.subject, finding.problem.clone());
        match code {
            Code::HistoryConflict | Code::ChangesBlocked => status.conflicts.push(Conflict {
                host: subject.trim_prefix("host ").to_owned(),
                problem,
                blocks: code == Code::ChangesBlocked,
            }),
            Code::OtherCa | Code::OldRelease => status.cluster_problems.push(problem),
            Code::InvalidLabel => status.policy_problems.push(finding.line()),
            _ if finding.place == "docker" => status.swarm_problems.push(problem),
            _ => {}
        }
    }
    status.findings = findings;
}

/// The findings of [`Source::Status`]. They cost too much for each scrape and each refresh of a page.
async fn query(ctx: &Ctx) -> Vec<Finding> {
    let (managers, ports) = tokio::join!(cluster::ask_managers(ctx), services::opened_ports(ctx));
    [managers, ports].concat()
}

/// Compares this host and Docker with the cluster state.
async fn compare(ctx: &Ctx, repair: bool) -> Result<Vec<Finding>> {
    // If no manager answers, this host's copy of the cluster state has to do.
    let refreshed = ctx.cluster.refresh().await;
    let mut all = ctx.verify(repair).await?;
    if let Err(error) = refreshed {
        let problem = error.to_string();
        all.push(Finding::new(Code::ManagersUnreachable, "managers", problem));
    }
    all.extend(cluster::cut_off_managers(ctx).await);
    let (_, problem) = ctx.relay_port().await?;
    all.extend(problem.map(|problem| Finding::new(Code::RelayPort, "NAT traversal", problem)));
    if let Some(docker) = &ctx.docker {
        let (differences, missing) =
            tokio::join!(compare_docker(docker), services::missing_tasks(ctx));
        all.extend(differences.into_iter().chain(missing));
        all.extend(blocked_bridge(ctx).await?);
    }
    all.extend(query(ctx).await);
    Ok(all)
}

/// Swarm's tasks reach the outside through Docker's bridge, and not through our interfaces.
async fn blocked_bridge(ctx: &Ctx) -> Result<Option<Finding>> {
    let ports = ctx.ports().await?;
    let on_bridge = ports.iter().find_map(|port| {
        let source = port.bridge_ips().iter().find(|ip| ip.is_ipv4())?;
        Some((&port.bridge.as_ref()?.ifname, *source))
    });
    let Some((bridge, source)) = on_bridge else {
        return Ok(None);
    };
    let problem = closed_bridge(bridge, source)
        .await
        .unwrap_or_else(|error| Some(format!("{error:#}")));
    Ok(problem.map(|problem| Finding::new(Code::BridgeBlocked, bridge, problem)))
}

async fn compare_docker(docker: &Plugin) -> Vec<Finding> {
    let (containers, options, swarm, copies) = tokio::join!(
        docker.verify_containers(),
        docker.verify_networks(),
        docker.verify_swarm(),
        docker.verify_network_copies(),
    );
    let silence = containers.as_ref().err().map(|error| {
        let problem =
            format!("it doesn't list its containers ({error:#}): see its log, or restart it");
        Finding::new(Code::DockerSilent, "Docker", problem)
    });
    let containers = containers
        .into_iter()
        .flatten()
        .map(|(name, problem)| (format!("container {name}"), problem));
    let options = options
        .into_iter()
        .map(|problem| ("Docker".to_owned(), problem));
    let ineffective = containers
        .chain(options)
        .map(|(subject, problem)| Finding::new(Code::OptionIneffective, subject, problem));
    let differences = swarm
        .into_iter()
        .chain(copies)
        .map(|problem| Finding::new(Code::SwarmDiffers, "Swarm", problem));
    ineffective.chain(differences).chain(silence).collect()
}

impl LastVerify {
    /// The number of faults that the last check has left, if one has ended.
    pub(super) fn faults(&self) -> Option<usize> {
        self.0.lock().faults
    }

    fn record(&self, all: &[Finding]) {
        let left = || all.iter().filter(|finding| !finding.repaired);
        let compared = left().filter(|finding| finding.code.kind().source != Source::Agent);
        *self.0.lock() = Last {
            begun: Some(Instant::now()),
            findings: compared.cloned().collect(),
            faults: Some(left().filter(|finding| finding.is_fault()).count()),
        };
    }

    fn recent(&self, ctx: &Ctx, mut max_age: Duration) -> Vec<Finding> {
        let mut last = self.0.lock();
        if last.findings.iter().any(Finding::is_fault) {
            max_age = max_age.min(RECHECK_INTERVAL);
        }
        if last.begun.is_none_or(|begun| begun.elapsed() >= max_age) {
            last.begun = Some(Instant::now());
            let ctx = ctx.clone();
            tokio::spawn(async move {
                if let Err(error) = collect(&ctx, Depth::Verify { repair: false }).await {
                    let problem = format!("it can't be checked: {error:#}");
                    tracing::warn!("this host: {problem}");
                    ctx.last_verify
                        .record(&[Finding::new(Code::Unknown, "this host", problem)]);
                }
            });
        }
        last.findings.clone()
    }
}
