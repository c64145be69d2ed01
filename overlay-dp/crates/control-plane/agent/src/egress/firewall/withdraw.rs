//! Removes parts of an agent's rules from outside that agent. Everything here blocks the thread.
//!
//! Chains are only emptied, and are found by their names, which the previous release has too. The next agent
//! replaces the table.

use anyhow::{Context as _, Result};
use overlay_api::{Instance, Publish};
use overlay_common::wire::PROTO_UDP;
use overlay_core::model::{SubnetAlias, Vni};
use overlay_netfilter::conntrack::{self, Filter, Flow};
use overlay_netfilter::nftables::{Nftables, Table};

use super::conntrack::own_addresses;
use super::rules::is_addressed;
use super::{published, sandboxes, table};
use crate::filters::bridge;
use crate::local::ContainerPort;

/// A change of the host's table.
pub struct Withdrawal {
    name: String,
    found: Table,
    wanted: Table,
    /// Whether a container that is gone was joining Docker's bridge, so that new ports there are restricted.
    was_joining: bool,
}

impl Withdrawal {
    /// Reads the table, and plans to remove the rules of `published` ports and of the containers' ports that
    /// are `gone`.
    ///
    /// # Errors
    /// Returns an error if the table can't be read.
    pub fn plan(
        instance: &Instance,
        published: &[Publish],
        gone: &[ContainerPort],
        kept: &[ContainerPort],
    ) -> Result<Withdrawal> {
        let name = table::name(instance);
        let found = Nftables::open().and_then(|mut nftables| nftables.read(&name));
        let found = found.with_context(|| format!("can't read nftables table {name}"))?;
        let found = found.unwrap_or_default();
        let mut wanted = found.clone();
        published::withdraw(&mut wanted, published);
        bridge::withdraw(&mut wanted, gone, kept);
        Ok(Withdrawal {
            name,
            found,
            wanted,
            was_joining: gone.iter().any(ContainerPort::is_joining_bridge),
        })
    }

    /// Whether the table has none of these rules.
    pub fn is_empty(&self) -> bool {
        self.wanted.differences(&self.found).is_empty()
    }

    /// Whether the table filters any container on Docker's gateway bridge.
    pub fn has_bridge_filters(&self) -> bool {
        bridge::has_filters(&self.found)
    }

    /// Changes the table atomically.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses.
    pub fn apply(&self) -> Result<()> {
        let mut nftables = Nftables::open()?;
        let mut updated = nftables.update(&self.name, &self.found, &self.wanted);
        if self.was_joining {
            updated = updated.and(nftables.for_bridges(|nftables| nftables.remove(&self.name)));
        }
        updated.with_context(|| format!("can't change nftables table {}", self.name))
    }
}

/// Deletes the conntrack entries of UDP flows to these ports of the host, so that their next packets meet
/// the current rules. `with_tcp` also deletes the connections that lead into one of Swarm's networks.
///
/// # Errors
/// Returns an error if the kernel refuses.
pub fn forget_flows(ports: &[Publish], with_tcp: bool) -> Result<()> {
    let own = own_addresses()?;
    let is_stale = |flow: &Flow| {
        (flow.protocol == PROTO_UDP || with_tcp && SubnetAlias::is_alias(flow.by.ip()))
            && (flow.to.ip().is_loopback() || own.contains(&flow.to.ip()))
            && ports
                .iter()
                .any(|port| is_addressed(port, flow.protocol, flow.to))
    };
    conntrack::delete(Filter::All, is_stale).context("can't delete conntrack entries")?;
    Ok(())
}

/// Removes a container's table for a network. The thread must be in the container's namespace.
///
/// # Errors
/// Returns an error if the kernel refuses.
pub fn remove_sandbox_table(vni: Vni) -> Result<()> {
    let (mut nftables, name) = (Nftables::open()?, sandboxes::table_name(vni));
    if nftables.has_table(&name)? {
        nftables.remove(&name)?;
    }
    Ok(())
}
