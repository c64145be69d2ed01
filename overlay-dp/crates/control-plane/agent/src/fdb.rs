//! The forwarding table as users see it, and its static entries for VTEPs outside the cluster.

use anyhow::{Result, bail, ensure};
use overlay_api::FdbRow;
use overlay_common::layout::FdbKey;
use overlay_core::model::{MacAddr, Vni};
use overlay_dataplane::Datapath;
use overlay_dataplane::tables::{Origin, StaticEntry, Tables};

use crate::local::{Change, LocalState, Saved};
use crate::ports::Ports;
use crate::underlay::Underlay;

/// The components that a static entry concerns.
pub struct Statics<'a> {
    /// Has the journal.
    pub ports: &'a mut Ports,
    /// Finds the entry's VTEP.
    pub underlay: &'a mut Underlay,
    /// Has the entry.
    pub datapath: &'a Datapath,
}

impl Statics<'_> {
    /// Adds an entry. Returns the one that it replaces.
    ///
    /// # Errors
    /// Returns an error if its VTEP or MAC address belongs to the cluster.
    pub async fn add(self, entry: StaticEntry) -> Result<(FdbRow, Option<StaticEntry>, Saved)> {
        let StaticEntry { vni, mac, vtep, .. } = entry;
        ensure!(
            ![
                self.underlay.uplink().addr,
                self.underlay.uplink().advertised()
            ]
            .contains(&vtep),
            "{vtep} is this host's own VTEP: static entries are for VTEPs outside the cluster"
        );
        if let Some(host) = self.underlay.host_at(vtep) {
            let name = &host.name;
            bail!("{vtep} is the VTEP of host '{name}', which announces its own entries");
        }
        let local = self.ports.state();
        let mut endpoints = local.ports().map(|port| &port.endpoint);
        if let Some(endpoint) = endpoints.find(|it| (it.vni, it.mac) == (vni, mac)) {
            let name = &endpoint.name;
            bail!("{mac} is the address of this host's container '{name}'");
        }
        drop(endpoints);
        let before = local.static_entry(vni, mac).cloned();
        self.datapath.add_static(entry.clone())?;
        self.underlay.find_next_hop(vtep, self.datapath).await;
        if let Some(before) = &before {
            self.underlay.forget_if_unknown(before.vtep);
        }
        let row = static_row(&self.datapath.tables().read(), &entry);
        Ok((row, before, self.ports.save(vec![Change::Static(entry)])))
    }

    /// Removes an entry.
    ///
    /// # Errors
    /// Returns an error if there is none.
    pub fn remove(&mut self, vni: Vni, mac: MacAddr) -> Result<(FdbRow, Saved)> {
        let Some(entry) = self.ports.state().static_entry(vni, mac) else {
            bail!("no static entry for {mac} on that network: see 'overlay-dp fdb show'");
        };
        let row = static_row(&self.datapath.tables().read(), entry);
        self.datapath.remove_static(vni, mac);
        self.underlay.forget_if_unknown(entry.vtep);
        Ok((row, self.ports.save(vec![Change::StaticGone(vni, mac)])))
    }

    /// Removes the entries of a network that is gone.
    pub fn remove_network(mut self, vni: Vni) {
        let entries = self.ports.state().statics().filter(|it| it.vni == vni);
        for mac in entries.map(|entry| entry.mac).collect::<Vec<_>>() {
            let _ = self.remove(vni, mac);
        }
    }

    /// Fills the tables with the saved entries, and with the cluster's hosts.
    pub async fn load(self) {
        let mut vteps = Vec::new();
        for entry in self.ports.state().statics() {
            match self.datapath.add_static(entry.clone()) {
                Ok(()) => vteps.push(entry.vtep),
                Err(error) => {
                    tracing::warn!(mac = %entry.mac, %error, "can't restore a static entry");
                }
            }
        }
        self.underlay.load_hosts(vteps, self.datapath).await;
    }
}

/// The forwarding table, sorted.
pub fn rows(tables: &Tables, ports: &LocalState) -> Vec<FdbRow> {
    let mut rows: Vec<FdbRow> = tables
        .fdb()
        .filter(|row| row.effective)
        .map(|row| {
            let (vtep, port, origin) = match row.origin {
                Origin::Port(ifindex) => {
                    let port = ports.port_at(ifindex);
                    (None, port.map(|p| p.local.port.clone()), "port")
                }
                Origin::Host(vtep) => (Some(vtep), None, "host"),
                Origin::Static(vtep) => (Some(vtep), None, "static"),
            };
            FdbRow {
                network: tables
                    .network(row.vni)
                    .map_or_else(|| row.vni.to_string(), |n| n.name.clone()),
                vni: row.vni,
                mac: row.mac,
                ips: row.ips,
                vtep,
                port,
                origin: origin.to_owned(),
                installed: row.installed,
                warning: None,
            }
        })
        .collect();
    rows.sort_by(|a, b| (&a.network, a.mac).cmp(&(&b.network, b.mac)));
    rows
}

fn static_row(tables: &Tables, entry: &StaticEntry) -> FdbRow {
    let network = tables.network(entry.vni).map(|n| n.name.clone());
    FdbRow {
        network: network.unwrap_or_else(|| entry.vni.to_string()),
        vni: entry.vni,
        mac: entry.mac,
        ips: entry.ips.clone(),
        vtep: Some(entry.vtep),
        port: None,
        origin: "static".to_owned(),
        installed: tables
            .fdb_entry(&FdbKey::new(entry.vni.get(), entry.mac.0))
            .is_some(),
        warning: None,
    }
}
