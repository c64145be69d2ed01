//! The underlay as users see it.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use overlay_api::{
    ChecksumState, DataPath, LatencyInfo, ProbeCounters, UplinkStatus, VtepInfo, VtepStatus,
};
use overlay_cluster::MemberState;
use overlay_core::model::{Host, MacAddr};
use overlay_dataplane::tables::{NextHop, VtepRow};
use overlay_host::name_of;

use super::Underlay;
use crate::reachability::{NO_MAC, PeerStatus, Usage};

impl Underlay {
    /// The uplink, for `status`.
    pub fn uplink_status(&self) -> UplinkStatus {
        UplinkStatus {
            interface: self.uplink.name.clone(),
            driver: self.uplink.driver.name.clone(),
            problem: self.watch.problem.clone(),
            has_ingress_filters: self.has_ingress_filters,
            bypassed_qdisc: None,
            address: self.uplink.addr,
            mtu: self.uplink.mtu,
            inner_mtu: self.tables.read().local().mtu,
            data_port: self.options.data_port,
        }
    }

    /// The next hops of the other VTEPs, for `status`.
    pub fn vtep_status(&self) -> Vec<VtepStatus> {
        let peers = self.peers_by_vtep();
        let status = |vtep: VtepRow| {
            let peer = peers.get(&vtep.ip);
            VtepStatus {
                address: vtep.ip,
                host: peer.map(|it| it.host.id),
                host_name: peer.map_or("-".to_owned(), |it| it.host.name.clone()),
                state: state_of(peer).to_owned(),
                next_hop: vtep.next_hop.and_then(mac_of),
                ifindex: vtep.next_hop.map(|h| h.ifindex),
                mtu: vtep
                    .next_hop
                    .and(self.peers.read(|table| table.inner_mtu(vtep.ip))),
            }
        };
        let mut all: Vec<VtepStatus> = self.tables.read().vteps().map(status).collect();
        for vtep in &mut all {
            vtep.address = self.cluster.display_addr(vtep.address);
        }
        all
    }

    /// The prober's counters.
    pub fn probe_counters(&self) -> ProbeCounters {
        self.peers.read(|table| table.probes.counters())
    }

    /// How the other VTEPs are reached, sorted by address.
    pub fn vteps(&self) -> Vec<VtepInfo> {
        let mut names = HashMap::new();
        let peers = self.peers_by_vtep();
        let tables = self.tables.read();
        let info = |vtep: VtepRow| {
            let peer = peers.get(&vtep.ip);
            let report = match peer {
                Some(peer) => peer.probes,
                None => self.peers.read(|table| table.probes.report(vtep.ip)),
            };
            let us = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
            let latency = report.and_then(|report| report.latency);
            let probes = report.map_or(0, |report| report.probes);
            let lost = report.map_or(0, |report| report.lost);
            VtepInfo {
                address: vtep.ip,
                host: peer.map(|it| it.host.id),
                host_name: peer.map_or("-".to_owned(), |it| it.host.name.clone()),
                state: state_of(peer).to_owned(),
                data_path: report.map_or(DataPath::Unknown, |report| report.path),
                latency: latency.map(|latency| LatencyInfo {
                    min_us: us(latency.min),
                    average_us: us(latency.average),
                    p99_us: us(latency.p99),
                }),
                loss_percent: (probes > 0).then(|| lost as f64 * 100.0 / probes as f64),
                path_mtu: report.and_then(|report| report.mtu),
                checksums: report.map_or(ChecksumState::Unknown, |report| report.checksums),
                path: peer.and_then(|peer| peer.nat_path.clone()),
                next_hop: vtep.next_hop.and_then(mac_of),
                interface: vtep.next_hop.and_then(|hop| {
                    names
                        .entry(hop.ifindex)
                        .or_insert_with(|| name_of(hop.ifindex))
                        .clone()
                }),
            }
        };
        tables.vteps().map(info).collect()
    }

    /// The live hosts whose data path doesn't answer although it is needed, each with the remedy.
    pub fn silent_data_paths(&self) -> Vec<(Host, String)> {
        let has_encrypted = self.tables.read().networks().any(|it| it.encrypted);
        let fault = |peer: PeerStatus| {
            let problem = peer.data_path_fault(|| {
                let tables = self.tables.read();
                let shares_cleartext = tables.shared_with(peer.host.vtep).any(|it| !it.seals());
                Usage {
                    shares_cleartext,
                    has_encrypted,
                }
            })?;
            Some((peer.host, problem))
        };
        self.peers
            .statuses()
            .into_iter()
            .filter_map(fault)
            .collect()
    }

    fn peers_by_vtep(&self) -> HashMap<IpAddr, PeerStatus> {
        let peers = self.peers.statuses().into_iter();
        peers.map(|peer| (peer.host.vtep, peer)).collect()
    }
}

/// The next hop's MAC. A layer-3 interface has none.
fn mac_of(hop: NextHop) -> Option<MacAddr> {
    (hop.dst_mac != NO_MAC).then_some(MacAddr(hop.dst_mac))
}

/// The state of a VTEP's host according to the cluster. Static VTEPs have no host.
fn state_of(peer: Option<&PeerStatus>) -> &'static str {
    match peer.map(|it| it.agent) {
        Some(MemberState::Alive) => "alive",
        Some(MemberState::Suspect) => "suspect",
        Some(MemberState::Down) => "down",
        None => "static",
    }
}
