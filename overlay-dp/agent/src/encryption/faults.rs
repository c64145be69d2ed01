//! Reports why encrypted networks carry no traffic.

use overlay_cluster::{Cluster, MemberState};
use overlay_core::model::{Encryption as Step, Host};
use overlay_esp::keys::Reachability;

use super::Encryption;
use crate::datapath::SharedTables;

impl Encryption {
    /// The faults, each with its host: this one if its crypt workers don't run, and each live host
    /// that shares an encrypted network with it while ESP packets between the two are lost.
    pub fn faults(&self, cluster: &Cluster, tables: &SharedTables) -> Vec<(Host, String)> {
        let me = cluster.me();
        if let Some(problem) = &self.problem {
            return vec![(me, format!("encrypted networks don't work: {problem}"))];
        }
        let members = cluster.members().into_iter();
        let alive = members.filter(|it| !it.me && it.state == MemberState::Alive);
        let fault = |host: Host| {
            let problem = describe(self.keys.reachability(host.id), &me, &host)?;
            let is_used = tables.read().shared_with(host.vtep).any(Step::seals);
            is_used.then_some((host, problem))
        };
        alive.filter_map(|member| fault(member.host)).collect()
    }
}

/// Names the direction in which packets are lost, and the remedy. `None` if none are.
fn describe(reachability: Reachability, me: &Host, peer: &Host) -> Option<String> {
    let ((first, from), (second, to)) =
        match (reachability.outbound_lost(), reachability.inbound_lost) {
            (false, false) => return None,
            (true, true) => (("between", me), ("and", peer)),
            (true, false) => (("from", me), ("to", peer)),
            (false, true) => (("from", peer), ("to", me)),
        };
    Some(format!(
        "encrypted packets {first} {} {second} {} are lost: allow {}/udp {first} {} {second} {}",
        from.name, to.name, to.esp_port, from.vtep, to.vtep
    ))
}
