//! The kinds of disasters, and which host has which part in one.

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use crate::chaos::damage::Down;
use crate::chaos::{HOSTS, MANAGERS};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disaster {
    /// A worker is put back to a snapshot.
    WorkerSnapshot,
    /// So is one of three managers.
    MinoritySnapshot,
    /// So are two of three managers, or all three.
    MajoritySnapshot,
    /// So is the only manager.
    OnlyManagerSnapshot,
    /// Two of three managers are gone, and return after the third has recovered.
    MajorityLost,
    /// All managers are gone. One is installed anew from an old backup, and the others return.
    OldBackup,
    /// All managers are gone for good, without a backup. They are installed anew as workers.
    NoBackup,
}

impl Disaster {
    /// In an order that needs few changes of roles.
    pub const SNAPSHOTS: [Disaster; 4] = [
        Disaster::MinoritySnapshot,
        Disaster::MajoritySnapshot,
        Disaster::OnlyManagerSnapshot,
        Disaster::WorkerSnapshot,
    ];
    pub const LOSSES: [Disaster; 3] = [
        Disaster::MajorityLost,
        Disaster::OldBackup,
        Disaster::NoBackup,
    ];

    /// Whether a host is installed anew.
    pub fn reinstalls(self) -> bool {
        matches!(self, Disaster::OldBackup | Disaster::NoBackup)
    }
}

/// What a host knows, compared with those that run during the recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Knows {
    /// It goes down some commands before the disaster.
    Less,
    Same,
    /// It knows a network that only the victims have seen.
    More,
}

#[derive(Debug)]
pub struct Plan {
    pub kind: Disaster,
    /// The managers before the disaster.
    pub managers: Vec<usize>,
    pub victims: Vec<usize>,
    /// A host that runs throughout. It is a manager if one is left.
    pub survivor: usize,
    /// A host that is down during the recovery.
    pub absent: Option<(usize, Down)>,
    /// What the absent host knows.
    pub knows: Knows,
    /// Whether the backup or snapshot may be from before earlier disasters.
    pub prefers_old: bool,
}

impl Plan {
    /// Keeps as many of the `current` managers as it can.
    pub fn new(kind: Disaster, current: &[usize], rng: &mut StdRng) -> Plan {
        let any = if current.len() == 1 { 1 } else { MANAGERS };
        let (count, lost) = match kind {
            Disaster::WorkerSnapshot => (any, 0),
            Disaster::MinoritySnapshot => (MANAGERS, 1),
            Disaster::MajoritySnapshot => (MANAGERS, rng.random_range(2..=MANAGERS)),
            Disaster::MajorityLost => (MANAGERS, MANAGERS - 1),
            Disaster::OnlyManagerSnapshot => (1, 1),
            Disaster::OldBackup | Disaster::NoBackup => (any, any),
        };
        let mut hosts: Vec<usize> = (1..=HOSTS).collect();
        hosts.shuffle(rng);
        hosts.sort_by_key(|host| !current.contains(host));
        let mut managers = hosts[..count].to_vec();
        managers.sort_unstable();
        let victims = match lost {
            0 => vec![hosts[count]],
            _ => hosts[..lost].to_vec(),
        };
        let down = [Down::Agent, Down::Unplugged][rng.random_range(0..2)];
        let absent = rng.random_ratio(2, 3).then_some((hosts[HOSTS - 1], down));
        let knows = match (absent, rng.random_range(0..4)) {
            (Some(_), 0) => Knows::Less,
            // The victims need a quorum for that.
            (Some(_), 2..) if 2 * lost > count => Knows::More,
            _ => Knows::Same,
        };
        Plan {
            kind,
            managers,
            victims,
            survivor: hosts[lost],
            absent,
            knows,
            prefers_old: rng.random(),
        }
    }
}
