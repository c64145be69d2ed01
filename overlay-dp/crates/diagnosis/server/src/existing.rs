//! `--if-not-exists`: finds the object that a request would create, and compares the two.

use anyhow::{Result, ensure};
use axum::extract::{FromRequestParts, Query};
use axum::http::request::Parts;
use overlay_agent::ContainerPort;
use overlay_api::policies::PolicyAdd;
use overlay_api::tokens::TokenCreate;
use overlay_api::{ContainerAdd, CreateQuery, FdbAdd, FdbRow, NetnsSpec};
use overlay_core::cluster_state::{LimitedToken, NetworkSpec, ServiceSpec};
use overlay_core::health::HealthCheck;
use overlay_core::model::{Differences, Network, Service, is_same_name};
use overlay_core::policy::{Policy, PolicyProtocol, RateLimit};

use super::ctx::Ctx;
use super::server::ApiError;

/// Whether a request accepts an equal object that exists.
#[derive(Clone, Copy)]
pub(super) struct IfNotExists(bool);

impl<S: Sync> FromRequestParts<S> for IfNotExists {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<IfNotExists, ApiError> {
        let Query(query) = Query::<CreateQuery>::try_from_uri(&parts.uri)?;
        Ok(IfNotExists(query.if_not_exists))
    }
}

impl IfNotExists {
    /// Runs `create`, unless the request accepts an existing object and `find` returns one.
    pub async fn or_create<T, F: Future<Output = Result<Option<T>>>>(
        self,
        find: impl Fn() -> F,
        create: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        if !self.0 {
            return create.await;
        }
        if let Some(existing) = find().await? {
            return Ok(existing);
        }
        match create.await {
            // The same script may run on another host at the same time.
            Err(error) => find().await?.ok_or(error),
            created => created,
        }
    }
}

fn check_equal(what: &str, differences: &Differences) -> Result<()> {
    ensure!(
        differences.is_empty(),
        "{what} exists, but with {differences}: remove it first, or ask for the same"
    );
    Ok(())
}

/// The network with this name. Like all of these functions, fails if it differs.
pub(super) async fn network(ctx: &Ctx, spec: &NetworkSpec) -> Result<Option<Network>> {
    ctx.cluster.refresh().await?;
    let found = ctx
        .cluster
        .state(|it| it.network_named(&spec.name).cloned());
    if let Some(network) = &found {
        let differences = ctx.network_differences(network, spec.clone());
        check_equal(&format!("network '{}'", spec.name), &differences)?;
    }
    Ok(found)
}

/// The service with this name.
pub(super) async fn service(ctx: &Ctx, spec: &ServiceSpec) -> Result<Option<Service>> {
    ctx.cluster.refresh().await?;
    let Some(service) = ctx.cluster.state(|it| it.service(&spec.name).cloned()) else {
        return Ok(None);
    };
    let network = ctx.network(&spec.network).await?;
    let vips = service.vip.filter(|_| network.vni == service.vni);
    let vips = vips
        .into_iter()
        .flat_map(|offset| network.address_at(offset));
    let check = |check: &Option<HealthCheck>| {
        let it = check.as_ref()?;
        Some(format!(
            "{} (interval {} ms, timeout {} ms, {} retries)",
            it.probe, it.interval_ms, it.timeout_ms, it.retries
        ))
    };
    let differences = Differences::default()
        .value("network", &ctx.network_name(service.vni), &network.name)
        .set("publish", &service.publish, &spec.publish)
        .value("endpoint-mode", service.mode().name(), spec.mode.name())
        .chosen("ip", vips, spec.ip)
        .value("sticky", service.balancing.sticky, spec.balancing.sticky)
        .value(
            "prefer-local",
            service.balancing.prefer_local,
            spec.balancing.prefer_local,
        )
        .value(
            "hold",
            service.balancing.hold_seconds(),
            spec.balancing.hold_seconds(),
        )
        .set("check", check(&service.check), check(&spec.check));
    check_equal(&format!("service '{}'", spec.name), &differences)?;
    Ok(Some(service))
}

