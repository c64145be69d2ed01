//! Checks what other hosts have announced, compares the tables with it, and checks that their VTEPs
//! can be reached.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::IpAddr;

use overlay_api::DataPath;
use overlay_api::findings::{Code, Finding};
use overlay_cluster::{Cluster, MemberState};
use overlay_common::wire::{Ip16, ip16};
use overlay_core::model::{Encryption, HostId, MacAddr, Vni};
use overlay_dataplane::SharedTables;
use overlay_dataplane::tables::Origin;
use overlay_host::Uplink;

use super::Underlay;
use crate::reachability::probes::FLOOR;
use crate::reachability::relay_problem;
use crate::report::Report;

impl Underlay {
    /// Reports what is known about the uplink and the paths to other hosts.
    pub fn check(&self, report: &mut Report) {
        let (me, peers) = (self.cluster.me(), self.peers.statuses());
        let alive = peers.iter().filter(|peer| peer.is_alive());
        let alive: HashSet<IpAddr> = alive.map(|peer| peer.host.vtep).collect();
        if let Some(problem) = &self.watch.problem {
            report.add(Code::UplinkProblem, &self.uplink.name, problem);
        }
        if let Some(problem) = &self.hook_problem {
            report.add(Code::HookFailed, "hooks", problem);
        }
        for problem in self.cluster.paths().problems() {
            report.add(Code::NatTraversal, "NAT traversal", problem);
        }
        if let Some(problem) = relay_problem(&self.cluster) {
            report.push(Finding::new(Code::NatTraversal, "NAT traversal", problem).about(me.id));
        }
        let problems: HashMap<IpAddr, &str> = self.next_hops.problems().collect();
        for peer in &peers {
            if let Some(problem) = problems.get(&peer.host.vtep) {
                report.add_host(Code::NoNextHop, &peer.host, *problem);
            }
            if let Some((code, problem)) = peer.condition(me.manager) {
                report.add_host(code, &peer.host, problem);
            }
        }
        for (host, problem) in self.silent_data_paths() {
            report.add_host(Code::DataPathSilent, &host, problem);
        }
        self.check_path_mtus(report);
        let encrypts_all = self.cluster.state(|state| state.encrypts_all());
        for network in self.cluster.networks() {
            if network.encryption().is_mixed() {
                let problem = "its switch to encryption is not complete, so it accepts frames in \
                               the clear: run 'overlay-dp network update --encrypted' again";
                report.add(Code::EncryptionIncomplete, &network.name, problem);
            } else if encrypts_all && network.encryption() != Encryption::On {
                let problem =
                    "it is not encrypted yet: run 'overlay-dp cluster encryption on' again";
                report.add(Code::EncryptionIncomplete, &network.name, problem);
            }
        }
        for vtep in self.tables.read().vteps() {
            let is_told = problems.contains_key(&vtep.ip);
            if vtep.next_hop.is_none() && alive.contains(&vtep.ip) && !is_told {
                report.add(
                    Code::NoNextHop,
                    vtep.ip,
                    "no next hop to the VTEP of a live host",
                );
            }
        }
    }

    /// Traffic only adapts to a narrow path if its sender accepts ICMP errors.
    fn check_path_mtus(&self, report: &mut Report) {
        let Uplink { name, mtu, .. } = &self.uplink;
        // Paths through NAT have their own MTU, and IPsec narrows a path whatever the interface's is.
        let direct = self.vteps().into_iter().filter(|vtep| {
            vtep.path.is_none()
                && !self.is_covered(vtep.address)
                && vtep.data_path == DataPath::Answers
                && vtep.interface.as_ref() == Some(name)
        });
        for vtep in direct {
            if let Some((host, narrow)) = vtep.host.zip(vtep.path_mtu.filter(|own| own < mtu)) {
                // Probes are never smaller than that.
                let bound = if narrow == FLOOR { " or less" } else { "" };
                let problem = format!(
                    "the path to {} has an MTU of {narrow}{bound}, below the {mtu} of {name}, so large \
                     transfers stall if a host or a container drops ICMP errors: lower the interface's MTU",
                    vtep.host_name
                );
                report.push(Finding::new(Code::SmallMtu, vtep.host_name, problem).about(host));
            }
        }
    }
}

/// The VTEPs of hosts that aren't alive.
fn silent_vteps(cluster: &Cluster) -> HashSet<Ip16> {
    let members = cluster.members().into_iter();
    let silent = members.filter(|member| !member.me && member.state != MemberState::Alive);
    silent.map(|member| ip16(member.host.vtep)).collect()
}

