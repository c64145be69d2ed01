//! Finds routes and firewall rules of other programs that stop containers' traffic. Their
//! tables, of nftables and iptables-legacy, are only read.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use anyhow::Result;
use ipnetwork::IpNetwork;
use overlay_api::findings::Code;
use overlay_common::wire::PROTO_TCP;
use overlay_core::model::SubnetAlias;
use overlay_host::{Netlink, Routed};
use overlay_netfilter::firewall::{Connection, Endpoint, Firewall, Nat, Publisher, Route, USERS};
use overlay_netfilter::nftables::Family;

use super::rules::{EgressInterface, Rules, number_of};
use crate::host_firewall::inspect::{ANYWHERE, interface_to, named, outside, with_firewall};
use crate::host_firewall::messages::{culprit, obstacle, unreadable_legacy};
use crate::ifnames::ROUTER_PREFIX;

/// Describes routes that lead away from a network, and chains of other programs that drop its TCP
/// connections whatever their destination is, and their rules that miss the published ports of a task.
///
/// # Errors
/// Returns an error if the kernel can't be queried.
pub async fn find(rules: &Rules) -> Result<Vec<(Code, String)>> {
    let host = Netlink::new()?;
    let mut problems = Vec::new();
    let mut connections = Vec::new();
    for interface in &rules.routers {
        let Some(router) = named(&interface.ifname) else {
            continue;
        };
        for subnet in interface.routes() {
            let source = an_address(rules, subnet);
            if host.look_up_route(source, None).await? != Routed::Through(router.index) {
                let problem = format!(
                    "the host does not route {subnet} to {}: see 'ip route get {source}' and 'ip \
                     rule'",
                    interface.ifname
                );
                problems.push((Code::Firewall, problem));
            }
            let anywhere = match subnet {
                IpNetwork::V4(_) => ANYWHERE.0.into(),
                IpNetwork::V6(_) => ANYWHERE.1.into(),
            };
            let uplink = interface_to(&host, anywhere).await?;
            let (inside, anybody) = (
                container(interface, source),
                Endpoint::any(Family::of(source)),
            );
            if interface.has_egress {
                connections.push(Connection {
                    protocol: PROTO_TCP,
                    input: Some(router.clone()),
                    route: Route::Forward(uplink.clone()),
                    client: inside.clone(),
                    server: anybody.clone(),
                    nat: Nat::Masquerade,
                });
            }
            let mut backends = rules.published.iter().flat_map(|(_, backends)| backends);
            if backends.any(|backend| subnet.contains(backend.ip)) {
                connections.push(Connection {
                    protocol: PROTO_TCP,
                    input: uplink,
                    route: Route::Forward(Some(router.clone())),
                    client: anybody,
                    server: inside,
                    nat: published_at(None),
                });
            }
        }
    }
    if !connections.is_empty() {
        let (published, tasks) = (published_connections(rules), balanced_tasks(rules));
        let check = move |firewall: &mut Firewall| {
            let chains = faulty_chains(firewall, &connections, published)?.into_iter();
            Ok(chains
                .map(|problem| (Code::Firewall, problem))
                .chain(rules_for_tasks(firewall, &tasks)?))
        };
        problems.extend(with_firewall(check).await?);
    }
    Ok(problems)
}

/// Describes the chains that certainly drop one of `connections`. Without any, it describes the rules that
/// let clients reach a published port, but drop the replies to all of them.
fn faulty_chains(
    firewall: &mut Firewall,
    connections: &[Connection],
    published: Vec<Connection>,
) -> io::Result<BTreeSet<String>> {
    let mut problems = BTreeSet::from_iter(firewall.legacy_error.as_ref().map(unreadable_legacy));
    let mut reported = Vec::new();
    for connection in connections {
        for prediction in firewall.predict(connection)? {
            // What users drop in Docker's chain for that purpose is no fault.
            let is_fault = prediction.is_certain && !prediction.passes_through(USERS);
            if is_fault && !reported.contains(&prediction.base) {
                problems.insert(obstacle(connection, &prediction).to_string());
                reported.push(prediction.base);
            }
        }
    }
    if !reported.is_empty() || published.is_empty() || firewall.is_empty() {
        return Ok(problems);
    }
    let outside = outside(None)?;
    for connection in published {
        problems.extend(firewall.dropped_replies(&outside, connection)?.map(|prediction| {
            format!(
                "{} drops the replies of published ports: before it, accept those that come in \
                 on {ROUTER_PREFIX}*",
                culprit(&prediction)
            )
        }));
    }
    Ok(problems)
}

