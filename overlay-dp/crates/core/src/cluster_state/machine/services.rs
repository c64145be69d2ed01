//! Commands that create, update and remove services.

use std::net::IpAddr;

use super::grants::{exhausted, refuse_floating, taken};
use super::networks;
use crate::cluster_state::pool::Pool;
use crate::cluster_state::{
    Change, ClusterState, MAX_PUBLISHED, MAX_SERVICES, Refusal, ServiceSpec, ServiceUpdate,
};
use crate::format::Only;
use crate::health::CheckUpdate;
use crate::model::{
    Balancing, EndpointMode, FormerPorts, HostId, Network, Service, ServicePort, SwarmService, Vni,
    check_name,
};

/// Creates the service for a spec.
pub(super) fn create(
    state: &ClusterState,
    spec: &ServiceSpec,
    from: Option<HostId>,
    changes: &mut Vec<Change>,
) -> Result<Service, Refusal> {
    check_name(&spec.name)?;
    if state.service(&spec.name).is_some() {
        return Err(Refusal::ServiceExists(spec.name.clone()));
    }
    if state.services().count() >= MAX_SERVICES || spec.publish.len() > MAX_PUBLISHED {
        return Err(Refusal::TooManyServices);
    }
    let network = networks::named(state, &spec.network)?;
    check_ports(state, &spec.name, network, &spec.publish)?;
    spec.check.as_ref().map_or(Ok(()), |check| check.check())?;
    let service = Service {
        name: spec.name.clone(),
        vni: network.vni,
        publish: spec.publish.clone(),
        check: spec.check.clone(),
        balancing: spec.balancing,
        swarm: None,
        vip: match (spec.mode, spec.ip) {
            (EndpointMode::Vip, ip) => Some(vip(state, network.vni, ip, from)?),
            (EndpointMode::Dnsrr, None) => None,
            (EndpointMode::Dnsrr, Some(ip)) => return Err(Refusal::NoVip(ip)),
        },
    };
    changes.push(Change::ServiceSet(service.clone()));
    Ok(service)
}

/// Creates or replaces the copy of a service of Docker Swarm.
pub(super) fn set_swarm(
    state: &ClusterState,
    service: &Service,
    changes: &mut Vec<Change>,
) -> Result<(), Refusal> {
    let Service { name, vni, .. } = service;
    check_name(name)?;
    let network = state.network(*vni).ok_or(Refusal::NoVni(*vni))?;
    let swarm = service.swarm.as_ref();
    let swarm =
        swarm.filter(|_| network.is_swarm() && service.vip.is_none() && service.check.is_none());
    let swarm = swarm.ok_or_else(|| Refusal::NotSwarm(network.name.clone(), Only))?;
    let old = state.find_service(name);
    if let Some(other) = old.filter(|it| it.swarm.is_none() || it.name != *name) {
        return Err(Refusal::ServiceExists(other.name.clone()));
    }
    let is_full = old.is_none() && state.services.len() >= MAX_SERVICES;
    if is_full || service.publish.len().max(swarm.bind.len()) > MAX_PUBLISHED {
        return Err(Refusal::TooManyServices);
    }
    let mut counts = swarm
        .bind
        .values()
        .map(Vec::len)
        .chain([swarm.vips.len(), swarm.aliases.len()]);
    if counts.any(|count| count > SwarmService::MAX_ADDRESSES) {
        return Err(Refusal::TooManyServiceAddresses(Only));
    }
    swarm
        .aliases
        .iter()
        .try_for_each(|(_, alias)| check_name(alias))?;
    swarm.check.as_ref().map_or(Ok(()), |check| check.check())?;
    let id_fits = |id: &String| id.len() <= SwarmService::MAX_ID_LEN;
    let version_fits = |former: &FormerPorts| {
        former.publish.len() <= MAX_PUBLISHED
            && former.tasks.len() <= FormerPorts::MAX_TASKS
            && former.tasks.values().all(id_fits)
    };
    let fits = swarm.policies.fits()
        && swarm.id.iter().all(id_fits)
        && swarm.former.len() <= FormerPorts::MAX_VERSIONS
        && swarm.former.iter().all(version_fits);
    if !fits {
        return Err(Refusal::TooLong);
    }
    check_ports(state, name, network, &service.publish)?;
    changes.extend((old != Some(service)).then(|| Change::ServiceSet(service.clone())));
    Ok(())
}

