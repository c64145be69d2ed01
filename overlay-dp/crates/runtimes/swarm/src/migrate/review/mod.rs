//! Finds what would prevent a migration, or what it would change besides the driver.
//!
//! The way to our driver needs everything to work. The way back must stay open when nothing does, so there a fault
//! is only a risk.

mod agents;
mod nodes;

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use ipnetwork::IpNetwork;
use overlay_api::consent::{Risk, RiskKind};
use overlay_core::model::overlap;
use overlay_docker::replacement::{Saved, Workload};
use overlay_docker::{DOCKERS_DRIVER, SWARM_DRIVER};
use overlay_docker_api::{Network, Node, SwarmService};

use super::fixed_addresses::Pool;
use super::network::{has_ipv6, temporary_name};
use super::plan::{Move, Plan};
use super::service::names;
use crate::dispatch::nodes::Nodes;
use crate::risks;
use crate::survey::Survey;

/// The findings.
#[derive(Default)]
pub struct Review {
    /// What prevents the migration, each with its remedy.
    pub obstacles: Vec<String>,
    /// What needs the operator's consent.
    pub risks: Vec<Risk>,
    /// What the operator should know.
    pub warnings: Vec<String>,
    /// The ranges that the temporary subnets must avoid, besides Docker's.
    pub used: Vec<IpNetwork>,
    /// Whether rolling updates can't work, because they start tasks on our networks.
    pub needs_pause: bool,
    /// Whether all agents are known to follow Swarm's changes.
    pub do_agents_work: bool,
}

impl Review {
    /// Once the old networks are gone, only finishing helps, so little is checked then.
    pub async fn of(nodes: &Nodes<'_>, plan: &Plan<'_>, survey: &Survey) -> Result<Self> {
        let (mut review, migration) = (Self::default(), plan.migration);
        for one in &plan.moves {
            review.check_subnet(plan, one);
        }
        if plan.departures().next().is_none() {
            return Ok(review);
        }
        for (one, old) in plan.departures() {
            review.check_network(plan, one, old);
        }
        review.check_services(plan);
        review.check_nodes(nodes, plan, survey);
        review.check_containers(plan, survey);
        review.check_leaks(nodes, plan, survey).await?;
        match review.check_agents(nodes, plan).await {
            Err(error) if migration.goes_back() => {
                (review.needs_pause, review.do_agents_work) = (true, false);
                review.add_risk(RiskKind::Unchecked, format!(
                    "firewalls were not checked, nor whether policies, overlay-dp.bind labels or \
                     encryption would end, because this node's agent can't be queried: {error:#}"
                ));
            }
            result => result.context("can't query this node's agent")?,
        }
        if review.needs_pause
            && migration.consent.accepts(RiskKind::Unchecked)
            && !migration.is_dry_run
        {
            review.add_risk(
                RiskKind::Unchecked,
                "the ports of Docker's driver were not checked, to save time".to_owned(),
            );
        } else if migration.goes_back() {
            review.check_tunnels(nodes, plan, survey).await?;
        }
        if review.needs_pause {
            review.check_pause(plan);
        }
        // Several networks have some findings in common.
        remove_duplicates(&mut review.obstacles);
        remove_duplicates(&mut review.risks);
        remove_duplicates(&mut review.warnings);
        Ok(review)
    }

    /// Adds the findings that depend on the method, which the other checks may have changed.
    pub async fn check_method(
        &mut self,
        nodes: &Nodes<'_>,
        plan: &Plan<'_>,
        survey: &Survey,
    ) -> Result<()> {
        if plan.departures().next().is_none() {
            return Ok(());
        }
        for (one, _) in plan.departures().filter(|_| plan.migration.goes_back()) {
            self.obstacles.extend(lack_of_addresses(plan, one));
        }
        for service in plan
            .services
            .iter()
            .filter(|service| Saved::of(service.spec()).is_none())
        {
            self.risks.extend(service.repetition());
            if service.has_finished() && !service.can_stay_finished(nodes.has_image()) {
                self.add_risk(RiskKind::FinishedTasks, service.describe_lasting_stop());
            }
        }
        let others = risks::of_replacement(nodes.client, &plan.services, survey, plan.method());
        self.risks.extend(others.await?);
        let all = nodes.client.services(&[]).await?;
        self.warnings.extend(describe_unpinned_others(plan, all));
        Ok(())
    }

    fn add_risk(&mut self, kind: RiskKind, text: String) {
        self.risks.push(kind.risk(text));
    }

    /// Reports something that keeps tasks from starting on our networks.
    fn report_fault(&mut self, plan: &Plan, fault: &str, remedy: &str) {
        if plan.migration.goes_back() {
            self.needs_pause = true;
            self.add_risk(RiskKind::Faults, fault.to_owned());
        } else {
            self.obstacles.push(format!("{fault}: {remedy}"));
        }
    }

    fn check_pause(&mut self, plan: &Plan) {
        if !plan.pauses {
            self.add_risk(
                RiskKind::Faults,
                "rolling updates can't work now, so all services stop once, as with --pause"
                    .to_owned(),
            );
        }
        for service in plan.services.iter().filter(|_| !self.do_agents_work) {
            if let Some(other) = plan.remaining_networks(service).next() {
                self.obstacles.push(format!(
                    "service '{}' could not start again without agents, because it is also on {}: \
                     name that network too, or use --all",
                    service.name(),
                    other.name
                ));
            }
        }
    }

