//! `swarm migrate`: gives networks another driver.
//!
//! Docker can't change or rename a network. So its services move to a temporary one, the network is created
//! again, and they move back, either by rolling updates or while they are stopped. Labels of the temporary network
//! and of the services hold all state, so any manager can resume. The temporary network always has Docker's driver,
//! so that published ports change hands only once, and so that services can run there if all else fails.
//!
//! | module | job |
//! |---|---|
//! | `plan` | reads what Swarm has |
//! | `review`, `describe`, `outage` | find obstacles and risks, and explain the plan |
//! | `execute` | takes the steps, and starts the services again after a failure |
//! | `rollout`, `order`, `stage` | update the services |

mod describe;
mod execute;
mod fixed_addresses;
pub mod network;
mod order;
mod outage;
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
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use ipnetwork::Ipv4Network;
use overlay_api::Instance;
use overlay_api::consent::{Consent, RiskKind};
use overlay_docker::DOCKERS_DRIVER;
use overlay_docker::installation::PLAN_LABEL;
use overlay_docker_api::Client;

use crate::dispatch::nodes::Nodes;
use crate::survey::Survey;
use crate::{REACTION_TIMEOUT, connect_across_elections, none_left, risks, test_objects, wait};
use execute::Execution;
use plan::Plan;
pub use plan::migrating_network;
use review::Review;

/// What `swarm migrate` is asked for.
#[derive(Default)]
pub struct Migration {
    /// The networks' names. None stands for all that have the other driver.
    pub networks: Vec<String>,
    /// Their new driver.
    pub driver: String,
    /// The new subnet of a single network, if that changes too.
    pub subnet: Option<Ipv4Network>,
    /// Whether the networks get IPv6.
    pub adds_ipv6: bool,
    /// The image that does the work on the nodes, instead of the default.
    pub image: Option<String>,
    /// Whether to stop the services instead of updating them while they run.
    pub pauses: bool,
    /// Whether to stop after the plan.
    pub is_dry_run: bool,
    /// The risks that the operator accepts.
    pub consent: Consent,
}

impl Migration {
    fn goes_back(&self) -> bool {
        self.driver == DOCKERS_DRIVER
    }
}

/// Migrates networks, or resumes their migration.
///
/// # Errors
/// Names what can't be moved before it changes anything. After a later error the services run, and the migration
/// can be repeated.
pub async fn migrate(socket: &Path, instance: &Instance, migration: &Migration) -> Result<String> {
    let (client, driver) = (&connect_across_elections(socket).await?, &migration.driver);
    if migration.networks.is_empty() && !migration.is_dry_run {
        test_objects::remove(client, None).await?;
    }
    let mut plan = read_between_runs(client, migration).await?;
    let nodes = &Nodes::new(client, instance, migration.image.clone(), plan.job_name()).await?;
    if plan.moves.is_empty() {
        if !migration.is_dry_run {
            execute::move_late_containers(nodes, &plan).await;
        }
        return Ok(match &migration.networks[..] {
            [name] => format!("{name} already has the driver {driver}"),
            _ => format!("the networks already have the driver {driver}"),
        });
    }
    let names = plan.names();
    let locked = plan.moves.iter().filter(|_| !migration.is_dry_run);
    let _locks: Vec<_> = locked.map(|one| lock(one.name())).collect::<Result<_>>()?;
    let attachable = plan.moves.iter().filter(|one| one.wanted.attachable);
    let networks = attachable
        .map(|one| network::destination(one.name(), one.old.as_ref().unwrap_or(&one.wanted)));
    let survey =
        &Survey::take(nodes, plan.nodes.iter(), &plan.services, networks.collect()).await?;
    // Swarm may have given up on a node that the survey has waited for.
    plan.nodes = client.nodes().await?;
    survey.add_to(&mut plan.services);
    let missing_pins = plan.record_homes();
    let mut review = Review::of(nodes, &plan, survey).await?;
    review.risks.extend(missing_pins);
    plan.pauses |= review.needs_pause;
    let addresses = fixed_addresses::risks(&plan, survey).into_iter();
    review
        .risks
        .extend(addresses.map(|text| RiskKind::Addresses.risk(text)));
    review.check_method(nodes, &plan, survey).await?;
    plan.choose_temporary_subnets(review.used)?;
    eprintln!("{}", describe::plan(&plan, survey));
    for warning in review.warnings {
        eprintln!("warning: {warning}");
    }
    risks::refuse_unless_accepted(review.obstacles, &review.risks, &migration.consent)?;
    if migration.is_dry_run {
        return Ok(format!(
            "{names} can move to the driver {driver}; nothing was changed"
        ));
    }
    let execution = Execution {
        nodes,
        plan: &plan,
        survey,
        do_agents_work: review.do_agents_work,
    };
    execution.run().await?;
    Ok(match plan.moves.len() {
        1 => format!(
            "{names} has the driver {driver}; also set that driver in any stack files that create the network"
        ),
        _ => format!(
            "{names} have the driver {driver}; also set that driver in any stack files that create them"
        ),
    })
}

/// Reads the plan, if possible at a moment when no periodic task runs.
async fn read_between_runs<'a>(client: &Client, migration: &'a Migration) -> Result<Plan<'a>> {
    let is_patient = !migration.is_dry_run && !migration.consent.accepts(RiskKind::RepeatedTasks);
    let started = Instant::now();
    wait(client, Duration::MAX, async || {
        let plan = Plan::read(client, migration).await?;
        let waits = is_patient && plan.is_new() && started.elapsed() < REACTION_TIMEOUT;
        let running = service::names(
            plan.services
                .iter()
                .filter(|service| waits && service.is_running_once()),
        );
        Ok(none_left("the end of the tasks of", &running).map(|()| plan))
    })
    .await
}

/// The kernel frees an abstract socket's name when its process ends, in any container with the host's network.
fn lock(network: &str) -> Result<UnixDatagram> {
    let address = SocketAddr::from_abstract_name(format!("{PLAN_LABEL}/{network}"))?;
    UnixDatagram::bind_addr(&address).ok().with_context(|| {
        format!("another command is migrating {network}: wait for it, or interrupt it")
    })
}
