//! The underlay as users see it.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use overlay_api::{
    ChecksumState, DataPath, LatencyInfo, ProbeCounters, UplinkStatus, VtepInfo, VtepStatus,
};
use overlay_cluster::{Member, MemberState};
use overlay_core::model::{Host, HostId, MacAddr};
use overlay_core::tables::{NextHop, VtepRow};

use super::Underlay;
use super::next_hops::NO_MAC;
use super::path_status::{path_info, relay_problem};
use super::probe::Report;
use crate::ifnames::name_of;

/// A data path that has never answered counts as silent after this many lost probes.
const LOST_PROBES: usize = 3;

impl Underlay {
    /// The uplink, for `status`. See [`Underlay::on_tick`] for `sends_in_clear`.
    pub fn uplink_status(&self, sends_in_clear: bool) -> UplinkStatus {
        let problem = self.watch.problem.clone();
        UplinkStatus {
            interface: self.uplink.name.clone(),
            driver: self.uplink.driver.name.clone(),
            problem: problem.or_else(|| self.ipsec_problem(sends_in_clear)),
            has_ingress_filters: self.has_ingress_filters,
            address: self.uplink.addr,
            mtu: self.uplink.mtu,
            inner_mtu: self.tables.read().local().mtu,
            data_port: self.options.data_port,
        }
    }

    /// The next hops of the other VTEPs, for `status`.
    pub fn vtep_status(&self) -> Vec<VtepStatus> {
        let members = self.members_by_vtep();
        let status = |vtep: VtepRow| {
            let member = members.get(&vtep.ip);
            VtepStatus {
                address: vtep.ip,
                host: member.map(|m| m.host.id),
                host_name: member.map_or("-".to_owned(), |m| m.host.name.clone()),
                state: state_of(member).to_owned(),
                next_hop: vtep.next_hop.and_then(mac_of),
                ifindex: vtep.next_hop.map(|h| h.ifindex),
                mtu: vtep.next_hop.map(|h| h.mtu),
            }
        };
        self.tables.read().vteps().map(status).collect()
    }

    /// The prober's counters.
    pub fn probe_counters(&self) -> ProbeCounters {
        let probes = self.prober.counters();
        ProbeCounters {
            answers: probes.answers,
            late: probes.late,
            unknown: probes.unknown,
        }
    }

    /// How the other VTEPs are reached, sorted by address.
    pub fn vteps(&self) -> Vec<VtepInfo> {
        let mut names = HashMap::new();
        let members = self.members_by_vtep();
        let tables = self.tables.read();
        let info = |vtep: VtepRow| {
            let member = members.get(&vtep.ip);
            let report = self.prober.report(vtep.ip);
            let us = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
            let latency = report.and_then(|report| report.latency);
            let probes = report.map_or(0, |report| report.probes);
            let lost = report.map_or(0, |report| report.lost);
            VtepInfo {
                address: vtep.ip,
                host: member.map(|m| m.host.id),
                host_name: member.map_or("-".to_owned(), |m| m.host.name.clone()),
                state: state_of(member).to_owned(),
                data_path: report.map_or(DataPath::Unknown, |report| report.path),
                latency: latency.map(|latency| LatencyInfo {
                    min_us: us(latency.min),
                    average_us: us(latency.average),
                    p99_us: us(latency.p99),
                }),
                loss_percent: (probes > 0).then(|| lost as f64 * 100.0 / probes as f64),
                path_mtu: report.and_then(|report| report.mtu),
                checksums: report.map_or(ChecksumState::Unknown, |report| report.checksums),
                path: HostId::of_path_addr(vtep.ip).map(|host| path_info(&self.cluster, host)),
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
        let fault = |member: Member| {
            let host = member.host;
            let is_silent = self
                .prober
                .report(host.vtep)
                .is_some_and(|it| is_silent(&it));
            if member.me || member.state != MemberState::Alive || !is_silent {
                return None;
            }
            let is_used = self
                .tables
                .read()
                .shared_with(host.vtep)
                .any(|it| !it.seals());
            let allow = format!(
                "allow {}/udp between {} and this host",
                host.data_port, host.vtep
            );
            // Without a connection, a host is only assumed to be alive, as most in a large network.
            let problem = match (host.is_behind_nat(), member.rtt.is_some()) {
                (true, true) => format!(
                    "probes on its path get no answer: {}",
                    path_info(&self.cluster, host.id)
                ),
                // A cluster with encrypted networks may keep the data port closed on purpose.
                (false, true) if is_used || !has_encrypted => {
                    format!("its agent answers, but its data path does not: {allow}")
                }
                (false, false) if is_used => {
                    format!("its data path does not answer: unless it is down, {allow}")
                }
                _ => return None,
            };
            Some((host, problem))
        };
        self.cluster
            .members()
            .into_iter()
            .filter_map(fault)
            .collect()
    }

    /// Why this host is cut off behind its NAT, if it is.
    pub fn relay_problem(&self) -> Option<String> {
        relay_problem(&self.cluster)
    }

    fn members_by_vtep(&self) -> HashMap<IpAddr, Member> {
        let members = self.cluster.members().into_iter();
        members.map(|member| (member.host.vtep, member)).collect()
    }
}

fn is_silent(report: &Report) -> bool {
    match report.path {
        DataPath::Answers => false,
        DataPath::Silent => true,
        DataPath::Unknown => report.lost >= LOST_PROBES,
    }
}

/// The next hop's MAC. A layer-3 interface has none.
fn mac_of(hop: NextHop) -> Option<MacAddr> {
    (hop.dst_mac != NO_MAC).then_some(MacAddr(hop.dst_mac))
}

/// The state of a VTEP's host according to the cluster. Static VTEPs have no host.
fn state_of(member: Option<&Member>) -> &'static str {
    match member.map(|m| m.state) {
        Some(MemberState::Alive) => "alive",
        Some(MemberState::Suspect) => "suspect",
        Some(MemberState::Down) => "down",
        None => "static",
    }
}
