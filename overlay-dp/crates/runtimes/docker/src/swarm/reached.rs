//! Keeps tasks off a new host until another host has reached its data path.
//!
//! Only the first contact counts. When two hosts lose each other later, neither can tell whose firewall is at
//! fault, and both would refuse tasks.

use anyhow::{Result, ensure};
use overlay_agent::self_test::{request_probes, sample_neighbours};
use overlay_cluster::Cluster;
use overlay_core::model::Encryption;

use crate::records::Store;

/// Fails with the ports to open if this host is new, and no other host reaches it.
pub async fn check_reached(cluster: &Cluster, store: &Store) -> Result<()> {
    if !store.read(|records| records.is_unreached) {
        return Ok(());
    }
    let (is_alone, is_all_encrypted) = cluster.state(|state| {
        let encrypted = state
            .networks()
            .map(|network| network.encryption() == Encryption::On);
        (
            state.hosts().count() == 1,
            encrypted.min().unwrap_or(state.encrypts_all()),
        )
    });
    let (reports, me) = (
        request_probes(cluster, &sample_neighbours(cluster, |_| true)).await,
        cluster.me(),
    );
    // A cluster that encrypts everything may keep the data port closed on purpose.
    ensure!(
        is_alone
            || reports
                .iter()
                .any(|is_reached| *is_reached || is_all_encrypted),
        "no other host reaches {}, so this node takes no tasks on our networks: open the UDP \
         ports {}, {} and {} between the nodes",
        me.vtep,
        me.control_port,
        me.data_port,
        me.gossip_port
    );
    store.update(|records| records.is_unreached = false)
}
