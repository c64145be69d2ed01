//! Binds the addresses on Docker's gateway bridge to the bridge's ports.
//!
//! The [filters](crate::filters::bridge) identify a container by its address, which it can forge with `CAP_NET_RAW`. It can't
//! choose its port. Only a table of the family `bridge` sees ports, so this is a second table with the same name.
//! Its rules match names, because a saved ruleset with indexes wouldn't load after a reboot.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};

use anyhow::{Context as _, Result};
use nix::net::if_::{if_nameindex, if_nametoindex};
use overlay_api::NetnsSpec;
use overlay_common::policy::Direction;
use overlay_common::wire::{
    ETH_P_8021AD, ETH_P_8021Q, ETH_P_ARP, ETH_P_IP, ETH_P_IPV6, PROTO_ICMPV6,
};
use overlay_host::Netlink;
use overlay_netfilter::nftables::Field::{
    self, EtherType, InputName, OutputName, Protocol, Source,
};
use overlay_netfilter::nftables::{BaseChain, Family, Hook, Nftables, Rule, Set, Table, Value};
use tokio::runtime::Handle;

use super::reconcile::table_difference;
use crate::filters::bridge::{BridgeFilter, BridgeFilters};
use crate::local::{BridgeIps, open_netns, unless_gone};
use crate::nft::{add, label};

/// 802.1Q and 802.1ad. The IP hooks never see a frame with such a tag, but its receiver accepts it if the VLAN is 0.
const VLAN_TAGS: [u16; 2] = [ETH_P_8021Q, ETH_P_8021AD];
/// The keys of sets of ports. `nft` can't list a set of single names.
const SENDER: [Field; 2] = [InputName, InputName];
const RECEIVER: [Field; 2] = [OutputName, OutputName];

/// Owns the table. Its methods block the thread.
#[derive(Default)]
pub struct BridgePorts {
    filters: BridgeFilters,
    /// The port of each container whose address is known, by the key of its filter.
    ports: BTreeMap<u32, String>,
    /// For each joining container, the interfaces that are older than its port.
    older: BTreeMap<u32, BTreeSet<String>>,
    /// What the kernel has, if that is known. An empty table stands for none.
    loaded: Option<Table>,
}

impl BridgePorts {
    /// Makes the kernel's table match, after a change to new `filters`, or if it `must_check` the table.
    ///
    /// # Errors
    /// Fails if a port can't be looked up, or if the kernel refuses. The next call tries again.
    pub fn apply(
        &mut self,
        (nftables, name): (&mut Nftables, &str),
        host: &Netlink,
        filters: Option<&BridgeFilters>,
        must_check: bool,
    ) -> Result<()> {
        if let Some(filters) = filters {
            self.filters.clone_from(filters);
        } else if self.loaded.is_some() && !must_check {
            return Ok(());
        }
        let before = self.loaded.take();
        self.find_ports(host)?;
        let table = self.build();
        let loaded = nftables.for_bridges(|nftables| match before {
            Some(before) if before == table && !must_check => Ok(()),
            _ if table.chains.is_empty() => nftables.remove(name),
            Some(before) if !must_check && nftables.update(name, &before, &table).is_ok() => Ok(()),
            _ if table_difference(nftables, name, &table).is_none() => Ok(()),
            _ => nftables.replace(name, &table),
        });
        loaded.with_context(|| {
            format!("can't load nftables table bridge {name}, which needs CONFIG_NF_TABLES_BRIDGE")
        })?;
        self.loaded = Some(table);
        Ok(())
    }

    /// The table that the kernel should have, if any.
    pub fn table(&self) -> Option<Table> {
        self.loaded.clone().filter(|table| !table.chains.is_empty())
    }

    fn find_ports(&mut self, host: &Netlink) -> Result<()> {
        let (mut ports, mut older) = (BTreeMap::new(), BTreeMap::new());
        for (key, bridged) in &self.filters {
            let BridgeFilter {
                bridge,
                filter,
                netns,
            } = bridged;
            let is_enforced = Direction::ALL.into_iter().any(|way| filter.enforces(way));
            match &bridge.ips {
                BridgeIps::Known(ips) if !ips.is_empty() && is_enforced => {
                    let known = self.ports.get(key).cloned();
                    let port = match known.filter(|name| if_nametoindex(name.as_str()).is_ok()) {
                        None => find_port(host, netns.as_ref(), &bridge.ifname)?,
                        known => known,
                    };
                    ports.extend(port.map(|name| (*key, name)));
                }
                BridgeIps::NoneOf(_) if filter.enforces(Direction::Egress) => {
                    let names = self.older.get(key).cloned();
                    older.insert(*key, names.map_or_else(interface_names, Ok)?);
                }
                _ => {}
            }
        }
        (self.ports, self.older) = (ports, older);
        Ok(())
    }

