//! Changes and reads the table in one container's namespace.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ipnetwork::IpNetwork;
use overlay_api::NetnsSpec;
use overlay_common::counters::DropReason;
use overlay_common::policy::Direction;
use overlay_core::model::{Vni, overlap};
use overlay_host::{Netlink, Netns};
use overlay_netfilter::monitor::Monitor;
use overlay_netfilter::nftables::{Nftables, Table};
use overlay_netfilter::trace::Traces;
use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::Wanted;
use super::bypass::{BypassFilters, has_net_admin};
use crate::egress::firewall::reconcile::table_difference;
use crate::egress::firewall::{aliases, tunnels};
use crate::filters::audit::{self, BridgeFlows};
use crate::filters::sandbox::Mesh;
use crate::filters::verdicts;
use crate::host_firewall::inspect::labelled_addresses;
use crate::local::{ContainerPort, Sandbox};

/// How far a request has been applied.
pub enum Progress {
    /// Docker has yet to create the namespace.
    AwaitsNamespace,
    /// The table is loaded, but Docker has yet to add interfaces that need [`BypassFilters`].
    AwaitsInterfaces,
    /// Nothing is left to do.
    Done,
}

/// Changes and reads one table. Its methods block the thread.
pub struct Loader {
    /// Open while somebody runs `monitor`.
    traces: Option<Traces>,
    host: Netlink,
    name: String,
    sandbox: Option<Sandbox>,
    loaded: Option<(Netns, Table)>,
    bypass: BypassFilters,
    /// The number of the request that [awaits interfaces](Progress::AwaitsInterfaces).
    incomplete: Option<u64>,
    /// How much of the table's counts is included in `totals`.
    counted: [u64; 2],
    totals: Arc<Mutex<[u64; 2]>>,
}

impl Loader {
    /// Loads nothing yet. The table's [counts](verdicts::counts) will be added to `totals`.
    pub fn new(
        host: &Netlink,
        vni: Vni,
        sandbox: Option<Sandbox>,
        totals: &Arc<Mutex<[u64; 2]>>,
    ) -> Loader {
        Loader {
            traces: None,
            host: host.clone(),
            name: super::table_name(vni),
            sandbox,
            loaded: None,
            bypass: BypassFilters::default(),
            incomplete: None,
            counted: [0; 2],
            totals: Arc::clone(totals),
        }
    }

    /// Removes the table from a container that may outlive its port.
    pub fn unload(&mut self, port: &ContainerPort) {
        self.bypass.detach(port);
        if let Some((inside, _)) = self.loaded.take() {
            // Usually the namespace is gone.
            let _ = inside.run(|| self.load(&Table::default()));
        }
    }

    /// Moves the connections that the table has recorded to `all`.
    pub fn take_audited(&self, all: &mut BridgeFlows) {
        if let Some((inside, _)) = &self.loaded
            && let Ok(Err(_)) = inside.run(|| audit::drain(&mut Nftables::open()?, &self.name, all))
        {
            all.has_gap = true;
        }
    }

    /// The headers of up to `limit` packets that the table has dropped or audited. Doesn't block.
    pub fn denied_packets(&mut self, limit: usize) -> Vec<(DropReason, Vec<u8>)> {
        self.traces.as_mut().map_or(Vec::new(), |traces| {
            traces.read(&self.name, &verdicts::WATCHED, limit)
        })
    }

    /// Makes the table and the filters on the container's interfaces match.
    pub(super) fn apply(&mut self, wanted: &Wanted, waited: Duration) -> Result<Progress> {
        if self.incomplete.take() != Some(wanted.number) && !self.apply_table(wanted, waited)? {
            return Ok(Progress::AwaitsNamespace);
        }
        let filter = wanted.filter.as_ref();
        let restricting = filter.filter(|filter| filter.filter.enforces(Direction::Egress));
        let restricting = restricting.filter(|_| !has_net_admin(&wanted.port));
        let Some(((inside, _), filter)) = self.loaded.as_ref().zip(restricting) else {
            self.bypass.detach(&wanted.port);
            return Ok(Progress::Done);
        };
        let (port, addresses) = (&wanted.port, inside.run(ipv4_addresses)??);
        let has_foreign = filter.restricts_foreign();
        if self
            .bypass
            .attach(&self.host, port, (inside, &addresses), has_foreign)?
            || matches!(port.netns, NetnsSpec::Pid(_))
            || waited >= Sandbox::TIMEOUT
        {
            return Ok(Progress::Done);
        }
        self.incomplete = Some(wanted.number);
        Ok(Progress::AwaitsInterfaces)
    }