    fn check_subnet(&mut self, plan: &Plan, one: &Move) {
        let Some(subnet) = plan
            .migration
            .subnet
            .filter(|_| plan.migration.networks == [one.name()])
        else {
            return;
        };
        if (subnet.size() as usize) < plan.addresses(one) {
            self.obstacles.push(format!(
                "the services may need {} addresses: choose a larger subnet than {subnet}",
                plan.addresses(one)
            ));
        }
        for other in plan
            .networks
            .iter()
            .filter(|other| other.name != one.name())
        {
            if other.subnets().any(|other| overlap(other, subnet.into())) {
                self.obstacles.push(format!(
                    "{subnet} overlaps the network {}: choose another subnet",
                    other.name
                ));
            }
        }
        let ip = subnet.ip();
        if matches!(ip.octets()[0], 0 | 127 | 224..) || ip.is_link_local() {
            self.obstacles
                .push(format!("{subnet} is reserved: choose a private subnet"));
        }
    }

    fn check_network(&mut self, plan: &Plan, one: &Move, old: &Network) {
        let (name, is_dockers) = (&old.name, old.driver == DOCKERS_DRIVER);
        let features = [
            (
                !is_dockers && old.driver != SWARM_DRIVER,
                "is not an overlay network",
            ),
            (old.ingress, "is Swarm's ingress network"),
            (
                is_dockers && one.wanted.ipam.config.len() > 1,
                "has several subnets",
            ),
            (
                !old.config_from.network.is_empty(),
                "was created with --config-from",
            ),
        ];
        for (_, what) in features.iter().filter(|(applies, _)| *applies) {
            self.obstacles
                .push(format!("{name} {what}, so it can't be migrated"));
        }
        if is_dockers && old.enable_ipv6 && plan.is_new() && !plan.migration.adds_ipv6 {
            self.obstacles.push(format!(
                "{name} has IPv6, and would get another IPv6 subnet, without AAAA records: add --ipv6 \
                 to accept that"
            ));
        }
        let is_inside = |node: &&Node| {
            one.subnet()
                .zip(node.address)
                .is_some_and(|(subnet, ip)| subnet.contains(ip))
        };
        if let Some(node) = plan
            .nodes
            .iter()
            .find(is_inside)
            .filter(|_| plan.migration.goes_back())
        {
            self.warnings.push(format!(
                "the subnet of {name} contains the address of {}, and Docker's driver may not reach a \
                 task there that gets the same address: --subnet avoids that",
                node.name
            ));
        }
        if plan.migration.goes_back() && has_ipv6(old) {
            self.warnings.push(format!(
                "with Docker's driver, {name} has no IPv6, and serves no IPv6 clients"
            ));
        }
    }

    fn check_services(&mut self, plan: &Plan) {
        for service in &plan.services {
            let saved = Saved::of(service.spec());
            // A service that is prepared has passed these checks, and a scheduler may have started its task since.
            if saved.is_none() {
                self.obstacles.extend(service.obstacle(&plan.nodes));
            }
            if let Some(failure) = service.failure()
                && (plan.is_new() || plan.migration.goes_back() && !plan.pauses)
            {
                self.report_fault(
                    plan,
                    &failure,
                    "repair it, scale it down, or remove it first",
                );
            }
            if let Some(Saved { network, .. }) = saved
                && plan.moves.iter().all(|one| one.name() != network)
                && plan
                    .networks
                    .iter()
                    .any(|other| other.name == temporary_name(&network))
            {
                self.obstacles.push(format!(
                    "service '{}' is in the migration of {network}: finish that first",
                    service.name()
                ));
            }
        }
    }
}

/// Swarm prefers the node with the fewest tasks, so a service that has always returned to its data may no longer do so.
pub(super) fn describe_unpinned_others(plan: &Plan, all: Vec<SwarmService>) -> Option<String> {
    let moving = BTreeSet::from_iter(plan.services.iter().map(Workload::name));
    let mut others = Vec::from_iter(all.into_iter().map(|service| Workload {
        service,
        ..Workload::default()
    }));
    others.retain(|other| {
        !moving.contains(other.name())
            && other.desired_tasks() > 0
            && !other.is_periodic()
            && other.local_mounts().next().is_some()
            && !other.is_pinned(&plan.nodes)
    });
    (!others.is_empty() && !moving.is_empty()).then(|| {
        format!(
            "these services don't move, but have local data and aren't pinned: {}; the migration changes \
             the nodes' load, so Swarm may choose another node when one of their tasks fails: give them \
             placement constraints",
            names(&others)
        )
    })
}

/// Docker's driver takes an address for each node, and ours doesn't.
pub(super) fn lack_of_addresses(plan: &Plan, one: &Move) -> Option<String> {
    let pool = Pool::of(&one.wanted)?;
    let needed = plan.addresses_with_dockers_driver(one);
    let (range, usable) = (pool.range, pool.addresses().take(needed).count());
    (needed > usable).then(|| {
        format!(
            "Docker's driver needs {needed} addresses in {}, including one for each node, and {range} \
             has {usable}: move that network alone with a larger --subnet, and set the same in the \
             stack file",
            one.name()
        )
    })
}

fn remove_duplicates<T: Clone + Ord>(findings: &mut Vec<T>) {
    let mut seen = BTreeSet::new();
    findings.retain(|finding| seen.insert(finding.clone()));
}
