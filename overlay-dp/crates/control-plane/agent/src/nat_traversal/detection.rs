//! Warns if other hosts can't reach this one, and moves it behind NAT if that lasts. Nothing else
//! would notice: a host behind NAT or a firewall joins like any other.

use std::time::Instant;

use overlay_cluster::Cluster;
use tokio::time::timeout;

use crate::reachability::Inbound;
use crate::self_test::{request_probes, sample_neighbours};

/// Has other hosts probe this one, until the agent stops.
pub async fn detect_nat(cluster: Cluster) {
    let (mut inbound, started) = (Inbound::default(), Instant::now());
    loop {
        let was_just_enabled = timeout(inbound.interval(), wait_until_enabled(&cluster))
            .await
            .is_ok();
        // A host on a path says nothing about this one's address, unless there is no other.
        let mut peers = sample_neighbours(&cluster, |host| !host.is_behind_nat());
        let me = cluster.me();
        let tests_address = !peers.is_empty() && !me.is_behind_nat();
        if peers.is_empty() {
            peers = sample_neighbours(&cluster, |_| true);
        }
        let reports = request_probes(&cluster, &peers).await;
        if inbound.record(&reports, started.elapsed()) {
            tracing::info!("other hosts reach this one now");
        }
        if !tests_address {
            continue;
        }
        if inbound.needs_nat_traversal(was_just_enabled, started.elapsed())
            && move_behind_nat(&cluster).await
        {
            inbound = Inbound::default();
        } else if inbound.is_newly_unreachable() {
            let names: Vec<&str> = peers.iter().map(|host| host.name.as_str()).collect();
            tracing::warn!(
                "other hosts ({}) can't reach this one at {} (port {}/udp), so its containers \
                 don't reach theirs: open the port in firewalls between them; behind a 1:1 NAT, \
                 give the public address to --advertise-addr; behind other NAT, run 'overlay-dp \
                 cluster nat-traversal on' on a manager",
                names.join(", "),
                me.vtep,
                me.data_port
            );
        }
    }
}

/// Marks a worker as behind NAT, if NAT traversal is on and the managers can't reach it either.
/// Returns true if it has. A manager stays as it is, because others may need it as their relay.
async fn move_behind_nat(cluster: &Cluster) -> bool {
    if cluster.me().manager || !is_enabled(cluster) {
        return false;
    }
    let managers = sample_neighbours(cluster, |host| host.manager && !host.is_behind_nat());
    let reports = request_probes(cluster, &managers).await;
    if reports.is_empty() || reports.contains(&true) {
        return false;
    }
    let moved = cluster.move_behind_nat().await;
    match &moved {
        Ok(()) => {
            tracing::warn!("other hosts can't reach this one, so it counts as behind NAT now")
        }
        Err(error) => tracing::debug!(%error, "can't switch to NAT traversal"),
    }
    moved.is_ok()
}

fn is_enabled(cluster: &Cluster) -> bool {
    cluster.state(|state| state.nat_traversal().is_some())
}

/// Returns when NAT traversal changes from off to on.
async fn wait_until_enabled(cluster: &Cluster) {
    let mut was_on = is_enabled(cluster);
    loop {
        cluster.state_changed().await;
        if !std::mem::replace(&mut was_on, is_enabled(cluster)) && was_on {
            return;
        }
    }
}
