//! `swarm migrate`: gives a network another driver.
//!
//! Docker can't change or rename a network. So its services move to a temporary one, the network is created
//! again, and they move back, either by rolling updates or while they are stopped. Labels of the temporary network
//! and of the services hold all state, so any manager can resume. The temporary network always has Docker's driver,
//! so that published ports change hands only once.

mod network;
mod plan;
mod review;
mod rollout;
mod service;
mod stage;
#[cfg(test)]
mod tests;

use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;

use anyhow::{Context as _, Result};
use hyper::Method;
use ipnetwork::{IpNetwork, Ipv4Network};
use overlay_api::client::call;
use overlay_api::{Instance, NetworkUpdate};
use overlay_core::model::Ingress;
use overlay_docker::DOCKERS_DRIVER;
use overlay_docker::client::{Client, escape};
use overlay_docker::installation::PLAN_LABEL;
use serde_json::Value;

use super::{connect, refuse};
use plan::Plan;
use review::Review;
use stage::{Leg, Stage};

/// What `swarm migrate` is asked for.
pub struct Migration {
    /// The network's name.
    pub network: String,
    /// Its new driver.
    pub driver: String,
    /// Its new subnet, if that changes too.
    pub subnet: Option<Ipv4Network>,
    /// Whether to stop the services instead of updating them while they run.
    pub pauses: bool,
    /// Whether to stop after the plan.
    pub is_dry_run: bool,
    /// Whether to go on even if a firewall's verdict changes, or policies, encryption or data are lost.
    pub is_forced: bool,
}

/// Migrates a network, or resumes its migration.
///
/// # Errors
/// Names what can't be moved before it changes anything. After a later error, the migration can be resumed.
pub async fn migrate(socket: &Path, instance: &Instance, migration: &Migration) -> Result<String> {
    let (client, name, driver) = (
        &connect(socket).await?,
        &migration.network,
        &migration.driver,
    );
    let Some(plan) = Plan::read(client, migration).await? else {
        return Ok(format!("{name} already has the driver {driver}"));
    };
    let Review {
        mut obstacles,
        risks,
        mut warnings,
        used,
    } = Review::of(client, instance, &plan).await?;
    let spare = plan.temporary.iter().flat_map(network::subnets).next();
    let spare = spare
        .or_else(|| network::spare_subnet(plan.addresses(), &used))
        .context(
            "the nodes route all ranges that the temporary network could have: \
         free a part of 10.255.0.0/16, 172.30.0.0/16 or 198.19.0.0/16",
        )?;
    if migration.is_forced {
        warnings.extend(risks);
    } else {
        obstacles.extend(
            risks
                .iter()
                .map(|risk| format!("only with --force: {risk}")),
        );
    }
    eprintln!("{}", plan.describe(spare));
    for warning in warnings {
        eprintln!("warning: {warning}");
    }
    refuse(&obstacles)?;
    if migration.is_dry_run {
        return Ok(format!(
            "{name} can move to the driver {driver}; nothing was changed"
        ));
    }
    // The kernel frees an abstract socket's name when its process ends, in any container with the host's network.
    let _lock = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(format!(
        "{PLAN_LABEL}/{name}"
    ))?)
    .ok()
    .with_context(|| {
        format!("another command is migrating {name}: wait for it, or interrupt it")
    })?;
    let moved = carry_out(client, instance, &plan, spare).await;
    moved.with_context(|| {
        format!("the migration of {name} has stopped (the same command resumes it)")
    })?;
    Ok(format!(
        "{name} has the driver {driver}; also set that driver in any stack files that create the \
         network"
    ))
}

async fn carry_out(
    client: &Client,
    instance: &Instance,
    plan: &Plan<'_>,
    spare: IpNetwork,
) -> Result<()> {
    let (name, [there, back]) = (&plan.migration.network, Stage::all(plan.pauses()));
    let temporary = &network::create(client, &network::temporary_for(&plan.wanted, spare)).await?;
    if let Some(old) = &plan.old {
        if plan.migration.driver == DOCKERS_DRIVER && !plan.pauses() {
            // Unlike the removal of the network from a service, this keeps open connections.
            let path = format!(
                "/v1/networks/{}/update",
                escape(network::name_in_cluster(old))
            );
            let update = NetworkUpdate {
                encrypted: false,
                force: true,
                ingress: Some(Ingress::Docker),
            };
            call::<_, Value>(instance, Method::POST, &path, Some(&update)).await?;
        }
        move_services(
            client,
            Leg {
                name,
                from: old,
                to: temporary,
            },
            there,
        )
        .await?;
    }
    let new = &network::create(client, &plan.wanted).await?;
    move_services(
        client,
        Leg {
            name,
            from: temporary,
            to: new,
        },
        back,
    )
    .await
}

/// Moves all services from one network to another, and removes the first.
async fn move_services(client: &Client, leg: Leg<'_>, stages: &[Stage]) -> Result<()> {
    for stage in stages {
        rollout::run(client, leg, *stage).await?;
    }
    network::remove(client, leg.from).await
}
