//! The findings about services: the network works, and yet their clients may fail.

use std::collections::BTreeSet;

use anyhow::Result;
use overlay_api::findings::{Code, Finding};
use overlay_core::shell;
use overlay_docker::installation::NAME;

use crate::ctx::Ctx;
use crate::ingress;

/// The services whose tasks refuse this host's clients.
pub async fn refusing(ctx: &Ctx) -> Result<Vec<Finding>> {
    let refusing = ctx
        .refusing_tasks()
        .await?
        .into_iter()
        .filter_map(|(task, port)| Some((task.service?, port)));
    let refusing = BTreeSet::from_iter(refusing).into_iter().map(|(service, port)| {
        let problem = format!(
            "tasks have lately refused connections to port {port}: see 'overlay-dp service ps {}'",
            shell::quote(&service)
        );
        Finding::new(Code::ServiceRefuses, format!("service {service}"), problem)
    });
    Ok(refusing.collect())
}

/// The published ports that a firewall no longer covers.
pub async fn opened_ports(ctx: &Ctx) -> Vec<Finding> {
    let opened = ingress::opened_ports(ctx).await.into_iter();
    opened
        .map(|problem| Finding::new(Code::PortOpened, "Swarm", problem))
        .collect()
}

/// On a manager of Swarm, the users' services that lack tasks.
pub async fn missing_tasks(ctx: &Ctx) -> Vec<Finding> {
    let all = ctx.task_counts().await.into_iter();
    all.filter(|(name, tasks)| name != NAME && tasks.running_tasks < tasks.desired_tasks)
        .map(|(name, tasks)| {
            let problem = format!(
                "{} of its {} tasks run: see 'docker service ps --no-trunc {}'",
                tasks.running_tasks,
                tasks.desired_tasks,
                shell::quote(&name)
            );
            Finding::new(Code::TasksMissing, format!("service {name}"), problem)
        })
        .collect()
}
