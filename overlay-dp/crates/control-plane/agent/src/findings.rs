//! What the event loop knows to be wrong, without comparing tables or asking another host.

use std::net::IpAddr;
use std::time::Instant;

use overlay_api::findings::{Code, Finding};
use overlay_cluster::Cluster;
use overlay_common::wire::ip16;
use overlay_dataplane::Asked;

use crate::local::ContainerPort;
use crate::policies::label_problems;
use crate::reconciler::{Components, Reconciler};
use crate::report::Report;

/// The findings of this host's components.
pub fn known(cluster: &Cluster, reconciler: &Reconciler, parts: &Components) -> Report {
    let (mut report, me) = (Report::default(), cluster.me().id);
    if let Some(problem) = parts.egress.firewall().problem() {
        let problem = format!("its firewall rules are incomplete: {problem}");
        report.push(Finding::new(Code::RulesIncomplete, "ways out", problem).about(me));
    }
    for problem in parts.ports.pods().iter().flat_map(|pods| pods.problems()) {
        report.push(Finding::new(Code::NetworkPolicies, "network policies", problem).about(me));
    }
    report.findings.extend(parts.disk.finding());
    if let Some(problem) = parts.datapath.internal_error() {
        report.add(Code::InternalError, "eBPF programs", problem);
    }
    let desired = reconciler.desired();
    for (subject, problem) in label_problems(desired) {
        // A container that starts may wait for its labels.
        let is_pending = desired.ports.values().any(|own| own.port.labels.is_pending);
        report.add_with(is_pending, Code::InvalidLabel, subject, problem);
    }
    parts.underlay.check(&mut report);
    for (host, problem) in parts.encryption.faults(cluster, parts.datapath.tables()) {
        report.add_host(Code::EncryptionFails, &host, problem);
    }
    for mismatch in cluster.mismatches() {
        let name = cluster.state(|state| state.host_label(mismatch.host));
        let code = if mismatch.is_outdated {
            Code::OldRelease
        } else {
            Code::OtherCa
        };
        let finding = Finding::new(code, format!("host {name}"), mismatch.problem);
        report.push(finding.about(mismatch.host));
    }
    for (port, ip) in stale_addresses(cluster, parts) {
        let problem = format!(
            "keeps asking for {ip}, which no container has: restart it, or make it resolve names again"
        );
        report.add(Code::StaleAddress, &port.endpoint.name, problem);
    }
    report
}

/// The containers that keep asking for an address that nobody has, each with that address.
fn stale_addresses<'a>(
    cluster: &Cluster,
    parts: &'a Components,
) -> Vec<(&'a ContainerPort, IpAddr)> {
    let stale = |Asked { ifindex, ip }| {
        let port = parts.ports.state().port_at(ifindex)?;
        let vni = port.endpoint.vni;
        // A floating address has no holder for a while when it moves.
        let is_floating = cluster.state(|state| {
            let offset = state.network(vni).and_then(|network| network.offset_of(ip));
            offset.is_some_and(|offset| state.is_floating(vni, offset))
        });
        let entry = parts
            .datapath
            .tables()
            .read()
            .neighbour_entry(vni.get(), ip16(ip))
            .is_some();
        (!port.endpoint.router && !is_floating && !entry).then_some((port, ip))
    };
    let asked = parts
        .datapath
        .slow()
        .unanswered()
        .persistent(Instant::now());
    asked.into_iter().filter_map(stale).collect()
}
