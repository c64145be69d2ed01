//! Services as text.

use overlay_api::ContainerInfo;
use overlay_api::services::{ServiceDetail, ServiceInfo};
use overlay_core::health::HealthCheck;
use overlay_core::model::Ingress;
use overlay_core::text::first_few;

use crate::render::{list, or_dash, table};

/// `service ps`
pub fn tasks(tasks: &[ContainerInfo]) -> String {
    table(
        ["TASK", "IP", "HOST", "READY"],
        tasks.iter().map(|task| {
            let ready = if task.ready { "yes" } else { "no" };
            [
                task.name.clone(),
                list(&task.ips),
                task.host_name.clone(),
                format!("{ready}{}", refusals(&task.refuses)),
            ]
        }),
    )
}

fn refusals(ports: &[u16]) -> String {
    match ports.len() {
        0 => String::new(),
        1 => format!(", refuses port {}", ports[0]),
        _ => format!(", refuses ports {}", first_few(ports, ",")),
    }
}

fn networks(service: &ServiceInfo) -> String {
    let others = service.swarm.iter().flat_map(|swarm| &swarm.other_networks);
    list(&Vec::from_iter(
        [&service.network].into_iter().chain(others),
    ))
}

fn published(service: &ServiceInfo) -> String {
    let Some(swarm) = &service.swarm else {
        return or_dash(list(&service.publish));
    };
    let ports = service.publish.iter().map(|port| {
        let bind = swarm
            .bind
            .iter()
            .find(|(first, _)| *first == port.host_port);
        match (swarm.ingress, bind) {
            (Ingress::Docker, _) => format!("{port} (by Docker)"),
            (Ingress::Overlay, Some((_, at))) if at.is_empty() => format!("{port} (closed)"),
            (Ingress::Overlay, Some((_, at))) => format!("{port} (at {})", list(at)),
            (Ingress::Overlay, None) => port.to_string(),
        }
    });
    or_dash(list(&Vec::from_iter(ports)))
}

/// One service, without its tasks.
pub fn one(service: &ServiceInfo) -> String {
    format!(
        "{}\n  network    {}\n  mode       {}\n  VIP        {}\n  published  {}\n  check      {}\n  balanced   {}{}",
        service.name,
        networks(service),
        service.mode.name(),
        or_dash(list(&service.vips)),
        published(service),
        service.check.as_ref().map_or("-".to_owned(), check),
        service.balancing,
        service
            .swarm
            .as_ref()
            .map_or("", |_| "\n  owner      Docker Swarm"),
    )
}

fn check(check: &HealthCheck) -> String {
    let seconds = |ms: u32| f64::from(ms) / 1000.0;
    format!(
        "{} every {} s, timeout {} s, {} retries",
        check.probe,
        seconds(check.interval_ms),
        seconds(check.timeout_ms),
        check.retries
    )
}

/// Ready tasks and all tasks, such as `2/3`.
fn ready(tasks: &[ContainerInfo]) -> String {
    let ready = tasks.iter().filter(|task| task.ready).count();
    format!("{ready}/{}", tasks.len())
}

/// `service ls`
pub fn rows(services: &[ServiceDetail]) -> String {
    table(
        ["NAME", "NETWORK", "MODE", "VIP", "TASKS", "PUBLISHED"],
        services.iter().map(|ServiceDetail { service, tasks, .. }| {
            [
                service.name.clone(),
                networks(service),
                service.mode.name().to_owned(),
                or_dash(list(&service.vips)),
                ready(tasks),
                published(service),
            ]
        }),
    )
}