/// Applies a user's changes to a service.
pub(super) fn update(
    state: &ClusterState,
    name: &str,
    update: &ServiceUpdate,
    changes: &mut Vec<Change>,
) -> Result<Service, Refusal> {
    let old = state.service(name);
    let old = old.ok_or_else(|| Refusal::NoService(name.to_owned()))?;
    let network = state.network(old.vni).ok_or(Refusal::NoVni(old.vni))?;
    let publish = updated_ports(old, update)?;
    check_ports(state, name, network, &publish)?;
    let kept = old.check.as_ref().filter(|_| !update.no_check);
    let check = update.check.apply(kept);
    match &check {
        Some(check) => check.check()?,
        None if update.check == CheckUpdate::default() => {}
        None => return Err(Refusal::NoCheck(name.to_owned(), Only)),
    }
    let service = Service {
        publish,
        check,
        balancing: Balancing {
            sticky: update.sticky.unwrap_or(old.balancing.sticky),
            prefer_local: update.prefer_local.unwrap_or(old.balancing.prefer_local),
            hold: update.hold.or(old.balancing.hold),
            ..old.balancing
        },
        ..old.clone()
    };
    if service != *old {
        changes.push(Change::ServiceSet(service.clone()));
    }
    Ok(service)
}

fn updated_ports(old: &Service, update: &ServiceUpdate) -> Result<Vec<ServicePort>, Refusal> {
    let mut ports = old.publish.clone();
    for selector in &update.publish_rm {
        if !old.publish.iter().any(|port| selector.matches(port)) {
            return Err(Refusal::NotPublished {
                service: old.name.clone(),
                port: *selector,
                since: Only,
            });
        }
        ports.retain(|port| !selector.matches(port));
    }
    for port in &update.publish_add {
        if !ports.contains(port) {
            ports.push(*port);
        }
        if ports.len() > MAX_PUBLISHED {
            return Err(Refusal::TooManyServices);
        }
    }
    Ok(ports)
}

pub(super) fn remove(
    state: &ClusterState,
    name: &str,
    changes: &mut Vec<Change>,
) -> Result<(), Refusal> {
    if state.service(name).is_none() {
        return Err(Refusal::NoService(name.to_owned()));
    }
    changes.push(Change::ServiceGone(name.to_owned()));
    Ok(())
}

/// Checks that the service `name` may publish these ports, in place of those that it has.
fn check_ports(
    state: &ClusterState,
    name: &str,
    network: &Network,
    ports: &[ServicePort],
) -> Result<(), Refusal> {
    if network.internal && !ports.is_empty() {
        return Err(Refusal::Internal(network.name.clone()));
    }
    for (index, wanted) in ports.iter().enumerate() {
        if wanted.host_port == 0 || wanted.port == 0 {
            return Err(Refusal::PortZero);
        }
        if !wanted.is_valid() {
            return Err(Refusal::PortRange(Only));
        }
        let others = state.services().filter(|other| other.name != name);
        let others = others.map(|other| (other.name.as_str(), other.publish.as_slice()));
        for (service, taken) in others.chain([(name, &ports[..index])]) {
            if let Some(port) = taken.iter().find_map(|it| it.conflict(wanted)) {
                return Err(Refusal::Published {
                    port,
                    protocol: wanted.protocol,
                    service: service.to_owned(),
                });
            }
        }
    }
    Ok(())
}

/// Returns the offset for a new service's VIP: that of `ip`, or the lowest free one. `ip` must be
/// free or granted to the host `from`, which gives it to the service.
fn vip(
    state: &ClusterState,
    vni: Vni,
    ip: Option<IpAddr>,
    from: Option<HostId>,
) -> Result<u32, Refusal> {
    let pool = state.pools.get(&vni).ok_or(Refusal::NoVni(vni))?;
    let Some(ip) = ip else {
        let lowest = pool.lowest(1).first().map(|range| range.first);
        return lowest.ok_or_else(|| exhausted(state, pool));
    };
    let offset = offset_of(state, pool, ip)?;
    refuse_floating(state, pool, offset, ip)?;
    match pool.grant_at(offset) {
        None => Ok(offset),
        Some(grant) if Some(grant.host) == from => Ok(offset),
        Some(grant) => Err(taken(state, pool, "address", ip, grant.host)),
    }
}

/// Returns the offset of a requested address. Refuses gateways, VIPs, and addresses that endpoints
/// can't have, but not those that are granted to a host.
pub(super) fn offset_of(state: &ClusterState, pool: &Pool, ip: IpAddr) -> Result<u32, Refusal> {
    let network = &pool.network;
    if network.gateways().any(|gateway| gateway == ip) {
        return Err(Refusal::GatewayWanted(ip));
    }
    let offset = network.offset_of(ip);
    let usable = offset.filter(|offset| pool.is_usable(*offset));
    let offset = usable.ok_or_else(|| Refusal::address(ip, network))?;
    match state.vip_at(network.vni, offset) {
        None => Ok(offset),
        Some(service) => Err(Refusal::OfService {
            ip,
            service: service.name.clone(),
        }),
    }
}
