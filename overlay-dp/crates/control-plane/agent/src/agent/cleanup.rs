//! Removes what the agent made on the host: at exit, at `detach`, after a failed start, and after
//! an agent that died.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::Path;

use anyhow::{Result, ensure};
use futures_util::future::LocalBoxFuture;
use overlay_api::{Detached, Instance};
use overlay_dataplane::bpf::{Bpf, detach_uplink_filters};
use overlay_host::{LinkInfo, Netlink};

use crate::local::LocalState;
use crate::local::{Store, open_netns};
use crate::process::lock_instance;
use crate::{dns, egress, ports};

/// What was on the host before the agent started.
pub struct Before {
    datapath: bool,
    state: bool,
    firewall: bool,
}

impl Before {
    /// Finds out what is there now. What can't be read counts as present, so that it isn't removed.
    pub fn read(instance: &Instance) -> Before {
        Before {
            datapath: Bpf::is_pinned(&instance.pin_dir()),
            state: instance.state_dir().try_exists().unwrap_or(true),
            firewall: egress::has_changed_host(instance),
        }
    }

    /// Removes what a failed start has made. If an earlier agent left a data path, everything stays
    /// as it is and keeps running.
    pub async fn restore(&self, instance: &Instance) {
        if self.datapath {
            return;
        }
        match Netlink::new() {
            Ok(host) => {
                let leftovers = Leftovers {
                    instance,
                    with_state: !self.state,
                    with_firewall: !self.firewall,
                };
                remove(&host, &leftovers).await;
            }
            Err(error) => tracing::error!(%error, "can't clean up after the start"),
        }
    }
}

/// What to remove.
pub struct Leftovers<'a> {
    /// The instance that it belongs to.
    pub instance: &'a Instance,
    /// Whether to remove identity and membership too.
    pub with_state: bool,
    /// Whether to undo the changes to the host's own network stack.
    pub with_firewall: bool,
}

/// Removes everything of ours from the host, and returns a line for each thing removed. Continues
/// after errors.
pub async fn remove(host: &Netlink, leftovers: &Leftovers<'_>) -> Vec<String> {
    let mut undone = Vec::new();
    let instance = leftovers.instance;
    let owner = instance.owner();
    if leftovers.with_firewall {
        undone.extend(egress::restore_host(instance, host).await);
    }
    match host.links_owned_by(&owner).await {
        Ok(links) => {
            let indexes: Vec<u32> = links.iter().map(|link| link.index).collect();
            // For a pair with both ends here, only the one created first is named.
            let is_second = |link: &LinkInfo| {
                let peer = link.peer_index.filter(|_| link.link_netnsid.is_none());
                peer.is_some_and(|peer| peer < link.index && indexes.contains(&peer))
            };
            let named = links.iter().filter(|link| !is_second(link));
            let named = named.map(|link| format!("removed interface {}", link.name));
            match host.delete_links(&indexes, &owner).await {
                Ok(()) => undone.extend(named),
                Err(error) => tracing::error!(%error, "can't remove our interfaces"),
            }
        }
        Err(error) => tracing::error!(%error, "can't list our interfaces"),
    }
    detach_filters(instance);
    if instance.pin_dir().exists() {
        match Bpf::unpin_all(&instance.pin_dir()) {
            Ok(()) => {
                undone.push(format!(
                    "removed programs and maps in {}",
                    instance.pin_dir().display()
                ));
            }
            Err(error) => tracing::error!("{error:#}"),
        }
    }
    if leftovers.with_state {
        undo_dns_settings(instance);
    }
    if leftovers.with_state && remove_dir(&instance.state_dir()) {
        undone.push(format!("removed {}", instance.state_dir().display()));
    }
    if remove_dir(&instance.run_dir()) {
        undone.push(format!("removed {}", instance.run_dir().display()));
    }
    for dir in [instance.pin_dir(), instance.state_dir(), instance.run_dir()] {
        // The directory that instances share is only removed when it is empty.
        if let Some(parent) = dir.parent() {
            let _ = fs::remove_dir(parent);
        }
    }
    undone
}

