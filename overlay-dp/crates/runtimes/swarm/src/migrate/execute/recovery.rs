//! Gets the services running again after a step has failed, and says what state each one is in.

use anyhow::Result;
use overlay_docker::DOCKERS_DRIVER;

use super::{Execution, warn};
use crate::migrate::network::{self, temporary_name};
use crate::migrate::rollout::{Failures, Patience};
use crate::migrate::service::{Role as _, is_outage, names};
use crate::migrate::stage::{Hop, Stage};
use crate::work::containers::Phase;

impl Execution<'_> {
    /// Starts the services that a failed migration has left down. Returns where they run, and how to go on.
    pub(super) async fn recover(&self, cause: &anyhow::Error) -> Result<String> {
        let (client, mut hops, mut is_usable) = (self.nodes.client, Vec::new(), true);
        for one in &self.plan.moves {
            let Some(from) = network::find(client, &temporary_name(one.name())).await? else {
                continue;
            };
            let to = network::find(client, one.name()).await?.unwrap_or_default();
            is_usable &= to.driver == DOCKERS_DRIVER || self.do_agents_work && to.id == one.old_id;
            hops.push(Hop::new(one.name(), from, to));
        }
        if hops.is_empty() {
            return Ok(
                "no service is on a temporary network, and the same command resumes it".to_owned(),
            );
        }
        let services = self.read_services(&hops).await?;
        let down = Vec::from_iter(services.iter().filter(|service| service.is_down()));
        // One service that fails is no reason to stop the others.
        if down.len() <= 1 && !is_outage(&services) && !down.iter().any(|one| one.is_stopped()) {
            return Ok(except(
                &names(down),
                "its services run, and the same command resumes it",
            ));
        }
        eprintln!("starting the services again, because the migration has failed: {cause:#}");
        let failures = &mut Failures::new();
        let outcome = if is_usable {
            self.open_gates(&services).await?;
            self.connect_containers(&hops).await;
            self.move_services(&hops, Stage::all(true)[1], Patience::SkipAny, failures)
                .await?;
            warn(self.leave(&hops).await);
            format!("the services run with the driver {}", hops[0].to.driver)
        } else {
            for hop in &mut hops {
                std::mem::swap(&mut hop.from, &mut hop.to);
            }
            self.connect_containers(&hops).await;
            let stages = [Stage::Prepare, Stage::Stop, Stage::Start];
            self.move_services(&hops, &stages, Patience::SkipAny, failures)
                .await?;
            warn(self.move_containers(&hops, Phase::Disconnect).await);
            // A deployment would wait forever on a network behind a gate. The next command creates both again.
            let is_closed = |hop: &&Hop| !hop.from.id.is_empty() && !hop.from.is_allocated();
            for hop in hops.iter().filter(is_closed) {
                warn(network::remove(client, &hop.from).await);
            }
            self.open_gates(&self.read_services(&hops).await?).await?;
            warn(
                self.release_ports(&[], self.nodes.reachable(&self.plan.nodes))
                    .await,
            );
            "the services run on a temporary network of Docker's driver: repeat the command, with \
             either driver in --to, before you deploy them again"
                .to_owned()
        };
        let services = self.read_services(&hops).await?;
        Ok(except(
            &names(services.iter().filter(|service| service.is_down())),
            &outcome,
        ))
    }

    /// Prints one line for each service of the plan, with its tasks and networks.
    pub(super) async fn print_states(&self) -> Result<()> {
        let networks = network::list(self.nodes.client).await?;
        for service in self.read_planned_services().await?.0 {
            let own = networks
                .iter()
                .filter(|network| service.spec().is_on(&network.id));
            let own =
                Vec::from_iter(own.map(|network| format!("{} ({})", network.name, network.driver)));
            let state = if service.has_finished() {
                "has finished".to_owned()
            } else if service.is_stopped() {
                "is stopped".to_owned()
            } else {
                format!(
                    "runs {} of {} tasks",
                    service.running_tasks().count(),
                    service.desired_tasks()
                )
            };
            eprintln!("{} {state}, and is on {}", service.name(), own.join(", "));
        }
        Ok(())
    }
}

fn except(down: &str, outcome: &str) -> String {
    match down {
        "" => outcome.to_owned(),
        _ => format!("except for {down}, {outcome}"),
    }
}