/// The policy with this name.
pub(super) async fn policy(ctx: &Ctx, ask: &PolicyAdd) -> Result<Option<Policy>> {
    ctx.cluster.refresh().await?;
    let Some(policy) = ctx.cluster.state(|it| it.policy(&ask.name).cloned()) else {
        return Ok(None);
    };
    let network = ctx.network(&ask.network).await?;
    let (has, wanted) = (&policy.rule, &ask.rule);
    let protocol = |protocol: Option<PolicyProtocol>| protocol.map_or("any", PolicyProtocol::name);
    let differences = Differences::default()
        .value("network", &ctx.network_name(policy.vni), &network.name)
        .value("direction", has.direction.name(), wanted.direction.name())
        .value("to", &has.to, &wanted.to)
        .value("from", &has.from, &wanted.from)
        .value("proto", protocol(has.protocol), protocol(wanted.protocol))
        .set("port", &has.ports, &wanted.ports)
        .value("action", has.action.name(), wanted.action.name())
        .value("audit", has.audit, wanted.audit);
    check_equal(&format!("policy '{}'", ask.name), &differences)?;
    Ok(Some(policy))
}

/// This host's container with this name on the network. A task without a name of its own is
/// identified by its interface.
pub(super) async fn container(ctx: &Ctx, ask: &ContainerAdd) -> Result<Option<ContainerPort>> {
    let vni = ctx.network(&ask.network).await?.vni;
    let is_wanted = |port: &ContainerPort| match &ask.name {
        Some(name) => is_same_name(&port.endpoint.name, name),
        None => port.netns == ask.netns && port.local.ifname == ask.ifname,
    };
    let mut ports = ctx.ports().await?.into_iter();
    let Some(port) = ports.find(|port| port.endpoint.vni == vni && is_wanted(port)) else {
        return Ok(None);
    };
    let (endpoint, local) = (&port.endpoint, &port.local);
    let rate = |limit: Option<RateLimit>| {
        limit.map(|it| format!("{} bytes/s (burst {})", it.rate, it.burst))
    };
    let netns = |spec: &NetnsSpec| match spec {
        NetnsSpec::Name(name) => name.clone(),
        NetnsSpec::Pid(pid) => format!("of PID {pid}"),
        NetnsSpec::Path(path) => path.display().to_string(),
    };
    let differences = Differences::default()
        .value("netns", netns(&port.netns), netns(&ask.netns))
        .value("ifname", &local.ifname, &ask.ifname)
        .chosen("ip", &endpoint.ips, ask.ip)
        .chosen("mac-address", [endpoint.mac], ask.mac)
        .set("alias", &endpoint.aliases, &ask.aliases)
        .set("service", &endpoint.service, &ask.service)
        .value("resolv-conf", port.resolv_conf.is_some(), ask.resolv_conf)
        .set("publish", &port.publish, &ask.publish)
        .set("rate", rate(local.limit), rate(ask.limit))
        .set(
            "ingress-rate",
            rate(local.ingress_limit),
            rate(ask.ingress_limit),
        )
        .set("allow-ip", &local.allow_ips, &ask.allow_ips)
        .set("allow-ip", &local.allow_prefixes, &ask.allow_prefixes);
    check_equal(&format!("container '{}'", endpoint.name), &differences)?;
    Ok(Some(port))
}

/// The static entry for this MAC on the network.
pub(super) async fn static_entry(ctx: &Ctx, ask: &FdbAdd) -> Result<Option<FdbRow>> {
    let vni = ctx.network(&ask.network).await?.vni;
    let mut rows = ctx.fdb().await?.into_iter();
    let found = rows.find(|row| (row.vni, row.mac) == (vni, ask.mac) && row.origin == "static");
    if let Some(row) = &found {
        let differences = Differences::default()
            .set("vtep", row.vtep, [ask.vtep])
            .set("ip", &row.ips, &ask.ips);
        check_equal(&format!("the entry for {}", ask.mac), &differences)?;
    }
    Ok(found)
}

/// A valid token with this role and number of uses left, which expires no later than a new one.
/// Tokens have no names, so none can differ.
pub(super) async fn token(ctx: &Ctx, ask: &TokenCreate) -> Result<Option<LimitedToken>> {
    let latest = ask
        .ttl_s
        .map(|ttl| overlay_cluster::wall_clock().saturating_add(ttl));
    let mut tokens = ctx.cluster.limited_tokens().await?.into_iter();
    Ok(tokens.find(|it| {
        let expires_in_time = it.expiry.is_some() == latest.is_some() && it.expiry <= latest;
        (it.manager, it.uses) == (ask.manager, ask.uses) && expires_in_time
    }))
}
