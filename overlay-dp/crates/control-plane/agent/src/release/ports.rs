//! Finds the veth ports in an agent's journal that Docker no longer uses, and removes them from the kernel.
//! The journal stays as it is: an agent forgets a port whose interface is gone. Everything here blocks the thread.

use std::os::unix::net::UnixDatagram;

use anyhow::{Context as _, Result};
use overlay_api::{Instance, NetnsSpec};
use overlay_dataplane::bpf::ResolverHook;
use overlay_host::inherited::netns_cookie;
use overlay_host::{Netlink, Netns, is_gone};
use tokio::runtime::Handle;

use crate::egress::withdraw::remove_sandbox_table;
use crate::local::{ContainerPort, LocalState, open_netns, unless_gone};

/// The ports in the journal.
#[derive(Default)]
pub struct RecordedPorts {
    /// Those of removed networks, and those that Docker has taken out of their containers.
    pub gone: Vec<ContainerPort>,
    /// All others.
    pub kept: Vec<ContainerPort>,
}

impl RecordedPorts {
    /// Reads the state directory. `removed` are Docker's ids of networks.
    ///
    /// # Errors
    /// Returns an error if the state is damaged, or the kernel can't be queried.
    pub fn read(instance: &Instance, removed: &[String]) -> Result<RecordedPorts> {
        let (mut ports, dir) = (RecordedPorts::default(), instance.state_dir());
        if !dir.try_exists()? {
            return Ok(ports);
        }
        let stored = overlay_cluster::stored(&instance.cluster_dir())?;
        let networks = stored.iter().flat_map(|stored| &stored.networks);
        let removed = Vec::from_iter(networks.filter_map(|network| {
            let (_, id) = network.swarm_ids()?;
            removed
                .iter()
                .any(|removed| removed == id)
                .then(|| network.id())
        }));
        let host = Netlink::new()?;
        for port in LocalState::load(&dir)?.ports() {
            let is_removed = port
                .endpoint
                .network_id
                .is_some_and(|id| removed.contains(&id));
            if is_removed || has_left_container(port, &host)? {
                ports.gone.push(port.clone());
            } else {
                ports.kept.push(port.clone());
            }
        }
        Ok(ports)
    }

    /// Deletes the interfaces of the ports that are gone, and what they have left in running containers.
    ///
    /// # Errors
    /// Continues after errors, and returns the first.
    pub fn remove_gone(&self, instance: &Instance) -> Result<()> {
        let (host, owner) = (Netlink::new()?, instance.owner());
        let mut result = Ok(());
        for port in &self.gone {
            // The interface goes first, so that no container is on a network without its filters.
            let cleaned = delete_interface(port, &host, &owner)
                .and_then(|()| self.clean_container(port, instance));
            result = result.and(
                cleaned.with_context(|| format!("can't clean up container {}", port.endpoint.name)),
            );
        }
        result
    }

    /// The container's routing rules may stay, because their tables have lost all routes with the interface.
    fn clean_container(&self, port: &ContainerPort, instance: &Instance) -> Result<()> {
        let Some(inside) = open_container(port)? else {
            return Ok(());
        };
        // This compares namespaces, because the process id may belong to another container by now.
        let mut networks = Vec::new();
        for other in &self.kept {
            if open_container(other)?.is_some_and(|netns| netns.is_same(&inside)) {
                networks.push(other.endpoint.vni);
            }
        }
        let cleaned = inside.run(|| {
            if !networks.contains(&port.endpoint.vni) {
                remove_sandbox_table(port.endpoint.vni)?;
            }
            // DNS queries would wait in the sockets of a frozen agent.
            if networks.is_empty() {
                let cookie = netns_cookie(UnixDatagram::unbound()?)?;
                ResolverHook::of(&instance.pin_dir(), cookie).detach()?;
            }
            Ok(())
        });
        unless_gone(cleaned)?.unwrap_or(Ok(()))
    }
}

/// [`Netlink::delete_links`] is faster, but would include the ports that a running agent is just creating.
fn delete_interface(port: &ContainerPort, host: &Netlink, owner: &str) -> Result<()> {
    if !is_gone(port.ifindex(), &port.local.port) {
        Handle::current().block_on(host.delete_owned(&port.local.port, owner))?;
    }
    Ok(())
}

/// Whether Docker has stopped or disconnected a port's container. It moves the interface back to the host then.
fn has_left_container(port: &ContainerPort, host: &Netlink) -> Result<bool> {
    if port.docker.is_none() || !matches!(port.netns, NetnsSpec::Pid(_)) {
        return Ok(false);
    }
    let link = Handle::current().block_on(host.link(&port.local.port))?;
    Ok(link.is_none_or(|link| link.link_netnsid.is_none()))
}

/// Opens the namespace of one of Docker's containers. Returns `None` if it has ended.
fn open_container(port: &ContainerPort) -> Result<Option<Netns>> {
    if port.docker.is_none() {
        return Ok(None);
    }
    let host = Netns::current()?;
    Ok(unless_gone(open_netns(&port.netns))?.filter(|netns| !netns.is_same(&host)))
}
