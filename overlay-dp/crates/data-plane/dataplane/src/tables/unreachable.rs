//! Endpoints of unreachable hosts that stay in the maps for a while, so that connections survive a
//! short outage.
//!
//! These are tasks, because a flow through a VIP or a published port is tied to its task, and
//! routers, because the replies of such a flow must leave where it entered. Without their entries,
//! packets would go elsewhere and be answered with a reset. Other endpoints need nothing: packets
//! to them are dropped, and TCP sends these again.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use overlay_common::wire::{Ip16, ip16};
use overlay_core::backends::Health;
use overlay_core::model::{MacAddr, Vni, ip_addr};

use super::Tables;
use super::claims::Owner;
use super::net::Net;
use super::record::Record;
use super::vtep::vtep_key;

/// How long the tasks of an unreachable host keep their connections.
pub const GRACE_PERIOD: Duration = Duration::from_secs(300);
const FIRST_VNI: Vni = Vni::new(1).expect("a valid VNI");

/// An endpoint's VTEP, network and name.
type Key = (Ip16, Vni, Box<str>);

/// The retained endpoints. Nobody else claims any of their MACs and addresses.
#[derive(Debug, Default)]
pub(super) struct Unreachable {
    /// Each with the end of its grace period.
    records: BTreeMap<Key, (Record, Duration)>,
    macs: BTreeMap<(Vni, MacAddr), Key>,
    ips: BTreeMap<(Vni, Ip16), Key>,
}

impl Unreachable {
    fn insert(&mut self, key: Key, record: Record, until: Duration) {
        let vni = key.1;
        self.macs.insert((vni, record.mac), key.clone());
        for (ip, _) in &record.ips {
            self.ips.insert((vni, *ip), key.clone());
        }
        self.records.insert(key, (record, until));
    }

    /// Returns the endpoint's record. Its claims are still in its network.
    pub fn remove(&mut self, key: &Key) -> Option<Record> {
        let (record, _) = self.records.remove(key)?;
        self.macs.remove(&(key.1, record.mac));
        for (ip, _) in &record.ips {
            self.ips.remove(&(key.1, *ip));
        }
        Some(record)
    }

    fn behind(&self, vtep: Ip16) -> impl Iterator<Item = &Key> {
        let from = self.records.range((vtep, FIRST_VNI, Box::default())..);
        from.map(|(key, _)| key)
            .take_while(move |key| key.0 == vtep)
    }
}

/// The state of another host's agent, as far as it matters for that host's tasks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum AgentState {
    /// It is up.
    #[default]
    Up,
    /// It is down, perhaps only for a restart. Encrypted networks carry nothing meanwhile.
    Down,
    /// It has been down for longer than a restart takes. Nobody reports the end of its tasks.
    Silent,
}

impl AgentState {
    /// Whether the host's tasks in a network are [unconfirmed](Health::Unconfirmed).
    pub(super) fn doubts_tasks(self, net: Option<&Net>) -> bool {
        match self {
            AgentState::Up => false,
            AgentState::Down => net.is_some_and(|net| net.encryption.seals()),
            AgentState::Silent => true,
        }
    }
}

impl Tables {
    /// Sets the state of the agent of the host with this VTEP, which decides whether its tasks drain.
    pub fn set_agent_state(&mut self, vtep: IpAddr, state: AgentState) {
        let Ok(key) = vtep_key(vtep) else { return };
        let Some(vtep) = self.vteps.get_mut(&key).filter(|vtep| vtep.host) else {
            return;
        };
        if std::mem::replace(&mut vtep.agent, state) == state {
            return;
        }
        for ((vni, _), record) in &mut vtep.endpoints {
            let Some(net) = self.nets.get_mut(&vni.get()) else {
                continue;
            };
            let health = record.health.with_silence(state.doubts_tasks(Some(net)));
            if health != record.health || record.is_abandoned {
                let old = record.clone();
                (record.health, record.is_abandoned) = (health, false);
                net.replace(
                    Owner::Host(key),
                    Some(&old),
                    Some(record),
                    &mut self.updates,
                );
            }
        }
    }

