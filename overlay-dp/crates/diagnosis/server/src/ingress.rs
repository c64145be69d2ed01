//! Serves [`overlay_api::ingress`], for migrations, `network update --ingress` and `status`.

use std::time::Duration;

use anyhow::{Result, ensure};
use axum::Json;
use axum::extract::State;
use futures_util::{StreamExt as _, stream};
use overlay_agent::{ingress, peer};
use overlay_api::ingress::{IngressCheck, IngressReport};
use overlay_cluster::{Member, MemberState};
use overlay_core::model::{Ingress, Network, overlap};
use tokio::time::timeout;

use super::ctx::Ctx;
use super::peers::Question;
use super::server::{Answer, Body};

/// How long a host may take to evaluate its firewall.
const EVALUATION_TIMEOUT: Duration = Duration::from_secs(15);
/// How long another host waits for the result.
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);
/// How long `status` waits for that.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of hosts that are asked at the same time.
const PARALLEL_HOSTS: usize = 32;

pub(super) async fn serve(
    State(ctx): State<Ctx>,
    Body(check): Body<IngressCheck>,
) -> Answer<IngressReport> {
    Ok(Json(check_everywhere(&ctx, &check).await))
}

/// Without `force`, fails if a switch would change a firewall's verdict. Returns the warnings.
pub(super) async fn check_switch(
    ctx: &Ctx,
    network: &Network,
    to: Ingress,
    force: bool,
) -> Result<Vec<String>> {
    let check = ports_of(ctx, network, to);
    let current = ctx.cluster.state(|state| state.ingress(network.vni));
    if check.ports.is_empty() || current == Some(to) {
        return Ok(Vec::new());
    }
    let IngressReport {
        opened,
        closed,
        warnings,
        ..
    } = check_everywhere(ctx, &check).await;
    let changes = [opened, closed].concat();
    ensure!(
        force || changes.is_empty(),
        "only with --force: {}",
        changes.join("; ")
    );
    Ok([changes, warnings].concat())
}

/// Describes the ports that this host serves to clients whom its firewall would keep from Docker's ingress.
pub(super) async fn opened_ports(ctx: &Ctx) -> Vec<String> {
    let mut networks = ctx.cluster.networks();
    networks.retain(|network| {
        ctx.cluster.state(|state| state.ingress(network.vni)) == Some(Ingress::Overlay)
    });
    let checks = networks
        .iter()
        .map(|network| ports_of(ctx, network, Ingress::Overlay));
    let checks = Vec::from_iter(checks.filter(|check| !check.ports.is_empty()));
    let compared = async {
        let sandbox = ctx
            .docker
            .as_ref()
            .filter(|_| !checks.is_empty())?
            .ingress_sandbox()
            .await
            .ok()??;
        ingress::compare(sandbox, checks, networks, STATUS_TIMEOUT)
            .await
            .ok()
    };
    timeout(STATUS_TIMEOUT, compared)
        .await
        .ok()
        .flatten()
        .unwrap_or_default()
        .opened
}

/// The findings of this host.
pub(super) async fn check_here(ctx: &Ctx, check: IngressCheck) -> Result<IngressReport> {
    let (mut report, routes) = (IngressReport::default(), ctx.routes().await?);
    if let Some(docker) = &ctx.docker
        && !check.ports.is_empty()
        && let Some(sandbox) = docker.ingress_sandbox().await?
    {
        let (checks, networks) = (vec![check.clone()], ctx.cluster.networks());
        match ingress::compare(sandbox, checks, networks, EVALUATION_TIMEOUT).await {
            Ok(compared) => report = compared,
            Err(error) => report
                .opened
                .push(format!("any port may open or close ({error:#})")),
        }
    }
    let hidden = routes
        .destinations()
        .find(|route| check.to == Ingress::Overlay && overlap(*route, check.subnet));
    report.warnings.extend(hidden.map(|route| {
        format!(
            "it routes {route}, so clients in the network's subnet {} will appear with 0 as their \
             first byte, which allow lists may refuse: 'swarm migrate --subnet' avoids that",
            check.subnet
        )
    }));
    report.used = routes
        .destinations()
        .chain(ingress::spare_ranges_in_use().await?)
        .collect();
    Ok(report)
}

fn ports_of(ctx: &Ctx, network: &Network, to: Ingress) -> IngressCheck {
    let ports = ctx.cluster.state(|state| {
        let services = state
            .services()
            .filter(|service| service.vni == network.vni && service.swarm.is_some());
        services
            .flat_map(|service| service.publish.clone())
            .collect()
    });
    IngressCheck {
        to,
        subnet: network.subnet,
        ipv6: network.ipv6.is_some(),
        ports,
    }
}

async fn check_everywhere(ctx: &Ctx, check: &IngressCheck) -> IngressReport {
    let ask = |member: Member| async move {
        let report = match member.state {
            _ if member.me => check_here(ctx, check.clone()).await,
            MemberState::Down => Err(anyhow::anyhow!("its agent is down")),
            _ => {
                let question = Question::Ingress(check.clone());
                peer::request(&ctx.cluster, member.host.id, &question, CHECK_TIMEOUT).await
            }
        };
        (member.host.name, report)
    };
    let (mut reports, mut all) = (
        stream::iter(ctx.cluster.members())
            .map(ask)
            .buffered(PARALLEL_HOSTS),
        IngressReport::default(),
    );
    while let Some((host, report)) = reports.next().await {
        let about = |text| format!("{host}: {text}");
        match report {
            Ok(report) => {
                all.opened.extend(report.opened.into_iter().map(about));
                all.closed.extend(report.closed.into_iter().map(about));
                all.warnings.extend(report.warnings.into_iter().map(about));
                all.used.extend(report.used);
            }
            Err(error) => all
                .warnings
                .push(about(format!("its firewall was not checked: {error:#}"))),
        }
    }
    all
}
