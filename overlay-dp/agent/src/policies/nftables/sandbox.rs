//! The part of the table in a container's own namespace that enforces policies.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use overlay_common::policy::Direction;
use overlay_netfilter::nftables::Field::{self, Destination, InputName, OutputName, Source};
use overlay_netfilter::nftables::{BaseChain, Family, Hook, Rule, Set, Status, Table, Value};

use super::{Filter, Renderer, verdicts};
use crate::nft::{add, label, of};

/// What must be filtered inside a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SandboxFilter {
    /// The port's policies.
    pub filter: Filter,
    /// The container's address in Docker's ingress network, whose traffic passes no hook of the host.
    pub mesh_ip: Option<IpAddr>,
    /// The addresses that the host takes for other containers' while this one joins the gateway bridge.
    /// Docker may free one of them meanwhile, and give it to this container.
    pub exempted: Vec<IpAddr>,
}

/// Identifies a task's interface in Docker's ingress network.
#[derive(Clone, Copy)]
pub enum Mesh<'a> {
    /// It may not exist yet, and will have this address.
    Expected(IpNetwork),
    /// It has this name.
    Named(&'a str),
}

impl SandboxFilter {
    /// Adds the chains. `mesh` is the interface with [`SandboxFilter::mesh_ip`].
    pub fn add_to(&self, table: &mut Table, mesh: Option<Mesh<'_>>) {
        verdicts::add_to(table, false);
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
            if let Some(on_mesh) = mesh.map(|mesh| mesh.condition(interface)) {
                let chain = format!("{name}-mesh");
                renderer.hides_peers = direction == Direction::Ingress;
                renderer.add(table, &chain, set);
                // Connections to a published port outlive the switch from Docker's ingress.
                let is_older = on_mesh.clone().conntrack(Status::Established);
                rules.push(is_older.conntrack(Status::Dnat).accept());
                rules.push(on_mesh.is_from_client().jump(&chain));
            }
            add(table, name, BaseChain::filter(hook, 0), rules);
        }
    }
}

impl Mesh<'_> {
    fn condition(self, interface: Field) -> Rule {
        match self {
            Mesh::Named(ifname) => Rule::new().is(interface, Value::name(ifname)),
            Mesh::Expected(own) => {
                let family = Family::of(own.ip());
                of(family, Rule::new()).is_within(Destination(family), own.network(), own.mask())
            }
        }
    }
}
