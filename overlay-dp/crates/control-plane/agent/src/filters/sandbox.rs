//! The part of the table in a container's own namespace that enforces policies.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use overlay_common::policy::Direction;
use overlay_core::policy::labels::DockerNetwork;
use overlay_core::policy::{DomainPattern, PolicyDirection};
use overlay_netfilter::nftables::Field::{self, Destination, InputName, OutputName, Source};
use overlay_netfilter::nftables::{BaseChain, Family, Hook, Rule, Set, Status, Table, Value};

use super::{Filter, Renderer, not_replies, queries, verdicts};
use crate::nft::{add, label, of};

/// What must be filtered inside a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SandboxFilter {
    /// The port's policies.
    pub filter: Filter,
    /// The container's address in Docker's ingress network, whose traffic passes no hook of the host.
    pub mesh_ip: Option<IpAddr>,
    /// Whether clients in that network are filtered. They aren't if Docker serves the published ports.
    pub filters_mesh_clients: bool,
    /// The addresses that the host takes for other containers' while this one joins the gateway bridge.
    /// Docker may free one of them meanwhile, and give it to this container.
    pub exempted: Vec<IpAddr>,
    /// The container's networks with other drivers, through which it may reach the outside.
    pub foreign: Vec<DockerNetwork>,
    /// The directions in which the policies are enforced for that traffic.
    pub enforced: BTreeSet<PolicyDirection>,
    /// The directions in which that traffic is recorded.
    pub audited: Vec<PolicyDirection>,
    /// The only outside names that the container may look up, unless it may look up any.
    pub allowed_names: Option<BTreeSet<DomainPattern>>,
}

/// Identifies a task's interface in Docker's ingress network.
#[derive(Clone, Copy)]
pub enum Mesh<'a> {
    /// The interface's address. The interface may not exist yet.
    Expected(IpNetwork),
    /// The interface's name.
    Named(&'a str),
}

impl SandboxFilter {
    /// Adds the chains. `mesh` is the interface with [`SandboxFilter::mesh_ip`]. `addresses` are those that
    /// the container has so far, each with its interface.
    pub fn add_to(
        &self,
        table: &mut Table,
        mesh: Option<Mesh<'_>>,
        addresses: &[(String, IpNetwork)],
    ) {
        verdicts::add_to(table, false);
        if let Some(allowed) = &self.allowed_names {
            queries::add_to(table, allowed);
        }
        for direction in Direction::ALL {
            let Some(set) = self.filter.sets.get(direction) else {
                continue;
            };
            let (name, hook, interface, own): (_, _, _, fn(Family) -> Field) = match direction {
                Direction::Ingress => ("received", Hook::Input, InputName, Destination),
                Direction::Egress => ("sent", Hook::Output, OutputName, Source),
            };
            let mut renderer = Renderer {
                direction,
                subnets: &self.filter.subnets,
                ..Renderer::default()
            };
            let mut rules = vec![Rule::new().is(interface, Value::name("lo")).accept()];
            let never_drops = !self.enforced.contains(&direction.into());
            if !self.foreign.is_empty()
                && (!never_drops || self.audited.contains(&direction.into()))
            {
                let (foreign, outside) = (format!("{name}-foreign"), format!("{name}-outside"));
                Renderer {
                    records: true,
                    never_drops,
                    ..renderer
                }
                .add(table, &outside, set);
                add(
                    table,
                    &foreign,
                    None,
                    self.select_outside(direction, &outside),
                );
                // The addresses match before the interfaces exist, and the names match whatever source a socket has.
                let named = addresses.iter().filter(|(_, address)| {
                    self.foreign
                        .iter()
                        .any(|network| network.contains(address.ip()))
                });
                let by_name =
                    named.map(|(ifname, _)| Rule::new().is(interface, Value::name(ifname)));
                let by_address = self.foreign_subnets().map(|subnet| within(own, subnet));
                let filtered = by_name
                    .chain(by_address)
                    .flat_map(|rule| not_replies(direction, &rule));
                rules.extend(filtered.map(|rule| rule.goto(&foreign)));
            }
            for family in Family::ALL
                .into_iter()
                .filter(|_| !self.exempted.is_empty())
            {
                let (chain, key) = (format!("{name}-bridge"), [own(family)]);
                renderer.add(table, &chain, set);
                let exempted = format!("exempted-{}", label(family));
                let rule = of(family, Rule::new()).in_set(&key, &exempted);
                rules.push(rule.is_from_client().jump(&chain));
                let ips = self.exempted.iter().filter(|ip| Family::of(**ip) == family);
                let ips = ips.copied().map(Value::from);
                table.sets.insert(exempted, Set::new(&key, ips));
            }
            let mesh = mesh.filter(|_| direction == Direction::Egress || self.filters_mesh_clients);
            if let Some(on_mesh) = mesh.map(|mesh| mesh.condition(interface)) {
                let chain = format!("{name}-mesh");
                renderer.hides_peers = direction == Direction::Ingress;
                renderer.add(table, &chain, set);
                // Connections to a published port outlive the switch from Docker's ingress.
                let is_older = on_mesh.clone().conntrack(Status::Established);
                rules.push(is_older.conntrack(Status::Dnat).accept());
                rules.extend(not_replies(direction, &on_mesh).map(|rule| rule.jump(&chain)));
            }
            add(table, name, BaseChain::filter(hook, 0), rules);
        }
    }

    /// Whether the table restricts what the container sends on other drivers' networks.
    pub fn restricts_foreign(&self) -> bool {
        !self.foreign.is_empty() && self.enforced.contains(&PolicyDirection::Egress)
    }

    /// The rules that lead to `chain` unless the peer is a container on one of the foreign networks.
    fn select_outside(&self, direction: Direction, chain: &str) -> Vec<Rule> {
        let peer = match direction {
            Direction::Ingress => Source,
            Direction::Egress => Destination,
        };
        let gateways = self.foreign.iter().flat_map(|network| &network.gateways);
        let hosts = gateways.map(|ip| within(peer, (*ip).into()).goto(chain));
        let of_containers = self.foreign.iter().filter(|network| !network.is_lan);
        let containers = of_containers
            .flat_map(|network| &network.subnets)
            .map(|subnet| within(peer, *subnet).accept());
        hosts
            .chain(containers)
            .chain([Rule::new().goto(chain)])
            .collect()
    }

    fn foreign_subnets(&self) -> impl Iterator<Item = IpNetwork> {
        self.foreign
            .iter()
            .flat_map(|network| &network.subnets)
            .copied()
    }
}

fn within(field: fn(Family) -> Field, subnet: IpNetwork) -> Rule {
    let family = Family::of(subnet.ip());
    of(family, Rule::new()).is_within(field(family), subnet.network(), subnet.mask())
}

impl Mesh<'_> {
    fn condition(self, interface: Field) -> Rule {
        match self {
            Mesh::Named(ifname) => Rule::new().is(interface, Value::name(ifname)),
            Mesh::Expected(own) => within(Destination, own),
        }
    }
}
