//! Where this host looks for relays: at the managers' VTEPs or NATs, at the operator's names, and
//! where it has joined.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_core::cluster_state::ClusterState;
use overlay_path::RelayAddr;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::driver::NatPaths;
use crate::transport::resolve::resolve;

/// How often names are resolved again.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(60);
/// The same while a relay isn't reached. It may have a new address.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// The maximum number of addresses of one name.
const MAX_ADDRESSES: usize = 8;

impl NatPaths {
    /// Keeps the relays' addresses up to date, for as long as the host runs. `joined` is that of `--join`.
    pub async fn find_relays(self: Arc<Self>, joined: Option<String>) {
        let mut changed = self.replica.changed.subscribe();
        let mut resolved: BTreeMap<String, Vec<IpAddr>> = BTreeMap::new();
        let (mut lookups, mut last_lookup) = (JoinSet::new(), Instant::now());
        let mut before = BTreeSet::new();
        loop {
            changed.borrow_and_update();
            let joined = joined.as_ref().filter(|_| self.own.is_behind_nat());
            let settings = self.replica.state(|state| state.nat_traversal().cloned());
            let named = settings
                .iter()
                .flat_map(|it| it.relays.iter().chain(joined));
            let names: BTreeSet<&String> = named.collect();
            resolved.retain(|name, _| names.contains(name));
            let has_gap = resolved.values().any(Vec::is_empty)
                || self.paths.relays().iter().any(|it| it.remote.is_none());
            let interval = if has_gap {
                RETRY_INTERVAL
            } else {
                RESOLVE_INTERVAL
            };
            let is_due = lookups.is_empty() && last_lookup.elapsed() >= interval;
            for name in names {
                if is_due || !resolved.contains_key(name) {
                    resolved.entry(name.clone()).or_default();
                    lookups.spawn(resolve_name(name.clone()));
                    last_lookup = Instant::now();
                }
            }
            self.locate_managers();
            let addrs = self
                .replica
                .state(|state| self.relay_addrs(state, &resolved));
            if addrs != before {
                self.paths
                    .change(|paths, now| paths.set_relay_addrs(&addrs, now));
                before = addrs;
            }
            tokio::select! {
                _ = changed.changed() => {}
                // The last addresses stay while the resolver fails.
                Some(done) = lookups.join_next() => resolved.extend(done.ok().flatten()),
                () = sleep(RETRY_INTERVAL), if settings.is_some() => {}
            }
        }
    }

    /// Learns the public addresses of managers behind NAT from their paths. The last one stays, because
    /// it may be the only way back into the cluster.
    fn locate_managers(&self) {
        let managers: Vec<_> = self.replica.state(|state| {
            let others = state.managers().filter(|host| host.id != self.own.id);
            others
                .filter(|host| host.is_behind_nat())
                .map(|host| host.id)
                .collect()
        });
        let known = self.addresses.relays();
        let locate = |id| {
            let current = self.paths.public_addr(id).map(|addr| addr.ip());
            Some((id, current.or(known.get(&id).copied())?))
        };
        let located = managers.into_iter().filter_map(locate).collect();
        if located != known {
            self.addresses.set_relays(located);
        }
    }

    fn relay_addrs(
        &self,
        state: &ClusterState,
        resolved: &BTreeMap<String, Vec<IpAddr>>,
    ) -> BTreeSet<RelayAddr> {
        let Some(settings) = state.nat_traversal() else {
            return BTreeSet::new();
        };
        let managers = state.managers().filter(|host| !host.is_behind_nat());
        let own = [self.own.local(), self.own.info().vtep];
        let ips = managers.map(|host| host.vtep);
        let ips = ips.chain(resolved.values().flatten().copied());
        let ips = ips.chain(self.addresses.relays().into_values());
        let addr = |ip| RelayAddr {
            udp: SocketAddr::new(ip, settings.port),
            tcp_port: settings.tls_port,
        };
        ips.filter(|ip| !own.contains(ip)).map(addr).collect()
    }
}

async fn resolve_name(name: String) -> Option<(String, Vec<IpAddr>)> {
    let found = resolve(&name).await;
    let found = found.inspect_err(|error| tracing::debug!(%error, "can't find a relay"));
    let ips: BTreeSet<IpAddr> = found.ok()?.iter().map(SocketAddr::ip).collect();
    Some((name, ips.into_iter().take(MAX_ADDRESSES).collect()))
}