/// Checks gossip, and the tables against it. This reads all endpoints, so it doesn't belong in the
/// event loop.
pub fn check_cluster(cluster: &Cluster, tables: &SharedTables, report: &mut Report) {
    check_gossip(cluster, &silent_vteps(cluster), report);
    check_tables(cluster, tables, report);
}

/// Checks that what hosts have announced is complete, and free of conflicts.
fn check_gossip(cluster: &Cluster, silent: &HashSet<Ip16>, report: &mut Report) {
    for member in cluster.members() {
        let alive = member.state == MemberState::Alive;
        if member.neighbour && alive && member.rtt.is_none() {
            // An agent that stops or restarts has this state for a moment.
            report.add_with(
                true,
                Code::GossipIncomplete,
                &member.host.name,
                "alive, but not connected",
            );
        }
    }
    for network in cluster.networks() {
        for host in cluster.unheard(network.vni) {
            let vtep = cluster.vtep_of(host).map(ip16);
            if !vtep.is_some_and(|vtep| silent.contains(&vtep)) {
                let problem = format!(
                    "{} has not announced its endpoints there",
                    host_name(cluster, host)
                );
                report.add(Code::GossipIncomplete, &network.name, problem);
            }
        }
        let mut macs: BTreeMap<MacAddr, (HostId, String)> = BTreeMap::new();
        let mut ips: BTreeMap<IpAddr, (HostId, String)> = BTreeMap::new();
        for (host, endpoint) in cluster.endpoints(network.vni) {
            let owner = (host, endpoint.name.clone());
            let others = endpoint
                .ips
                .iter()
                .filter_map(|ip| ips.insert(*ip, owner.clone()));
            let same_mac = macs.insert(endpoint.mac, owner.clone());
            for (other, name) in others.chain(same_mac) {
                report.add(
                    Code::DuplicateAddress,
                    format!("{} on {}", endpoint.name, host_name(cluster, host)),
                    format!("has the address of {name} on {}", host_name(cluster, other)),
                );
            }
        }
    }
}

fn check_tables(cluster: &Cluster, tables: &SharedTables, report: &mut Report) {
    let members: HashMap<HostId, IpAddr> = cluster
        .members()
        .into_iter()
        .filter(|m| !m.me)
        .map(|m| (m.host.id, m.host.vtep))
        .collect();
    let known: BTreeSet<IpAddr> = tables
        .read()
        .vteps()
        .filter(|v| v.host)
        .map(|v| v.ip)
        .collect();
    let wanted: BTreeSet<IpAddr> = members.values().copied().collect();
    for vtep in wanted.difference(&known) {
        report.add(Code::TableEntry, vtep, "a host's VTEP is missing");
    }
    for vtep in known.difference(&wanted) {
        report.add(Code::TableEntry, vtep, "a VTEP of no host of the cluster");
    }
    let mut rows: BTreeSet<(Vni, MacAddr, IpAddr)> = tables
        .read()
        .fdb()
        .filter_map(|row| match row.origin {
            Origin::Host(vtep) => Some((row.vni, row.mac, vtep)),
            _ => None,
        })
        .collect();
    let networks = cluster.networks();
    for network in tables.read().networks() {
        if !networks.iter().any(|agreed| agreed.vni == network.vni) {
            report.add(
                Code::TableEntry,
                &network.name,
                "the network no longer exists",
            );
        }
    }
    for network in networks {
        if tables.read().network(network.vni) != Some(&network) {
            report.add(
                Code::TableEntry,
                &network.name,
                "the network differs from the cluster state",
            );
        }
        for (host, endpoint) in cluster.endpoints(network.vni) {
            let Some(vtep) = members.get(&host) else {
                continue;
            };
            if !rows.remove(&(network.vni, endpoint.mac, *vtep)) {
                report.add(
                    Code::TableEntry,
                    &endpoint.name,
                    format!("missing behind {vtep}"),
                );
            }
        }
    }
    for (vni, mac, vtep) in rows {
        let problem = format!("listed behind {vtep}, which no longer has it (VNI {vni})");
        report.add(Code::TableEntry, mac, problem);
    }
}

fn host_name(cluster: &Cluster, id: HostId) -> String {
    if id == cluster.me().id {
        return "this host".to_owned();
    }
    cluster.state(|state| state.host_label(id))
}
