//! Services: their virtual IPs (VIPs) in the tables, and the health checks of this host's tasks.
//! Each host balances its own containers' connections to the VIPs.

mod health;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use overlay_api::findings::Code;
use overlay_core::model::{MacAddr, Vni};
use overlay_dataplane::bpf::Redispatch;
use overlay_dataplane::tables::{PortTasks, PublishedAt, VipRow};
use overlay_dataplane::{Datapath, SharedTables};

use crate::desired::{Delta, Desired, Port, Service, SwarmVips, Vip};
use crate::report::Report;
use health::Checks;

/// VIPs by network, service name and MAC.
type Vips = BTreeMap<(Vni, String, MacAddr), Vip>;

/// The services' state on this host.
pub struct Services {
    tables: SharedTables,
    checks: Checks,
    /// What the programs record about connections to services.
    pub redispatch: Arc<Redispatch>,
}

impl Services {
    /// Starts without any services.
    pub fn new(tables: &SharedTables, redispatch: Arc<Redispatch>) -> Services {
        Services {
            redispatch,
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
        let none = BTreeMap::new();
        let [old, new] =
            [before, after].map(|service| service.as_ref().map_or(&none, |it| &it.ready));
        for port in new
            .keys()
            .chain(old.keys().filter(|port| !new.contains_key(port)))
        {
            if old.get(port) != new.get(port) {
                datapath.set_port_tasks(*port, key, new.get(port));
            }
        }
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
            report.add(
                Code::TableEntry,
                name,
                "its VIP differs from the cluster state",
            );
        }
        for ((_, at), name, _) in self.port_differences(desired) {
            let problem = format!(
                "the tasks behind its port {} differ from the ready ones",
                at.host_port
            );
            report.add(Code::TableEntry, name, problem);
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
        for (port, name, tasks) in self.port_differences(desired) {
            datapath.set_port_tasks(port, &name, tasks);
        }
    }

    /// The published ports whose tasks differ in the tables, each with its service and the desired tasks.
    fn port_differences<'d>(
        &self,
        desired: &'d Desired,
    ) -> Vec<((Vni, PublishedAt), String, Option<&'d PortTasks>)> {
        let mut wanted = BTreeMap::new();
        for (name, service) in &desired.services {
            wanted.extend(
                service
                    .ready
                    .iter()
                    .map(|(port, tasks)| (*port, (name.as_str(), tasks))),
            );
        }
        let mut all = Vec::new();
        for (port, name, tasks) in self.tables.read().port_tasks() {
            match wanted.get(&port) {
                None => all.push((port, name.to_owned(), None)),
                Some(same) if *same == (name, tasks) => drop(wanted.remove(&port)),
                Some(_) => {}
            }
        }
        let missing = wanted.into_iter();
        all.extend(missing.map(|(port, (name, tasks))| (port, name.to_owned(), Some(tasks))));
        all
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