    fn build(&self) -> Table {
        let mut table = Table::default();
        if self.ports.is_empty() && self.older.is_empty() {
            return table;
        }
        let ports = |direction| {
            let all = self
                .ports
                .iter()
                .map(|(key, port)| (&self.filters[key], port));
            all.filter(move |(bridged, _)| bridged.filter.enforces(direction))
        };
        let mut rules = vec![of_type(ETH_P_ARP).accept()];
        for family in Family::ALL {
            let (name, key) = (
                format!("own-{}", label(family)),
                [InputName, Source(family)],
            );
            let own = ports(Direction::Egress).flat_map(|(filter, port)| {
                let ips = addresses(filter).filter(|ip| Family::of(*ip) == family);
                ips.map(|ip| Value::concat([Value::name(port), ip.into()]))
            });
            rules.push(of_family(family).in_set(&key, &name).accept());
            table.sets.insert(name, Set::new(&key, own));
        }
        // Neighbour discovery and MLD.
        let [link_local, mask] =
            [0xfe80, 0xffc0].map(|first| Ipv6Addr::new(first, 0, 0, 0, 0, 0, 0, 0));
        rules.extend([
            of_family(Family::Ipv6)
                .is_within(Source(Family::Ipv6), link_local.into(), mask.into())
                .is(Protocol, Value::protocol(PROTO_ICMPV6))
                .accept(),
            Rule::new().in_set(&SENDER, "senders").count().discard(),
        ]);
        rules.extend(self.restrict_new_ports(&mut table));
        for (name, direction) in [
            ("senders", Direction::Egress),
            ("receivers", Direction::Ingress),
        ] {
            let set = set_of_ports(ports(direction).map(|(_, port)| port));
            table.sets.insert(name.to_owned(), set);
        }
        let tagged = VLAN_TAGS.map(|tag| of_type(tag).in_set(&RECEIVER, "receivers").discard());
        // Both come before the IP hooks that br_netfilter calls.
        let base = |hook| BaseChain::filter(hook, -200);
        add(&mut table, "from-port", base(Hook::Prerouting), rules);
        add(&mut table, "to-port", base(Hook::Forward), tagged);
        table
    }

    /// A joining container's policies apply to all addresses but those of other containers. Returns the rules that
    /// keep it from using one of those before its port is known.
    fn restrict_new_ports(&self, table: &mut Table) -> Vec<Rule> {
        let Some(first) = self.older.values().next() else {
            return Vec::new();
        };
        let is_older = |name: &&String| self.older.values().all(|names| names.contains(*name));
        let older = set_of_ports(first.iter().filter(is_older));
        table.sets.insert("older".to_owned(), older);
        let mut rules = vec![Rule::new().in_set(&SENDER, "older").accept()];
        rules.extend(VLAN_TAGS.map(|tag| of_type(tag).discard()));
        for family in Family::ALL {
            let (name, key) = (format!("others-{}", label(family)), [Source(family)]);
            let others = self
                .older
                .keys()
                .flat_map(|key| addresses(&self.filters[key]));
            let others = others.filter(|ip| Family::of(*ip) == family);
            rules.push(of_family(family).in_set(&key, &name).count().discard());
            table
                .sets
                .insert(name, Set::new(&key, others.map(Value::from)));
        }
        rules
    }
}

/// The name of a container's port on a bridge. `None` if Docker has yet to create it, or has removed it.
fn find_port(host: &Netlink, netns: Option<&NetnsSpec>, bridge: &str) -> Result<Option<String>> {
    let Some(netns) = netns else {
        return Ok(None);
    };
    let find = || Handle::current().block_on(host.port_on_bridge(&open_netns(netns)?, bridge));
    let port = unless_gone(find()).context("can't find a container's port on Docker's bridge")?;
    Ok(port.flatten().map(|port| port.name))
}

fn interface_names() -> Result<BTreeSet<String>> {
    let all = if_nameindex().context("can't list the interfaces")?;
    let names = all
        .iter()
        .map(|interface| interface.name().to_string_lossy().into_owned());
    Ok(names.collect())
}

/// The container's addresses, or those of the others while it is joining.
fn addresses(filter: &BridgeFilter) -> impl Iterator<Item = IpAddr> {
    let (BridgeIps::Known(ips) | BridgeIps::NoneOf(ips)) = &filter.bridge.ips;
    ips.iter().copied()
}

fn set_of_ports<'a>(names: impl Iterator<Item = &'a String>) -> Set {
    let key = |name: &String| Value::concat([Value::name(name), Value::name(name)]);
    Set::new(&SENDER, names.map(key))
}

fn of_type(ether_type: u16) -> Rule {
    Rule::new().is(EtherType, Value::prefix(ether_type.to_be_bytes()))
}

fn of_family(family: Family) -> Rule {
    of_type(match family {
        Family::Ipv4 => ETH_P_IP,
        Family::Ipv6 => ETH_P_IPV6,
    })
}
