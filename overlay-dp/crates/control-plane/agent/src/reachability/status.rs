//! All that is known about a peer at one moment, and the faults that follow from it.

use overlay_api::findings::Code;
use overlay_api::{DataPath, PathInfo, PathKind};
use overlay_cluster::{Member, MemberState};
use overlay_core::model::Host;
use overlay_esp::keys::Reachability as EspVerdict;

use super::probes::Report;
use super::table::PeerTable;

/// A data path that has never answered counts as silent after this many lost probes.
const LOST_PROBES: usize = 3;

/// A snapshot of one peer.
#[derive(Clone, Debug)]
pub struct PeerStatus {
    /// Its record, with the chosen address as its VTEP.
    pub host: Host,
    /// SWIM's verdict on its agent.
    pub agent: MemberState,
    /// The measurements of its path. `None` if it has never had a route.
    pub probes: Option<Report>,
    /// The NAT path, if that is the chosen one.
    pub nat_path: Option<PathInfo>,
    /// Without a connection, an agent is only assumed to be alive, as most in a large network are.
    is_connected: bool,
    esp: EspVerdict,
}

/// Whether a peer's data port is needed.
#[derive(Clone, Copy, Debug)]
pub struct Usage {
    /// Whether this host shares an unencrypted network with the peer.
    pub shares_cleartext: bool,
    /// Whether the cluster has encrypted networks. It may then keep the port closed on purpose.
    pub has_encrypted: bool,
}

impl PeerStatus {
    /// `member` and `nat_path` are the current readings of SWIM and of the NAT path's engine.
    pub(super) fn new(table: &PeerTable, member: Member, nat_path: Option<PathInfo>) -> PeerStatus {
        PeerStatus {
            agent: member.state,
            probes: table.probes.report(member.host.vtep),
            nat_path,
            is_connected: member.rtt.is_some(),
            esp: table
                .peer(member.host.id)
                .map(|it| it.esp)
                .unwrap_or_default(),
            host: member.host,
        }
    }

    /// Whether SWIM has its agent alive.
    pub fn is_alive(&self) -> bool {
        self.agent == MemberState::Alive
    }

    /// Whether its NAT path works. `None` if that is not the chosen path.
    pub fn nat_path_works(&self) -> Option<bool> {
        let path = self.nat_path.as_ref()?;
        Some(!matches!(path.kind, PathKind::Idle | PathKind::None))
    }

    /// Describes the fault and its remedy if a live peer's data path is needed, and doesn't answer.
    pub fn data_path_fault(&self, usage: impl FnOnce() -> Usage) -> Option<String> {
        if !self.is_alive() || !self.is_silent() {
            return None;
        }
        let (usage, port, vtep) = (usage(), self.host.data_port, self.host.vtep);
        let allow = format!("allow {port}/udp between {vtep} and this host");
        Some(match (&self.nat_path, self.is_connected) {
            (Some(path), true) => format!("probes on its path get no answer: {path}"),
            (None, true) if usage.shares_cleartext || !usage.has_encrypted => {
                format!("its agent answers, but its data path does not: {allow}")
            }
            (None, false) if usage.shares_cleartext => {
                format!("its data path does not answer: unless it is down, {allow}")
            }
            _ => return None,
        })
    }

    /// Describes an agent that is down, and a path that keeps losing packets. Every host would say the
    /// same of a dead one, so only a manager does.
    pub fn condition(&self, is_manager: bool) -> Option<(Code, String)> {
        let Host {
            vtep, gossip_port, ..
        } = self.host;
        let answers = self
            .probes
            .filter(|probes| probes.path == DataPath::Answers);
        match (self.agent, answers) {
            // A path through NAT needs the agent.
            (MemberState::Down, Some(_)) if self.nat_path.is_none() => Some((
                Code::AgentSilent,
                format!(
                    "it answers on the data path, but not in gossip: start its agent, or open UDP \
                     port {gossip_port} between the hosts"
                ),
            )),
            (MemberState::Down, _) => is_manager.then(|| {
                let problem = "it is down: start it, or if it is gone, see 'overlay-dp host rm'";
                (Code::HostDown, problem.to_owned())
            }),
            (
                _,
                Some(Report {
                    is_lossy: true,
                    lost,
                    probes,
                    ..
                }),
            ) => {
                let path = match &self.nat_path {
                    Some(path) => format!("its path ({})", path.way()),
                    None => format!("the links and firewalls on the way to {vtep}"),
                };
                let problem =
                    format!("{lost} of the last {probes} probes to it were lost: check {path}");
                Some((Code::PacketLoss, problem))
            }
            _ => None,
        }
    }

    /// Names the direction and the remedy if ESP packets between `me` and a live peer are lost.
    pub fn esp_fault(&self, me: &Host) -> Option<String> {
        let peer = self.is_alive().then_some(&self.host)?;
        let ((first, from), (second, to)) = match (self.esp.outbound_lost(), self.esp.inbound_lost)
        {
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

    fn is_silent(&self) -> bool {
        self.probes.is_some_and(|report| match report.path {
            DataPath::Answers => false,
            DataPath::Silent => true,
            DataPath::Unknown => report.lost >= LOST_PROBES,
        })
    }
}