fn remove_dir(dir: &Path) -> bool {
    match fs::remove_dir_all(dir) {
        Ok(()) => true,
        Err(error) if error.kind() == io::ErrorKind::NotFound => false,
        Err(error) => {
            tracing::error!(dir = %dir.display(), %error, "can't remove");
            false
        }
    }
}

/// Handles `detach` when no agent runs: removes what a dead one left. `front_ends` does the same
/// for those, before the state directory is removed.
///
/// # Errors
/// Returns an error without privileges, or if an agent is running or starting after all. Without
/// `force`, also refuses to delete a manager's state that the cluster may depend on.
pub fn clean_up_after_dead_agent<'a>(
    instance: &'a Instance,
    force: bool,
    front_ends: LocalBoxFuture<'a, Vec<String>>,
) -> LocalBoxFuture<'a, Result<Detached>> {
    Box::pin(clean_up(instance, force, front_ends))
}

/// Swarm would go on showing a task without its network as running, and never replace it.
pub(super) fn check_no_swarm_tasks(local: &LocalState) -> Result<()> {
    let tasks = local
        .containers()
        .filter(|port| port.labels.service_id.is_some());
    let count = tasks.filter(|port| open_netns(&port.netns).is_ok()).count();
    ensure!(
        count == 0,
        "tasks of Docker Swarm have {count} interfaces on the cluster's networks here, and would run on without them: \
         first run 'overlay-dp swarm migrate --to overlay --all' on a manager, or drain the node if they have no data here, or use --force"
    );
    Ok(())
}

async fn clean_up(
    instance: &Instance,
    force: bool,
    front_ends: LocalBoxFuture<'_, Vec<String>>,
) -> Result<Detached> {
    let traces = [instance.pin_dir(), instance.state_dir(), instance.run_dir()];
    if !traces.iter().any(|dir| dir.exists()) {
        return Ok(Detached { undone: Vec::new() });
    }
    overlay_host::caps::check_privileges()?;
    ensure!(
        !instance.is_starting(),
        "an agent is starting here, or waiting for its uplink: stop it first ('systemctl stop \
         overlay-dp')"
    );
    let lock = lock_instance(instance)?;
    if !force {
        overlay_cluster::check_may_delete(&instance.cluster_dir())?;
        // A damaged journal must not keep the host from being cleaned up.
        if instance.state_dir().exists()
            && let Ok(store) = Store::open(&instance.state_dir())
        {
            check_no_swarm_tasks(&store)?;
        }
    }
    let plugins = front_ends.await;
    let host = Netlink::new()?;
    let mut undone = remove(
        &host,
        &Leftovers {
            instance,
            with_state: true,
            with_firewall: true,
        },
    )
    .await;
    undone.extend(plugins);
    let _ = fs::remove_file(instance.failure_file());
    drop(lock);
    Ok(Detached { undone })
}

/// Programs attached with clsact filters stay attached when their pins are removed.
fn detach_filters(instance: &Instance) {
    if stored_state(instance).is_some_and(|state| state.uplink().is_some())
        && let Err(error) = detach_uplink_filters(&BTreeSet::new())
    {
        tracing::error!("{error:#}");
    }
}

/// Removes containers' resolv.conf files and redirects, which nobody could find without the state.
fn undo_dns_settings(instance: &Instance) {
    if let Some(state) = stored_state(instance) {
        state.ports().for_each(ports::remove_resolv_conf);
        state.ports().for_each(dns::remove_redirect);
    }
}

/// The instance's stored state, unless it is missing or damaged.
fn stored_state(instance: &Instance) -> Option<LocalState> {
    let dir = instance.state_dir();
    dir.exists().then(|| LocalState::load(&dir).ok())?
}
