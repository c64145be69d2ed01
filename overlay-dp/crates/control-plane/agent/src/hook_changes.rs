//! Has the other hosts probe their checksums again when the uplink's hook changes.
//!
//! XDP may receive offloaded checksums uncomputed where tcx doesn't. Until the senders know that,
//! their containers' TCP and UDP fail.

use std::collections::HashSet;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use overlay_api::datapath::HookKind;
use overlay_cluster::Cluster;
use overlay_core::backoff::Backoff;
use overlay_dataplane::SharedTables;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::peer::{self, AgentRequest};

/// The delays between rounds. A starting agent has yet to connect to the other hosts.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
/// A host that misses all rounds finds out by its regular probes.
const ROUNDS: usize = 10;
const CONCURRENT_REQUESTS: usize = 64;

/// Announces each change of `hook`, and also XDP at the start. Returns when the data path ends.
pub async fn announce(cluster: Cluster, tables: SharedTables, mut hook: watch::Receiver<HookKind>) {
    let mut is_pending = *hook.borrow_and_update() == HookKind::Xdp;
    loop {
        tokio::select! {
            () = notify_senders(&cluster, &tables), if is_pending => is_pending = false,
            changed = hook.changed() => match changed {
                Ok(()) => is_pending = true,
                Err(_) => return,
            },
        }
    }
}

async fn notify_senders(cluster: &Cluster, tables: &SharedTables) {
    let (mut backoff, mut notified) = (BACKOFF, HashSet::new());
    for _ in 0..ROUNDS {
        let mut members = cluster.members();
        members.retain(|member| {
            let shares_network = tables.read().shared_with(member.host.vtep).next().is_some();
            !member.me
                && (member.neighbour || shares_network)
                && !notified.contains(&member.host.id)
        });
        let requests = stream::iter(members).map(|member| async move {
            let host = member.host.id;
            let response = peer::request(cluster, host, &AgentRequest::HookChanged, peer::TIMEOUT);
            response.await.ok().map(|()| host)
        });
        let responses: Vec<_> = requests
            .buffer_unordered(CONCURRENT_REQUESTS)
            .collect()
            .await;
        notified.extend(responses.into_iter().flatten());
        sleep(backoff.next_delay()).await;
    }
}