/// The tasks behind services' published ports, each with the address that the firewall sees in its place. One that
/// also publishes a port of its own is left out, because a rule may be meant for that.
fn balanced_tasks(rules: &Rules) -> BTreeMap<IpAddr, IpAddr> {
    let aliases = rules.aliases();
    let real = |ip| SubnetAlias::resolve(&aliases, ip);
    let backends = rules.published.iter().flat_map(|(_, backends)| backends);
    let (own, balanced): (BTreeMap<_, _>, _) = backends
        .map(|it| (real(it.ip), real(it.via)))
        .partition(|(ip, via)| ip == via);
    balanced
        .into_iter()
        .filter(|(ip, _)| !own.contains_key(ip))
        .collect()
}

/// Describes the rules for the address of one of these `tasks`, unless its service's address has a rule too.
fn rules_for_tasks(
    firewall: &mut Firewall,
    tasks: &BTreeMap<IpAddr, IpAddr>,
) -> io::Result<Vec<(Code, String)>> {
    let rules = if tasks.is_empty() {
        Vec::new()
    } else {
        firewall.single_destinations()?
    };
    let named = BTreeSet::from_iter(rules.iter().map(|(_, ip)| *ip));
    let describe = |(rule, task)| {
        let via = tasks.get(&task).filter(|via| !named.contains(via))?;
        let problem = format!(
            "{rule} names the task {task}, but connections to its service's published ports have the address {via} \
             there: add a rule for that address, or use a policy"
        );
        Some((Code::RuleForTask, problem))
    };
    Ok(rules.into_iter().filter_map(describe).collect())
}

/// A connection to each published port, for each IP version that it has a backend of.
fn published_connections(rules: &Rules) -> Vec<Connection> {
    let ports = rules
        .published
        .iter()
        .flat_map(|port| Family::ALL.map(|family| (port, family)));
    let connections = ports.filter_map(|((publish, backends), family)| {
        let backend = backends
            .iter()
            .find(|backend| Family::of(backend.ip) == family)?;
        let router = rules
            .routers
            .iter()
            .find(|router| router.routes().any(|route| route.contains(backend.ip)))?;
        Some(Connection {
            protocol: number_of(publish.protocol),
            input: None,
            route: Route::Forward(Some(named(&router.ifname)?)),
            client: Endpoint::any(family).with_port(Endpoint::CLIENT_PORT),
            server: container(router, backend.via).with_port(backend.port),
            nat: published_at(Some(publish.host_port)),
        })
    });
    connections.collect()
}

fn published_at(port: Option<u16>) -> Nat {
    Nat::Published {
        address: None,
        port,
        by: Publisher::Agent,
    }
}

/// The container that the host reaches under this address.
fn container(router: &EgressInterface, routed: IpAddr) -> Endpoint {
    Endpoint::at(SubnetAlias::resolve(&router.aliases, routed)).with_alias(routed)
}

/// The address of a container in a subnet, or the subnet's first address if none is here.
fn an_address(rules: &Rules, subnet: IpNetwork) -> IpAddr {
    let next = rules.containers.range((subnet.network(), 0)..).next();
    let container = next.map(|(ip, _)| *ip).filter(|ip| subnet.contains(*ip));
    container.or(subnet.iter().nth(1)).unwrap_or(subnet.ip())
}
