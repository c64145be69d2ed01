//! Keeps a container from bypassing its egress policies with packet sockets.
//!
//! In Docker's ingress network and on other drivers' bridges, their frames miss the table in the container's namespace.
//! On the gateway bridge, an offloaded checksum could overwrite a port after the host's table has seen it. So the
//! outer end of each such veth pair gets an [`IpOnlyFilter`]. Everything here blocks the thread.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result};
use ipnetwork::IpNetwork;
use nix::net::if_::if_nametoindex;
use overlay_api::NetnsSpec;
use overlay_dataplane::bpf::IpOnlyFilter;
use overlay_host::{LinkInfo, Netlink, Netns};
use tokio::runtime::Handle;

use crate::local::ContainerPort;

/// The filters of one port's container.
#[derive(Default)]
pub struct BypassFilters {
    /// The outer ends that have a filter, by the names of the inner ends. `None` stands for the host's namespace.
    attached: BTreeMap<String, (Option<Netns>, String)>,
}

impl BypassFilters {
    /// Attaches the missing filters. `addresses` are those that the container has so far, each with its interface.
    /// Returns whether all of its networks have their filters now.
    pub fn attach(
        &mut self,
        host: &Netlink,
        port: &ContainerPort,
        (inside, addresses): (&Netns, &[(String, IpNetwork)]),
        has_foreign: bool,
    ) -> Result<bool> {
        let foreign = port.labels.foreign_networks();
        let foreign = Vec::from_iter(foreign.filter(|network| has_foreign && !network.is_lan));
        let gateway = port.bridge.as_ref();
        let gateway = gateway.and_then(|bridge| if_nametoindex(bridge.ifname.as_str()).ok());
        let mut before = std::mem::take(&mut self.attached);
        for (ifname, address) in addresses {
            let is_mesh = port.mesh_ip == Some(address.ip());
            let is_foreign = foreign.iter().any(|network| network.contains(address.ip()));
            let is_wanted = |outer: &LinkInfo| {
                is_mesh || is_foreign || outer.master.is_some() && outer.master == gateway
            };
            let namespaces = match &port.sandbox {
                Some(sandbox) if is_mesh => overlay_namespaces(sandbox)?,
                _ => vec![None],
            };
            for netns in namespaces {
                let find = host.outer_end(inside, ifname, netns.as_ref());
                let Some(outer) = Handle::current().block_on(find)?.filter(is_wanted) else {
                    continue;
                };
                let known = before
                    .remove(ifname)
                    .filter(|(_, name)| *name == outer.name);
                let end = (netns, outer.name);
                if known.is_none() {
                    with_filter(&end, port, |filter| filter.attach())?
                        .with_context(|| format!("can't filter packet sockets on {ifname}"))?;
                }
                self.attached.insert(ifname.clone(), end);
                break;
            }
        }
        before.values().for_each(|end| detach(end, port));
        let dockers_own = usize::from(port.mesh_ip.is_some()) + usize::from(gateway.is_some());
        Ok(self.attached.len() >= foreign.len() + dockers_own)
    }

    /// Removes all filters.
    pub fn detach(&mut self, port: &ContainerPort) {
        let attached = std::mem::take(&mut self.attached);
        attached.values().for_each(|end| detach(end, port));
    }
}

/// Whether a running container may have `CAP_NET_ADMIN`. It could delete its table anyway, and the filters would stop
/// what it needs that capability for: WireGuard and forwarded packets have no socket.
pub fn has_net_admin(port: &ContainerPort) -> bool {
    const CAP_NET_ADMIN: u64 = 1 << 12;
    let NetnsSpec::Pid(pid) = port.netns else {
        return false;
    };
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let bounding = status.lines().find_map(|line| line.strip_prefix("CapBnd:"));
    let bounding = bounding.and_then(|hex| u64::from_str_radix(hex.trim(), 16).ok());
    bounding.is_some_and(|set| set & CAP_NET_ADMIN != 0)
}

fn detach(end: &(Option<Netns>, String), port: &ContainerPort) {
    // The filter has gone with its namespace if that can't be entered.
    let _ = with_filter(end, port, |filter| filter.detach());
}

/// Calls `change` in the namespace of an outer end. Each of a container's ports has a filter of its own there.
fn with_filter<T: Send>(
    (netns, interface): &(Option<Netns>, String),
    port: &ContainerPort,
    change: impl FnOnce(IpOnlyFilter<'_>) -> T + Send,
) -> Result<T> {
    let handle = port.endpoint.vni.get();
    let change = || change(IpOnlyFilter { interface, handle });
    Ok(match netns {
        Some(netns) => netns.run(change)?,
        None => change(),
    })
}

/// The namespaces of Docker's overlay networks. They are next to a container's, and have names such as `1-k3x9d0qzv7`.
fn overlay_namespaces(sandbox: &Path) -> Result<Vec<Option<Netns>>> {
    let dir = sandbox.parent().unwrap_or(sandbox);
    let entries = dir.read_dir();
    let mut all = Vec::new();
    for entry in entries.with_context(|| format!("can't read {}", dir.display()))? {
        let entry = entry?;
        if entry.file_name().as_encoded_bytes().contains(&b'-') {
            all.extend(Netns::open_if_present(&entry.path())?.map(Some));
        }
    }
    Ok(all)
}
