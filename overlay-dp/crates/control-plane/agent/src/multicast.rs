//! Multicast groups: announces to other hosts what containers here have joined, and lists the
//! members everywhere.

use std::collections::{BTreeMap, BTreeSet};

use overlay_api::findings::Code;
use overlay_api::mdb::MdbRow;
use overlay_cluster::Cluster;
use overlay_core::model::Vni;
use overlay_core::multicast::Group;
use overlay_dataplane::slowpath::MdbEntry;
use overlay_dataplane::tables::GroupRow;
use overlay_dataplane::{Datapath, SharedTables};

use crate::local::LocalState;
use crate::report::{Report, network_name};
use crate::underlay::Underlay;

/// Announces which groups have members here. Until that is known, other hosts keep what the last
/// agent announced.
pub fn announce_groups(cluster: &Cluster, datapath: &Datapath) {
    if let Some(members) = datapath.slow().members() {
        for (vni, groups) in local_groups(cluster, &members) {
            cluster.set_groups(vni, &groups);
        }
    }
}

/// The members of all groups: first this host's containers, then other hosts.
pub fn mdb(datapath: &Datapath, ports: &LocalState, underlay: &Underlay) -> Vec<MdbRow> {
    let tables = datapath.tables().read();
    let row = |vni: Vni, group: Group| MdbRow {
        network: tables
            .network(vni)
            .map_or_else(|| vni.to_string(), |network| network.name.clone()),
        vni,
        group: group.ip(),
        container: None,
        port: None,
        host_name: None,
        vtep: None,
    };
    let members = datapath.slow().members();
    let members = members.iter().flat_map(|members| members.iter());
    let local = members.filter_map(|member| {
        let port = ports.port_at(member.ifindex)?;
        Some(MdbRow {
            container: Some(port.endpoint.name.clone()),
            port: Some(port.local.port.clone()),
            ..row(Vni::new(member.vni)?, member.group)
        })
    });
    let remote = tables.groups().map(|of| {
        let host = underlay.host_at(of.vtep);
        MdbRow {
            host_name: host.map(|host| host.name.clone()),
            vtep: Some(of.vtep),
            ..row(of.vni, of.group)
        }
    });
    let mut rows: Vec<MdbRow> = local.chain(remote).collect();
    rows.sort_by(|a, b| (&a.network, a.group, a.vtep).cmp(&(&b.network, b.group, b.vtep)));
    rows
}

/// Compares what hosts have announced with the tables, and what this host has announced with the
/// `members` among its containers.
pub fn check(
    cluster: &Cluster,
    tables: &SharedTables,
    members: Option<&[MdbEntry]>,
    report: &mut Report,
) {
    // Groups change with each container, and the slow path and gossip follow on their own threads.
    let mut add = |vni, problem| {
        report.add_with(
            true,
            Code::GossipIncomplete,
            network_name(cluster, vni),
            problem,
        )
    };
    let mut announced = BTreeSet::new();
    for network in cluster.networks() {
        for (host, groups) in cluster.groups(network.vni) {
            let vtep = cluster.vtep_of(host);
            let row = |group| Some((network.vni, group, vtep?));
            announced.extend(groups.into_iter().filter_map(row));
        }
    }
    let row = |of: GroupRow| (of.vni, of.group, of.vtep);
    let known: BTreeSet<_> = tables.read().groups().map(row).collect();
    for (vni, group, vtep) in announced.difference(&known) {
        add(*vni, format!("{group}: members behind {vtep} are missing"));
    }
    for (vni, group, vtep) in known.difference(&announced) {
        let problem = format!("{group}: listed with members behind {vtep}, which has none");
        add(*vni, problem);
    }
    for (vni, groups) in members.into_iter().flat_map(|it| local_groups(cluster, it)) {
        if cluster.own_groups(vni) != groups {
            let problem = "the groups announced to other hosts differ from those that containers \
                           have joined";
            add(vni, problem.to_owned());
        }
    }
}

/// The groups by network, including networks that have none, or none any more.
fn local_groups(cluster: &Cluster, members: &[MdbEntry]) -> BTreeMap<Vni, BTreeSet<Group>> {
    let me = cluster.me().id;
    let held = cluster.state(|state| state.networks_of(me));
    let mut groups: BTreeMap<Vni, BTreeSet<Group>> = BTreeMap::new();
    for vni in held.into_iter().chain(cluster.networks_with_groups()) {
        groups.insert(vni, BTreeSet::new());
    }
    for member in members {
        if let Some(vni) = Vni::new(member.vni) {
            groups.entry(vni).or_default().insert(member.group);
        }
    }
    groups
}
