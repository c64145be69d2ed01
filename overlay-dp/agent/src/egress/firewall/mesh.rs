//! Enforces policies on the interface that a task of Swarm has in Docker's ingress network.
//!
//! That network's traffic passes no hook of the host. So the task's own namespace gets an nftables table
//! for each of its networks with policies, and all of them must let a packet pass. That table also has the task's
//! [aliases for clients](super::aliases::add_for_task).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use ipnetwork::IpNetwork;
use nix::ifaddrs::getifaddrs;
use overlay_core::model::overlap;
use overlay_core::policy::{PolicyAction, PolicyDirection};
use overlay_host::Netlink;
use overlay_netfilter::nftables::Field::{InputName, OutputName};
use overlay_netfilter::nftables::{BaseChain, Family, Hook, Nftables, Rule, Status, Table, Value};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use super::aliases;
use super::bridge::condition;
use super::conntrack::address_of;
use super::table::add;
use crate::desired::{Delta, MeshFilter, OutsideRules, Port};
use crate::report::Report;

/// The ports whose table could not be changed, by ifindex, each with the reason.
type Failures = BTreeMap<u32, (Port, String)>;

/// Has a task of its own change the tables, because each takes the kernel some milliseconds.
pub struct MeshFilters {
    changes: mpsc::UnboundedSender<Change>,
    failures: Arc<Mutex<Failures>>,
}

enum Change {
    Set(Box<Port>),
    Gone(u32),
    Retry,
}

impl MeshFilters {
    /// Starts the task, which ends with the result.
    pub fn start(host: &Netlink) -> MeshFilters {
        let (changes, receiver) = mpsc::unbounded_channel();
        let failures = Arc::<Mutex<Failures>>::default();
        tokio::spawn(run(host.clone(), receiver, Arc::clone(&failures)));
        MeshFilters { changes, failures }
    }

    /// Applies the change of a container's port.
    pub fn on_port(&self, Delta { key, before, after }: &Delta<u32, Port>) {
        let inputs = |port: &Port| {
            (
                port.mesh_filter.clone(),
                port.port.mesh_ip,
                port.host_ips.clone(),
            )
        };
        let change = match (before, after) {
            (Some(before), Some(after)) if inputs(before) == inputs(after) => return,
            // Without `before`, an earlier agent may have left a table.
            (_, Some(after)) if after.port.mesh_ip.is_some() => {
                Change::Set(Box::new(after.clone()))
            }
            _ => Change::Gone(*key),
        };
        let _ = self.changes.send(change);
    }

    /// Tries again what has failed.
    pub fn retry(&self) {
        let _ = self.changes.send(Change::Retry);
    }

    /// Reports what has failed.
    pub fn check(&self, report: &mut Report) {
        for (Port { port, .. }, why) in self.failures.lock().values() {
            let problem = format!(
                "its rules for published ports and Docker's ingress network are missing: {why}"
            );
            // A task's namespace goes before its port.
            report.add_with(true, "kernel", &port.endpoint.name, problem);
        }
    }
}

async fn run(
    host: Netlink,
    mut changes: mpsc::UnboundedReceiver<Change>,
    failures: Arc<Mutex<Failures>>,
) {
    while let Some(change) = changes.recv().await {
        let due = match change {
            Change::Set(port) => vec![*port],
            Change::Retry => failures
                .lock()
                .values()
                .map(|(port, _)| port.clone())
                .collect(),
            Change::Gone(ifindex) => {
                failures.lock().remove(&ifindex);
                continue;
            }
        };
        for port in due {
            let (host, failures) = (host.clone(), Arc::clone(&failures));
            let applied = spawn_blocking(move || {
                let ifindex = port.port.ifindex();
                match Handle::current().block_on(apply(&host, &port)) {
                    Ok(()) => failures.lock().remove(&ifindex),
                    Err(error) => failures
                        .lock()
                        .insert(ifindex, (port, format!("{error:#}"))),
                }
            });
            let _ = applied.await;
        }
    }
}

/// Replaces or removes a port's table. Blocks the thread.
async fn apply(
    host: &Netlink,
    Port {
        port,
        mesh_filter,
        host_ips,
        ..
    }: &Port,
) -> Result<()> {
    let name = format!("overlay-dp_{}", port.endpoint.vni);
    port.open_container(host).await?.run(|| {
        let (mut nftables, mut table) = (Nftables::open()?, Table::default());
        let addresses = ipv4_addresses()?;
        let find = |ip: IpAddr| {
            let found = addresses.iter().find(|(_, address)| address.ip() == ip);
            found.with_context(|| format!("it has no interface with {ip}"))
        };
        if let Some(MeshFilter { ip, policy }) = mesh_filter {
            add_filter(&mut table, &find(*ip)?.0, policy);
        }
        if let Some(ip) = port.routable_ips().next().filter(|_| !host_ips.is_empty()) {
            let (ifname, own) = find(ip)?;
            let others = addresses.iter().map(|(_, address)| *address);
            let others: Vec<_> = others.filter(|other| !overlap(*other, *own)).collect();
            aliases::add_for_task(&mut table, ifname, *own, &others);
        }
        if table.chains.is_empty() {
            return Ok(nftables.remove(&name)?);
        }
        Ok(nftables.replace(&name, &table)?)
    })?
}

/// The interfaces of the thread's namespace with their IPv4 addresses, except for loopback addresses.
fn ipv4_addresses() -> Result<Vec<(String, IpNetwork)>> {
    let entries = getifaddrs()?.filter_map(|entry| {
        let ip = address_of(&entry).filter(|ip| !ip.is_loopback())?;
        let mask = entry.netmask?.as_sockaddr_in()?.ip();
        Some((
            entry.interface_name,
            IpNetwork::with_netmask(ip, mask.into()).ok()?,
        ))
    });
    Ok(entries.collect())
}

fn add_filter(table: &mut Table, ifname: &str, policy: &OutsideRules) {
    for (name, direction, hook, interface) in [
        ("received", PolicyDirection::Ingress, Hook::Input, InputName),
        ("sent", PolicyDirection::Egress, Hook::Output, OutputName),
    ] {
        let (on_mesh, rules) = (
            Rule::new().is(interface, Value::name(ifname)),
            format!("{name}-rules"),
        );
        // Connections to a published port outlive the switch from Docker's ingress.
        let is_older = on_mesh
            .clone()
            .conntrack(Status::Established)
            .conntrack(Status::Dnat);
        let entries = [is_older.accept(), on_mesh.is_from_client().jump(&rules)];
        add(table, name, BaseChain::filter(hook, 0), entries);
        add(table, &rules, None, rules_of(policy, direction));
    }
}

/// The rules of a chain that returns if a packet may pass.
fn rules_of(filter: &OutsideRules, direction: PolicyDirection) -> Vec<Rule> {
    let mut rules = Vec::new();
    for policy in filter.of(direction, false) {
        let matching = Family::ALL
            .into_iter()
            .filter_map(|it| condition(policy, it));
        rules.extend(matching.map(|rule| match policy.action {
            PolicyAction::Allow => rule.leave(),
            PolicyAction::Deny => rule.discard(),
        }));
    }
    rules.extend(
        filter
            .isolated
            .contains(&direction)
            .then(|| Rule::new().discard()),
    );
    rules
}
