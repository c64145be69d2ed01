//! Restores our links, addresses and routes on the host after another program has changed them,
//! and removes the addresses and routes that it has added.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use overlay_dataplane::LINKS;
use overlay_host::{HostEvent, name_of};
use tokio::time::Instant;

use super::foreign::REMEDY;
use super::{Components, ExpectedConfig, Reconciler};
use crate::ifnames::{router_ifname, router_vni};
use crate::timer::wait_until;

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
            HostEvent::Configured { ifindex } => self.additions.suspect(*ifindex, now),
            HostEvent::Overrun => {
                self.suspect_all(parts);
                self.additions.suspect_all_later(now);
            }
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
        let deadlines = self.drift.due().into_iter().chain(self.additions.due());
        wait_until(deadlines.min()).await;
    }

    /// Restores the interfaces that have changed.
    pub async fn restore_drifted(&mut self, parts: &mut Components) {
        let now = Instant::now();
        for only in self.additions.take(now) {
            self.remove_foreign(only, parts).await;
        }
        if self.drift.due().is_some_and(|due| due <= now) {
            let names = self.drift.take();
            self.restore(names, parts).await;
        }
    }

    /// Restores all interfaces except the ports of containers, which `verify` checks one by one.
    pub(super) async fn restore_all(&mut self, parts: &mut Components) {
        self.remove_foreign(None, parts).await;
        let mut names = all_interfaces(parts);
        names.retain(|name| parts.ports.state().port(name).is_none());
        self.restore(names, parts).await;
    }

    /// Removes foreign addresses and routes from all our interfaces, or `only` from the one with this index.
    async fn remove_foreign(&mut self, only: Option<u32>, parts: &mut Components) {
        let expected = ExpectedConfig::new(&self.instance, &self.cluster, parts.ports.state());
        let foreign = match expected.find_foreign(&self.host, only).await {
            Ok(foreign) => foreign,
            Err(error) => {
                tracing::warn!("can't check the addresses and routes of our interfaces: {error:#}");
                return self.additions.suspect_all_later(Instant::now());
            }
        };
        let mut changed = BTreeMap::new();
        for entry in foreign {
            match self.host.remove_ip_config(&entry).await {
                Ok(()) => {
                    changed
                        .entry((entry.ifindex, entry.ifname))
                        .or_insert(entry.config);
                }
                Err(error) => {
                    tracing::warn!("{error}");
                    self.additions.suspect_all_later(Instant::now());
                }
            }
        }
        for ((ifindex, name), config) in changed {
            // The kernel may have removed a router's own routes together with the address.
            if router_vni(&name).is_some() && self.restore_one(&name, parts).await.is_err() {
                self.drift.suspect(name.clone(), Instant::now());
            }
            if self.additions.removed(ifindex, Instant::now()) {
                tracing::warn!(interface = %name, "removed {config}, which another program had added: {REMEDY}");
            } else {
                tracing::debug!(interface = %name, "removed {config}");
            }
        }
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
