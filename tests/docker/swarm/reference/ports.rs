//! Compares the tasks to which published ports lead.

use std::collections::BTreeSet;

use anyhow::Result;

use super::deployment::Deployment;
use super::exceptions::MOVED_PORT;
use super::plan::Step;
use super::report::Comparison;
use super::spec::Progress;
use super::tasks::{Label, Path};

/// Compares each port on each of our nodes with Docker's ingress network.
pub fn compare(
    ours: &Deployment,
    reference: &Deployment,
    step: &Step,
    comparison: &mut Comparison,
) -> Result<()> {
    for port in ours.plan.ports {
        let dockers = ingress_targets(reference, port)?;
        let mut expected = dockers.clone();
        if let Some(owner) = step.port_owners.get(&port) {
            expected.retain(|(task, _)| ours.plan.specs[task.revision as usize].service == *owner);
        }
        if expected != dockers {
            comparison.exceptions.insert(MOVED_PORT);
        }
        for path in paths(ours, port) {
            let reached = path.sample(&ours.tasks, expected.len())?;
            if reached.targets != expected || (reached.has_failed && !expected.is_empty()) {
                comparison.differences.insert(
                    format!("port {}", path.to),
                    format!(
                        "expected {expected:?}\n    ours: {reached:?}\n    reference: {dockers:?}"
                    ),
                );
            }
        }
    }
    Ok(())
}

/// Describes a connection that is wrong at any moment of an update: its task lacks the port, has
/// another target, or has never been healthy.
pub fn find_misdirected(ours: &Deployment) -> Result<Option<String>> {
    for path in ours.plan.ports.iter().flat_map(|port| paths(ours, *port)) {
        if let Some((task, target)) = path.connect(&ours.tasks)? {
            let spec = &ours.plan.specs[task.revision as usize];
            if spec.ports.get(&path.to.port()) != Some(&target)
                || spec.progress == Progress::Unhealthy
            {
                return Ok(Some(format!(
                    "{} has led to port {target} of {task:?}",
                    path.to
                )));
            }
        }
    }
    Ok(None)
}

fn paths<'a>(ours: &'a Deployment, port: u16) -> impl Iterator<Item = Path<'a>> {
    ours.swarm.nodes.iter().map(move |node| Path {
        from: &ours.swarm.outside,
        to: (node.ip, port).into(),
        holder: Some("outside"),
    })
}

/// Connects to each ready task as Docker's balancer would. Docker's rules in the task redirect the
/// published port to the target.
fn ingress_targets(reference: &Deployment, port: u16) -> Result<BTreeSet<(Label, u16)>> {
    let mut targets = BTreeSet::new();
    for task in reference.tasks.values().filter(|task| task.is_ready()) {
        if let Some(ip) = task.addresses.get("ingress") {
            let path = Path {
                from: &reference.swarm.nodes[task.node].ingress()?,
                to: (*ip, port).into(),
                holder: Some("the reference's ingress"),
            };
            targets.extend(path.connect(&reference.tasks)?);
        }
    }
    Ok(targets)
}
