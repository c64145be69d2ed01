//! The findings about services: the network works, and yet their clients may fail.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use overlay_api::findings::{Code, Finding};
use overlay_core::shell;
use overlay_core::text::first_few;
use overlay_docker::installation::NAME;

use crate::ctx::Ctx;
use crate::ingress;

/// The services whose tasks refuse this host's clients.
pub async fn refusing(ctx: &Ctx) -> Result<Vec<Finding>> {
    let mut all = BTreeMap::<_, (BTreeSet<_>, BTreeSet<_>)>::new();
    for (task, port) in ctx.refusing_tasks().await? {
        let (tasks, ports) = all.entry(task.service.unwrap_or_default()).or_default();
        tasks.insert(task.name);
        ports.insert(port);
    }
    let refusing = all.into_iter().map(|(service, (tasks, ports))| {
        let problem = format!(
            "{} lately refused connections to port {}: see 'overlay-dp service ps {}'",
            first_few(tasks, ", "),
            first_few(ports, ", "),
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
