//! Puts our router interfaces into firewalld's zone `trusted`, as netavark does with podman's
//! networks. Our own nftables table still decides what may enter a network. Only the runtime
//! configuration is changed.

use anyhow::Result;
use overlay_netfilter::nftables::Nftables;

use super::command;
use crate::ifnames::ROUTER_PREFIX;

/// firewalld's nftables table.
pub const TABLE: &str = "firewalld";
const ZONE: &str = "--zone=trusted";

/// Whether firewalld filters in this network namespace, and has no rule about our interfaces. If
/// the operator has put them into a zone, that stays.
pub fn lacks_routers(nftables: &mut Nftables) -> Result<bool> {
    Ok(nftables.mentions(TABLE, ROUTER_PREFIX.as_bytes())? == Some(false))
}

/// Adds our interfaces to the zone, those that are created later included.
pub fn trust() -> Result<()> {
    let add = format!("--add-interface={ROUTER_PREFIX}+");
    if command::run("firewall-cmd", &[ZONE, &add])?.is_some() {
        tracing::info!("added {ROUTER_PREFIX}* to firewalld's zone 'trusted'");
    }
    Ok(())
}

/// Removes our interfaces from the zone.
pub fn remove() -> Result<String> {
    // A firewalld that has stopped has forgotten them.
    if Nftables::open()?.mentions(TABLE, ROUTER_PREFIX.as_bytes())? == Some(true) {
        let remove = format!("--remove-interface={ROUTER_PREFIX}+");
        command::run("firewall-cmd", &[ZONE, &remove])?;
    }
    Ok(format!("removed {ROUTER_PREFIX}* from firewalld"))
}
