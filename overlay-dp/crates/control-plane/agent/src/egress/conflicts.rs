//! Checks that no port of the host is published twice, for containers or services.

use anyhow::{Result, bail};
use overlay_api::Publish;
use overlay_core::cluster_state::ClusterState;
use overlay_core::model::{Host, PortCount, Protocol, ServicePort};

use super::bound::check_unused;
use crate::local::{ContainerPort, LocalState, Lookup, check_may_publish};

/// Checks that a container may publish its ports: no other container or service has one of them.
pub fn check_container(
    port: &ContainerPort,
    local: &LocalState,
    state: &ClusterState,
) -> Result<()> {
    if let Some(network) = state.network(port.endpoint.vni) {
        check_may_publish(network, &port.publish)?;
    }
    check_distinct(&port.publish)?;
    for publish in &port.publish {
        let mut containers = containers_with(publish, local);
        if let Some((other, number)) = containers.find(|(it, _)| it.ifindex() != port.ifindex()) {
            let by = format!("for container '{}'", other.endpoint.name);
            return Err(taken(number, publish, &by));
        }
        if let Some((name, number)) = services_with(publish, local, state).next() {
            let by = format!("on every host for service '{name}'");
            return Err(taken(number, publish, &by));
        }
    }
    Ok(())
}

/// Checks that no container of this host has a service's port.
pub fn check_service(publish: &Publish, local: &LocalState) -> Result<()> {
    let Some((port, number)) = containers_with(publish, local).next() else {
        return Ok(());
    };
    let by = format!("for container '{}' of this host", port.endpoint.name);
    Err(taken(number, publish, &by))
}

/// Checks that the host `me` could publish these ports for a service, which need not exist yet.
pub fn check_new_ports(
    service: &str,
    ports: &[ServicePort],
    me: &Host,
    local: &LocalState,
    state: &ClusterState,
) -> Result<()> {
    let own = state.service(service).map_or(&[][..], |it| &it.publish);
    for publish in ports.iter().copied().map(Publish::from) {
        check_service(&publish, local)?;
        let mut services = services_with(&publish, local, state);
        if let Some((name, number)) = services.find(|(name, _)| *name != service) {
            return Err(taken(number, &publish, &format!("for service '{name}'")));
        }
        let has_first =
            |it: &ServicePort| Publish::from(*it).conflict(&publish) == Some(publish.host_port);
        check_unused(&publish, own.iter().any(has_first), me)?;
    }
    Ok(())
}

/// Whether a service, or a container of this host, publishes a TCP port.
pub fn is_tcp_published(port: u16, local: &LocalState, state: &ClusterState) -> bool {
    let publish = Publish::from(ServicePort {
        host_port: port,
        port,
        protocol: Protocol::Tcp,
        count: PortCount::default(),
    });
    containers_with(&publish, local).next().is_some()
        || services_with(&publish, local, state).next().is_some()
}

/// Docker sends a range as thousands of single ports, so this must not compare all pairs.
fn check_distinct(ports: &[Publish]) -> Result<()> {
    let mut sorted: Vec<&Publish> = ports.iter().collect();
    sorted.sort_by_key(|it| it.host_port);
    let mut earlier: Vec<&Publish> = Vec::new();
    for publish in sorted {
        earlier.retain(|it| it.host_ports().last >= publish.host_port);
        if let Some(again) = earlier.iter().find(|it| it.conflict(publish).is_some()) {
            bail!("{publish} and {again} use the same port of the host: publish it once");
        }
        earlier.push(publish);
    }
    Ok(())
}

/// The containers that have one of these ports, each with that port.
fn containers_with<'a>(
    publish: &'a Publish,
    local: &'a LocalState,
) -> impl Iterator<Item = (&'a ContainerPort, u16)> {
    let single = Lookup::HostPort(publish.protocol, publish.host_port);
    let candidates: Vec<&ContainerPort> = match publish.is_range() {
        true => local.containers().collect(),
        false => (local.find(&single).chain(local.find(&Lookup::HostRanges))).collect(),
    };
    candidates.into_iter().filter_map(|port| {
        let number = port.publish.iter().find_map(|it| it.conflict(publish))?;
        Some((port, number))
    })
}

/// The names of the services that have one of these ports, each with that port. Those of Swarm only count
/// if this host serves them.
fn services_with<'a>(
    publish: &Publish,
    local: &'a LocalState,
    state: &'a ClusterState,
) -> impl Iterator<Item = (&'a str, u16)> + use<'a> {
    let wanted = publish.clone();
    let services = state.services();
    let services = services.filter(|it| it.swarm.is_none() || local.router(it.vni).is_some());
    services.filter_map(move |service| {
        let mut ports = service.publish.iter().copied().map(Publish::from);
        let number = ports.find_map(|it| it.conflict(&wanted))?;
        Some((service.name.as_str(), number))
    })
}

fn taken(port: u16, publish: &Publish, by: &str) -> anyhow::Error {
    let protocol = publish.protocol.name();
    anyhow::anyhow!("port {port}/{protocol} is already published {by}: choose another one")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_publishes_each_port_once() {
        let check = |text: &str| {
            let ports: Vec<Publish> = text.split(' ').map(|it| it.parse().unwrap()).collect();
            check_distinct(&ports)
        };
        assert!(check("21:21 10-20:10-20 10-20:10-20/udp 9:9").is_ok());
        assert!(check("20:1 15:1/udp 10-20:10-20").is_err());
        assert!(check("80:1 80:2").is_err());
    }
}
