//! The connections that this host has seen in audit mode, for each network. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use overlay_core::model::{NetworkId, Vni};
use overlay_core::policy::Connection;
use serde::{Deserialize, Serialize};

/// The maximum number of kinds of connections in one network.
const MAX_CONNECTIONS: usize = 4096;

/// What a host has seen in one network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditRecord {
    /// Each has a single port, or a range that is published.
    pub connections: BTreeSet<Connection>,
    /// Why connections may be missing.
    pub gaps: BTreeSet<String>,
}

/// The records of all networks, each with the network that it belongs to.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Records(pub BTreeMap<Vni, (NetworkId, AuditRecord)>);

impl AuditRecord {
    /// Adds a kind of connection, or else a gap. Returns whether the record has changed.
    pub fn insert(&mut self, connection: Connection) -> bool {
        if self.connections.len() < MAX_CONNECTIONS || self.connections.contains(&connection) {
            return self.connections.insert(connection);
        }
        self.gaps.insert(format!(
            "the agent has seen more than {MAX_CONNECTIONS} kinds of connections"
        ))
    }
}

impl Records {
    /// A network's record. That of an earlier network with the same VNI is dropped.
    pub fn of(&mut self, vni: Vni, id: NetworkId) -> &mut AuditRecord {
        let (known, record) = self
            .0
            .entry(vni)
            .or_insert_with(|| (id, AuditRecord::default()));
        if std::mem::replace(known, id) != id {
            *record = AuditRecord::default();
        }
        record
    }
}

#[cfg(test)]
mod tests {
    use overlay_core::policy::{PolicyDirection, PolicyProtocol, PortRange, Selector};

    use super::*;
    use crate::policies::audit::FILE;
    use crate::samples;

    #[test]
    fn a_port_scan_stays_within_the_bound_and_leaves_a_gap() {
        let to = |port| Connection {
            subject: Selector::Service("db".to_owned()),
            stack: None,
            has_other_networks: false,
            is_for_lookups: false,
            direction: PolicyDirection::Ingress,
            peer: Selector::Outside,
            protocol: Some(PolicyProtocol::Tcp),
            ports: Some(PortRange::one(port)),
        };
        let mut record = AuditRecord::default();
        assert!((1..=MAX_CONNECTIONS as u16).all(|port| record.insert(to(port))));
        assert!(!record.insert(to(1)) && record.gaps.is_empty());
        assert!(record.insert(to(60_000)) && !record.insert(to(60_001)));
        assert_eq!(
            (record.connections.len(), record.gaps.len()),
            (MAX_CONNECTIONS, 1)
        );
    }

    #[test]
    fn what_releases_since_0_4_0_wrote_is_read() {
        for (dir, peer, port) in [
            ("16816d0b/h1", "203.0.113.9", 7443),
            ("7095364b/h1", "192.168.1.1", 8000),
        ] {
            let (_, record) = &samples::load::<Records>(dir, FILE).0[&Vni::new(4096).unwrap()];
            let seen = Connection {
                subject: Selector::Service("web".to_owned()),
                stack: None,
                has_other_networks: false,
                is_for_lookups: false,
                direction: PolicyDirection::Egress,
                peer: peer.parse().unwrap(),
                protocol: Some(PolicyProtocol::Tcp),
                ports: Some(PortRange::one(port)),
            };
            assert_eq!(record.connections, [seen].into());
        }
    }
}
