//! Restores our links, addresses and routes on the host after another program has changed them.

use std::collections::BTreeSet;

use anyhow::Result;
use overlay_host::HostEvent;
use tokio::time::{Instant, sleep_until};

use super::{Components, Reconciler};
use crate::datapath::LINKS;
use crate::ifnames::{name_of, router_ifname, router_vni};

impl Reconciler {
    /// Schedules a check of the interfaces that a change on the host concerns.
    pub fn on_host(&mut self, event: &HostEvent, parts: &Components) {
        let now = Instant::now();
        match event {
            HostEvent::LinkChanged { name, up, .. } if name.starts_with("ov") => {
                self.drift.set_up(name, *up, now);
            }
            HostEvent::LinkGone { name, .. }
                if parts.underlay.data_port_ifname().as_ref() == Some(name) =>
            {
                self.drift.suspect(name.clone(), now);
            }
            HostEvent::Address {
                ifindex,
                added: false,
                ..
            } => {
                if let Some(name) = name_of(*ifindex).filter(|name| router_vni(name).is_some()) {
                    self.drift.suspect(name, now);
                }
            }
            HostEvent::Route(to) => {
                for (vni, router) in &self.desired.routers {
                    let routed = router
                        .needed_by
                        .iter()
                        .flat_map(|network| network.routed_subnets());
                    let aliases = router.port.iter().flat_map(|port| &port.subnet_aliases);
                    if routed
                        .chain(aliases.map(|entry| entry.alias))
                        .any(|subnet| subnet == *to)
                    {
                        self.drift.suspect(router_ifname(*vni), now);
                    }
                }
            }
            HostEvent::Overrun => self.suspect_all(parts),
            _ => {}
        }
    }

    pub(super) fn suspect_all(&mut self, parts: &Components) {
        for name in all_interfaces(parts) {
            self.drift.suspect(name, Instant::now());
        }
    }

    /// Waits until [`Reconciler::restore_drifted`] is due. Cancel safe.
    pub async fn wait(&self) {
        match self.drift.due() {
            Some(due) => sleep_until(due).await,
            None => std::future::pending().await,
        }
    }

    /// Restores the interfaces that have changed.
    pub async fn restore_drifted(&mut self, parts: &mut Components) {
        let names = self.drift.take();
        self.restore(names, parts).await;
    }

    /// Restores all interfaces except the ports of containers, which `verify` checks one by one.
    pub(super) async fn restore_all(&mut self, parts: &mut Components) {
        let mut names = all_interfaces(parts);
        names.retain(|name| parts.ports.state().port(name).is_none());
        self.restore(names, parts).await;
    }

    async fn restore(&mut self, names: BTreeSet<String>, parts: &mut Components) {
        let (mut was_wrong, mut failed) = (false, Vec::new());
        for name in names {
            match self.restore_one(&name, parts).await {
                Ok(false) => continue,
                Ok(true) => {
                    tracing::warn!(interface = %name, "another program has changed it: restored it");
                }
                Err(error) => {
                    tracing::warn!("can't repair {name}: {error:#}");
                    failed.push(name);
                }
            }
            was_wrong = true;
        }
        if was_wrong {
            self.drift.repaired(Instant::now());
        }
        for name in failed {
            self.drift.suspect(name, Instant::now());
        }
    }

    /// Returns whether anything was wrong.
    async fn restore_one(&self, name: &str, parts: &mut Components) -> Result<bool> {
        let local = parts.ports.state();
        let router = router_vni(name).and_then(|vni| local.router(vni));
        if let Some(port) = router.or(local.port(name)) {
            return parts.ports.restore_on_host(port).await;
        }
        if parts.underlay.data_port_ifname().as_deref() == Some(name) {
            return parts.underlay.restore_data_port().await;
        }
        if LINKS.contains(&name) && self.host.link(name).await?.is_some_and(|link| !link.up) {
            self.host.set_up(name).await?;
            return Ok(true);
        }
        Ok(false)
    }
}

/// One name for each of our links and ports.
fn all_interfaces(parts: &Components) -> BTreeSet<String> {
    let ports = parts.ports.state().ports();
    let ports = ports.map(|port| match port.endpoint.router {
        true => port.local.ifname.clone(),
        false => port.local.port.clone(),
    });
    let own = LINKS.map(str::to_owned).into_iter();
    let own = own.chain(parts.underlay.data_port_ifname());
    ports.chain(own).collect()
}
