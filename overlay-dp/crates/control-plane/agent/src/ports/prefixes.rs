//! Checks the prefixes for which a container is to be a router.

use anyhow::{Result, bail, ensure};
use ipnetwork::IpNetwork;
use overlay_core::cluster_state::ClusterState;
use overlay_core::model::{Subnet, covers};

/// The most that one container may have.
const MAX_PREFIXES: usize = 256;

/// Refuses prefixes that would not take effect as they are written.
pub fn check(prefixes: &[IpNetwork], state: &ClusterState) -> Result<()> {
    ensure!(
        prefixes.len() <= MAX_PREFIXES,
        "a container may have at most {MAX_PREFIXES} prefixes: give shorter ones that cover them"
    );
    for prefix in prefixes {
        let (first, len) = (prefix.network(), prefix.prefix());
        ensure!(
            prefix.ip() == first,
            "{prefix} has host bits set: use {first}/{len}, or {} for a floating address",
            prefix.ip()
        );
        ensure!(
            first.to_canonical() == first,
            "{prefix} is IPv4-mapped: give an IPv4 prefix"
        );
        let has_prefix = |Subnet { subnet, .. }| covers(subnet, *prefix);
        if let Some(network) = state.networks().find(|it| it.subnets().any(has_prefix)) {
            bail!(
                "{prefix} is inside network '{}', and a prefix stands only for addresses outside \
                 the cluster's networks: give floating addresses without a length",
                network.name
            );
        }
    }
    Ok(())
}