    /// Starts the [`GRACE_PERIOD`] for the tasks and routers of the host with this VTEP.
    /// [`Tables::endpoint_down`] no longer affects them, and [`Tables::endpoint_up`] restores them.
    /// `now` is on the same clock as for [`Tables::expire_unreachable`].
    pub fn host_unreachable(&mut self, vtep: IpAddr, now: Duration) {
        let Ok(key) = vtep_key(vtep) else { return };
        let Some(vtep) = self.vteps.get_mut(&key).filter(|vtep| vtep.host) else {
            return;
        };
        for ((vni, name), old) in std::mem::take(&mut vtep.endpoints) {
            let stays = (old.service.is_some() && !old.is_abandoned) || old.router;
            let net = self.nets.get_mut(&vni.get());
            let Some(net) = net.filter(|net| stays && !net.is_contested(&old)) else {
                vtep.endpoints.insert((vni, name), old);
                continue;
            };
            let new = Record {
                health: Health::Unreachable,
                ..old.clone()
            };
            net.replace(Owner::Host(key), Some(&old), Some(&new), &mut self.updates);
            let until = now.saturating_add(GRACE_PERIOD);
            self.unreachable.insert((key, vni, name), new, until);
        }
    }

    /// The VTEPs for which [`Tables::abandon_tasks`] would have an effect.
    pub fn vteps_with_doubted_tasks(&self) -> BTreeSet<IpAddr> {
        let retained = self.unreachable.records.iter();
        let retained = retained.filter(|(_, (record, _))| record.is_serving_task());
        let silent = self.vteps.iter().filter(|(_, vtep)| {
            vtep.agent == AgentState::Silent && vtep.endpoints.values().any(Record::is_serving_task)
        });
        let all = retained
            .map(|(key, _)| key.0)
            .chain(silent.map(|(key, _)| *key));
        all.map(|vtep| ip_addr(&vtep)).collect()
    }

    /// Ends the connections of Swarm's tasks behind a VTEP, because Swarm has given up on their node. It only
    /// affects an unreachable host, or one whose agent is silent. The tasks return with that agent.
    pub fn abandon_tasks(&mut self, vtep: IpAddr) {
        let (key, retained) = (ip16(vtep), &self.unreachable);
        let tasks = retained
            .behind(key)
            .filter(|key| retained.records[*key].0.is_serving_task());
        self.evict(tasks.cloned().collect());
        let silent = self
            .vteps
            .get_mut(&key)
            .filter(|vtep| vtep.host && vtep.agent == AgentState::Silent);
        for ((vni, _), record) in silent.into_iter().flat_map(|vtep| &mut vtep.endpoints) {
            if let Some(net) = self
                .nets
                .get_mut(&vni.get())
                .filter(|_| record.is_serving_task())
            {
                let old = record.clone();
                record.is_abandoned = true;
                net.replace(
                    Owner::Host(key),
                    Some(&old),
                    Some(record),
                    &mut self.updates,
                );
            }
        }
    }

    /// The host with this VTEP is back, and has announced all its endpoints in a network. Removes
    /// those that it no longer has.
    pub fn host_resynced(&mut self, vtep: IpAddr, vni: Vni) {
        let of_host = self.unreachable.behind(ip16(vtep));
        self.evict(of_host.filter(|key| key.1 == vni).cloned().collect());
    }

    /// Removes the endpoints whose [`GRACE_PERIOD`] is over.
    pub fn expire_unreachable(&mut self, now: Duration) {
        let all = self.unreachable.records.iter();
        let late = all.filter(|(_, (_, until))| *until <= now);
        self.evict(late.map(|(key, _)| key.clone()).collect());
    }

    /// Removes the retained endpoints that have this MAC or one of these addresses.
    pub(super) fn evict_claims(&mut self, vni: Vni, mac: MacAddr, ips: &[IpAddr]) {
        let retained = &self.unreachable;
        let by_ip = |ip: &IpAddr| retained.ips.get(&(vni, ip16(*ip)));
        let by_mac = retained.macs.get(&(vni, mac));
        let keys = ips.iter().filter_map(by_ip).chain(by_mac);
        self.evict(keys.cloned().collect());
    }

    /// Removes the retained endpoints behind a VTEP.
    pub(super) fn evict_vtep(&mut self, vtep: Ip16) {
        self.evict(self.unreachable.behind(vtep).cloned().collect());
    }

    /// Removes the retained endpoints of a network.
    pub(super) fn evict_network(&mut self, vni: Vni) {
        let all = self.unreachable.records.keys();
        self.evict(all.filter(|key| key.1 == vni).cloned().collect());
    }

    fn evict(&mut self, keys: Vec<Key>) {
        for key in keys {
            if let Some(record) = self.unreachable.remove(&key) {
                self.withdraw(key.1, Owner::Host(key.0), &record);
                self.remove_name(key.1, &key.2, &record);
            }
        }
    }
}
