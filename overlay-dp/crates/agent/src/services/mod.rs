//! Services: their virtual IPs (VIPs) in the tables, and the health checks of this host's tasks.
//! Each host balances its own containers' connections to the VIPs.

mod health;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use overlay_core::model::{MacAddr, Vni};
use overlay_core::tables::VipRow;

use health::Checks;

use crate::datapath::{Datapath, SharedTables};
use crate::desired::{Delta, Desired, Port, Service, SwarmVips, Vip};
use crate::report::Report;

/// VIPs by network, service name and MAC.
type Vips = BTreeMap<(Vni, String, MacAddr), Vip>;

/// The services' state on this host.
pub struct Services {
    tables: SharedTables,
    checks: Checks,
}

impl Services {
    /// Starts without any services.
    pub fn new(tables: &SharedTables) -> Services {
        Services {
            tables: Arc::clone(tables),
            checks: Checks::new(),
        }
    }

    /// Applies the change of a container's port.
    pub fn on_port(&mut self, delta: &Delta<u32, Port>) {
        self.checks.set(delta.key, delta.after.as_ref());
    }

    /// Applies the change of a service.
    pub fn on_service(
        &self,
        Delta { key, before, after }: &Delta<String, Service>,
        datapath: &Datapath,
    ) {
        let [before, after] = [before, after].map(|service| {
            let service = service.as_ref()?;
            Some((service.vni, service.vip.as_ref()?))
        });
        if before == after {
            return;
        }
        let stays = |(vni, vip): &(Vni, &Vip)| {
            after.is_some_and(|it| (it.0, &it.1.ips) == (*vni, &vip.ips))
        };
        if let Some((vni, vip)) = before.filter(|it| !stays(it)) {
            remove_vip(vni, key, vip, datapath);
        }
        if let Some((vni, vip)) = after {
            add_vip(vni, key, vip, datapath);
        }
    }

    /// Applies the change of the VIPs that Swarm's tasks announce in a network.
    pub fn on_swarm_vips(
        &self,
        Delta { key, before, after }: &Delta<Vni, SwarmVips>,
        datapath: &Datapath,
    ) {
        for (id @ (name, _), vip) in before.iter().flatten() {
            let now = after.as_ref().and_then(|vips| vips.get(id));
            if now.is_none_or(|now| now.ips != vip.ips) {
                remove_vip(*key, name, vip, datapath);
            }
        }
        for (id @ (name, _), vip) in after.iter().flatten() {
            if before.as_ref().and_then(|vips| vips.get(id)) != Some(vip) {
                add_vip(*key, name, vip, datapath);
            }
        }
    }

    /// Waits until a task starts or stops passing its health check. Returns the ifindex of its
    /// port, and whether it passes. Cancel safe.
    pub async fn next_health_change(&mut self) -> Option<(u32, bool)> {
        self.checks.next().await
    }

    /// Compares the VIPs in the tables with the desired ones.
    pub fn check(&self, desired: &Desired, report: &mut Report) {
        let (surplus, missing) = self.differences(desired);
        let names = surplus
            .keys()
            .chain(missing.keys())
            .map(|(_, name, _)| name);
        for name in names.collect::<BTreeSet<_>>() {
            report.add("tables", name, "its VIP differs from the cluster state");
        }
    }

    /// Corrects what [`Services::check`] finds.
    pub fn repair(&self, desired: &Desired, datapath: &Datapath) {
        let (surplus, missing) = self.differences(desired);
        for ((vni, name, _), vip) in &surplus {
            remove_vip(*vni, name, vip, datapath);
        }
        for ((vni, name, _), vip) in &missing {
            add_vip(*vni, name, vip, datapath);
        }
    }

    /// The VIPs that only the tables have, and those that they lack.
    fn differences(&self, desired: &Desired) -> (Vips, Vips) {
        let entry = |row: VipRow| {
            let (mac, ips, balancing) = (row.mac, row.ips, row.balancing);
            (
                (row.vni, row.service, mac),
                Vip {
                    mac,
                    ips,
                    balancing,
                },
            )
        };
        let mut surplus: Vips = self.tables.read().services().map(entry).collect();
        let mut missing = Vips::new();
        let own = desired.services.iter();
        let own = own.filter_map(|(name, it)| Some((it.vni, name, it.vip.as_ref()?)));
        let swarm = desired.swarm_vips.iter();
        let swarm =
            swarm.flat_map(|(vni, vips)| vips.iter().map(|((name, _), vip)| (*vni, name, vip)));
        for (vni, name, vip) in own.chain(swarm) {
            let key = (vni, name.clone(), vip.mac);
            match surplus.get(&key) == Some(vip) {
                true => surplus.remove(&key),
                false => missing.insert(key, vip.clone()),
            };
        }
        (surplus, missing)
    }
}

fn add_vip(vni: Vni, name: &str, vip: &Vip, datapath: &Datapath) {
    tracing::info!(service = %name, %vni, vip = ?vip.ips, "service has a VIP");
    datapath.set_balancing(vni, name, vip.balancing);
    if let Err(error) = datapath.set_vip(vni, name, vip.mac, &vip.ips) {
        tracing::error!(service = %name, %error, "service VIP rejected");
    }
}

fn remove_vip(vni: Vni, name: &str, vip: &Vip, datapath: &Datapath) {
    tracing::info!(service = %name, "service no longer has a VIP");
    datapath.remove_vip(vni, name, vip.mac);
}