    /// Makes the kernel's table match. Returns false if Docker has yet to create the namespace.
    fn apply_table(&mut self, wanted: &Wanted, waited: Duration) -> Result<bool> {
        let mut table = Table::default();
        let inside = if matches!(wanted.port.netns, NetnsSpec::Pid(_)) {
            let inside = Handle::current().block_on(wanted.port.open_container(&self.host))?;
            inside.run(|| add_for_running(&mut table, wanted))??;
            inside
        } else if wanted.filter.is_none() && self.loaded.is_none() {
            return Ok(true);
        } else {
            let sandbox = self.sandbox.as_ref().context("its process is unknown")?;
            let Some(inside) = Netns::open_if_present(&sandbox.path)? else {
                ensure!(
                    waited < Sandbox::TIMEOUT,
                    "{} does not exist",
                    sandbox.path.display()
                );
                return Ok(false);
            };
            if let Some(filter) = &wanted.filter {
                let own = filter.mesh_ip.map(|ip| sandbox.mesh.unwrap_or(ip.into()));
                filter.add_to(&mut table, own.map(Mesh::Expected), &[]);
            }
            inside
        };
        let traces = self.traces.take();
        if wanted.is_watched && wanted.has_foreign_networks() {
            verdicts::add_to(&mut table, true);
            self.traces = traces.or_else(|| inside.run(Traces::open).ok()?.ok());
        }
        self.count();
        inside.run(|| self.load(&table))??;
        self.loaded = (!table.chains.is_empty()).then_some((inside, table));
        Ok(true)
    }

    /// Loads a table into the thread's namespace.
    fn load(&mut self, table: &Table) -> Result<()> {
        let (mut nftables, name) = (Nftables::open()?, &self.name);
        if table.chains.is_empty() {
            if nftables.has_table(name)? {
                nftables.remove(name)?;
            }
        } else if let Some((_, before)) = &self.loaded
            && table_difference(&mut nftables, name, before).is_none()
        {
            nftables.update(name, before, table)?;
        } else {
            nftables.replace(name, table)?;
        }
        let counts = verdicts::counts(&mut nftables, name);
        self.counted = [0, 1].map(|index| counts[index].min(self.counted[index]));
        Ok(())
    }

    /// Subscribes to the changes of nftables in the container, if it has a table.
    pub fn subscribe(&self) -> Option<Monitor> {
        let ((inside, _), runtime) = (self.loaded.as_ref()?, Handle::current());
        let opened = inside.run(|| {
            let _entered = runtime.enter();
            Monitor::nftables()
        });
        opened.ok()?.ok()
    }

    /// Describes how the kernel's table differs from the one that was loaded.
    pub fn difference(&self) -> Option<String> {
        let (inside, table) = self.loaded.as_ref()?;
        let compare = || Ok(table_difference(&mut Nftables::open()?, &self.name, table));
        describe(inside.run(compare))
    }

    /// Adds to the totals what the table has counted since the last call.
    pub fn count(&mut self) {
        let read = || Nftables::open().map(|mut open| verdicts::counts(&mut open, &self.name));
        if let Some((inside, table)) = &self.loaded
            && table.chains.contains_key(verdicts::DENIED)
            && let Ok(Ok(counts)) = inside.run(read)
        {
            for (index, total) in self.totals.lock().iter_mut().enumerate() {
                // A container with CAP_NET_ADMIN can set its counters to anything.
                *total = total.saturating_add(counts[index].saturating_sub(self.counted[index]));
            }
            self.counted = counts;
        }
    }
}

/// Describes the result of a comparison in a container. A container that is gone has no difference.
fn describe(compared: overlay_host::Result<io::Result<Option<String>>>) -> Option<String> {
    let error = match compared {
        Ok(Ok(difference)) => return Some(format!("its {}", difference?)),
        Ok(Err(error)) => error.to_string(),
        Err(error) if error.errno().is_some() => error.to_string(),
        Err(_) => return None,
    };
    Some(format!("its nftables table can't be read ({error})"))
}

/// Adds the chains for a container that has all its interfaces. The thread must be in its namespace.
fn add_for_running(table: &mut Table, wanted: &Wanted) -> Result<()> {
    let addresses = ipv4_addresses()?;
    let find = |ip: IpAddr| {
        let found = addresses.iter().find(|(_, address)| address.ip() == ip);
        found.with_context(|| format!("it has no interface with {ip}"))
    };
    if let Some(filter) = &wanted.filter {
        let mesh = filter.mesh_ip.map(find).transpose()?;
        filter.add_to(
            table,
            mesh.map(|(ifname, _)| Mesh::Named(ifname)),
            &addresses,
        );
    }
    if let Some(ip) = wanted.port.routable_ips().find(|_| wanted.has_aliases) {
        let (ifname, own) = find(ip)?;
        let others = addresses.iter().map(|(_, address)| *address);
        let others: Vec<_> = others.filter(|other| !overlap(*other, *own)).collect();
        aliases::add_for_task(table, ifname, *own, &others);
        tunnels::add_for_task(table, ifname, *own);
    }
    Ok(())
}

/// The interfaces of the thread's namespace with their IPv4 addresses, except for loopback addresses.
fn ipv4_addresses() -> Result<Vec<(String, IpNetwork)>> {
    let mut all = Vec::from_iter(labelled_addresses()?);
    all.retain(|(_, address)| address.is_ipv4() && !address.ip().is_loopback());
    Ok(all)
}

#[cfg(test)]
mod tests {
    use overlay_host::Error;

    use super::*;

    #[test]
    fn a_table_that_cant_be_read_is_a_difference_unless_its_container_is_gone() {
        let cause = || io::Error::from(rustix::io::Errno::MFILE);
        let name = "c1".to_owned();
        assert!(describe(Ok(Err(cause()))).is_some());
        assert!(
            describe(Err(Error::Enter {
                name,
                cause: cause()
            }))
            .is_some()
        );
        assert_eq!(describe(Err(Error::NoProcess(7))), None);
        assert_eq!(describe(Ok(Ok(None))), None);
    }
}
