//! Finds out what would happen to a frame: once with the verdict functions and the agent's tables,
//! and once with the BPF programs and their maps.

use overlay_api::datapath::HookKind;
use overlay_bpf::{Action, Site};
use overlay_common::esp;
use overlay_common::layout::{
    Config, FdbEntry, FdbKey, NeighbourEntry, NeighbourKey, NetworkEntry, PortEntry, VtepEntry,
};
use overlay_common::policy::{self, PolicyEntry};
use overlay_common::punt::{self, Kind};
use overlay_common::verdict::{self, Frame, Tables as _, Verdict, Way, from_port, from_uplink};
use overlay_common::wire::{ETH_LEN, ETH_P_IPV6, Family, Ip16, map_v4};
use overlay_core::model::MacAddr;
use overlay_core::tables::Tables;
use std::net::{IpAddr, Ipv6Addr};

use super::Datapath;

/// A frame, and where it arrives.
#[derive(Clone, Debug)]
pub struct TestRun {
    /// The ifindex of the port that it arrives on. `None` for the uplink.
    pub port: Option<u32>,
    /// Whether it arrived encrypted, and has been decrypted since. Always false for frames from a
    /// port.
    pub sealed: bool,
    /// The whole frame, from its Ethernet header on.
    pub frame: Vec<u8>,
}

/// What happens to the frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TableOutcome {
    /// It isn't ours, and goes to the host's network stack.
    Passed,
    /// Dropped, for this reason.
    Dropped(&'static str),
    /// Punted to the agent, for this reason.
    ToAgent(&'static str),
    /// Sent to a VTEP.
    Encapsulated(Encapsulation),
    /// Delivered to a local port, given by ifindex.
    Switched(u32),
    /// Decapsulated and delivered to a local port, given by ifindex.
    Decapsulated(u32),
    /// It is for a service's VIP. It gets a backend's address instead, and is then evaluated again.
    Balanced,
    /// An ARP or neighbour request, answered with this MAC address.
    Answered(MacAddr),
    /// An ESP packet, which a crypt worker decrypts.
    ToBeOpened,
    /// Another verdict, in its debug format.
    Other(String),
}

/// How a frame is sent to a VTEP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Encapsulation {
    /// The VTEP's address.
    pub vtep: IpAddr,
    /// The interface to send on, by ifindex.
    pub ifindex: u32,
    /// The next hop's MAC address.
    pub next_hop: MacAddr,
    /// The largest packet from a container that fits, in bytes.
    pub mtu: u32,
    /// Whether it is encrypted first.
    pub sealed: bool,
}

/// What the tables and the programs decide.
#[derive(Debug)]
pub struct TestRunResult {
    /// The outcome according to the agent's tables.
    pub tables: TableOutcome,
    /// Why policies deny the frame, if they do.
    pub policy: Option<String>,
    /// The outcome in the BPF program, or why it couldn't be run.
    pub programs: Result<ProgramOutcome, String>,
    /// The program's name.
    pub program: &'static str,
}

/// What a program does with a frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProgramOutcome {
    /// Passes it to the host's network stack.
    Passed,
    /// Drops it, for one of these reasons.
    Dropped(Vec<&'static str>),
    /// Punts it to the agent, for this reason.
    ToAgent(&'static str),
    /// Sends it out, as these bytes.
    Sent(Vec<u8>),
    /// Passes it to a crypt worker, as these bytes. They go to a VTEP once they are encrypted.
    ToSeal(Vec<u8>),
    /// Passes it to a crypt worker, to be decrypted.
    ToOpen,
}

impl Datapath {
    /// Evaluates a frame. `uplink` is the uplink's ifindex.
    pub fn test_run(&mut self, run: &TestRun, is_router: bool, uplink: u32) -> TestRunResult {
        let tables = self.tables.read();
        let (bytes, view) = (Bytes(&run.frame), View(&tables));
        let verdict = match run.port {
            Some(ifindex) => match from_port(&bytes, &view, ifindex) {
                Verdict::Leave(leaving) => verdict::leave(&bytes, &view, &leaving),
                other => other,
            },
            None if run.sealed => from_uplink(&bytes, &view, Way::Sealed),
            None => from_uplink(&bytes, &view, Way::Clear),
        };
        let outcome = outcome(&verdict);
        let policy = policy_of(run, &bytes, &view);
        drop(tables);
        let mut frame = run.frame.clone();
        let (site, kind, ifindex) = match run.port {
            Some(ifindex) => (Site::Port, self.plan.port_hook(is_router).0, ifindex),
            None if run.sealed => {
                // Mark it like a crypt worker would.
                if let Some(eth) = frame.first_chunk_mut::<ETH_LEN>() {
                    *eth = punt::encode(Kind::Opened, None, 0, punt::ethertype(eth));
                }
                let near = self.crypt.near_ifindex;
                (Site::CryptNear, HookKind::Tcx, near)
            }
            None => match self.interface_of_sender(&frame).filter(|it| *it != uplink) {
                Some(other) => (Site::Uplink, HookKind::Tcx, other),
                None => (Site::Uplink, self.plan.uplink, uplink),
            },
        };
        TestRunResult {
            tables: outcome,
            policy,
            programs: self.try_program(site, kind, ifindex, &frame),
            program: site.program(kind),
        }
    }

    /// The interface by which the outer source of a frame is reached.
    fn interface_of_sender(&self, frame: &[u8]) -> Option<u32> {
        let ip = frame.get(ETH_LEN..)?;
        let sender = match ip.first()? >> 4 {
            4 => map_v4(*ip.get(12..)?.first_chunk()?),
            _ => *ip.get(8..)?.first_chunk()?,
        };
        let ifindex = self.tables.read().vtep_entry(&sender)?.ifindex;
        self.hooked.as_ref()?.get(&ifindex).copied()
    }

    fn try_program(
        &mut self,
        site: Site,
        kind: HookKind,
        ifindex: u32,
        frame: &[u8],
    ) -> Result<ProgramOutcome, String> {
        let tried = self.bpf.test_run(site, kind, ifindex, frame);
        let tried = tried.map_err(|error| format!("{error:#}"))?;
        let marker = tried.bytes.first_chunk::<ETH_LEN>().and_then(punt::decode);
        Ok(match (tried.action, marker) {
            (Action::Pass, _) => ProgramOutcome::Passed,
            (Action::Drop, _) => {
                ProgramOutcome::Dropped(tried.drops.iter().map(|r| r.name()).collect())
            }
            (Action::Redirect, Some(marker))
                if matches!(
                    marker.kind,
                    Kind::FromPort | Kind::FromUplink | Kind::FromOpened
                ) =>
            {
                ProgramOutcome::ToAgent(marker.reason.map_or("unknown", |reason| reason.name()))
            }
            (Action::Redirect, Some(marker)) if marker.kind == Kind::ToSeal => {
                ProgramOutcome::ToSeal(tried.bytes)
            }
            (Action::Redirect, Some(marker)) if marker.kind == Kind::ToOpen => {
                ProgramOutcome::ToOpen
            }
            (Action::Redirect, _) => ProgramOutcome::Sent(tried.bytes),
        })
    }
}

fn outcome(verdict: &Verdict<'_>) -> TableOutcome {
    match verdict {
        Verdict::Pass => TableOutcome::Passed,
        Verdict::Drop(reason) => TableOutcome::Dropped(reason.name()),
        Verdict::Punt { reason, .. } => TableOutcome::ToAgent(reason.name()),
        Verdict::Encap {
            vtep, dst, seal, ..
        } => TableOutcome::Encapsulated(Encapsulation {
            vtep: IpAddr::V6(Ipv6Addr::from_octets(**dst)).to_canonical(),
            ifindex: vtep.ifindex,
            next_hop: MacAddr(vtep.dst_mac),
            mtu: match seal {
                true => esp::inner_mtu(vtep.mtu),
                false => vtep.mtu,
            },
            sealed: *seal,
        }),
        Verdict::Open => TableOutcome::ToBeOpened,
        Verdict::Switch { ifindex, .. }
        | Verdict::Enter { ifindex, .. }
        | Verdict::Route { ifindex, .. } => TableOutcome::Switched(*ifindex),
        Verdict::Decap { ifindex, .. } => TableOutcome::Decapsulated(*ifindex),
        Verdict::Balance { .. } => TableOutcome::Balanced,
        Verdict::ArpReply { mac } | Verdict::NdReply { mac } => {
            TableOutcome::Answered(MacAddr(*mac))
        }
        other => TableOutcome::Other(format!("{other:?}")),
    }
}

/// Why the policies of the frame's destination deny it, if they do.
fn policy_of(run: &TestRun, bytes: &Bytes<'_>, view: &View<'_>) -> Option<String> {
    let (at, vni) = match run.port {
        Some(ifindex) => (0, view.port(ifindex)?.vni),
        None => {
            let family = match punt::ethertype(&bytes.load(0)?) {
                ETH_P_IPV6 => Family::V6,
                _ => Family::V4,
            };
            let at = family.outer_len();
            let [a, b, c] = bytes.load(at - 4)?;
            (at, u32::from_be_bytes([0, a, b, c]))
        }
    };
    let port = view.fdb(&FdbKey::new(vni, bytes.load(at)?))?.port()?;
    policy::judge(bytes, at, view, vni, port).err()?;
    let index = policy::deciding(bytes, at, view, vni, port);
    let name = index.and_then(|index| Some(view.0.policy_at(port, index)?.name.clone()));
    Some(match name {
        Some(name) => format!("policy '{name}' denies it"),
        None => "no policy allows it".to_owned(),
    })
}

/// A frame in memory.
struct Bytes<'a>(&'a [u8]);

impl Frame for Bytes<'_> {
    fn read<const N: usize, R>(
        &self,
        offset: usize,
        take: impl FnOnce(&[u8; N]) -> R,
    ) -> Option<R> {
        self.0.get(offset..)?.first_chunk().map(take)
    }

    fn total_len(&self) -> u32 {
        u32::try_from(self.0.len()).unwrap_or(u32::MAX)
    }

    fn gso_size(&self) -> u32 {
        0
    }
}

/// The agent's tables, as the verdict functions need them.
struct View<'a>(&'a Tables);

impl verdict::Tables for View<'_> {
    fn config(&self) -> Option<&Config> {
        Some(self.0.config())
    }

    fn port(&self, ifindex: u32) -> Option<&PortEntry> {
        self.0.port_entry(ifindex)
    }

    fn network(&self, vni: u32) -> Option<&NetworkEntry> {
        self.0.network_entry(vni)
    }

    fn fdb(&self, key: &FdbKey) -> Option<&FdbEntry> {
        self.0.fdb_entry(key)
    }

    fn neighbour(&self, key: &NeighbourKey) -> Option<&NeighbourEntry> {
        self.0.neighbour_entry(key.vni(), key.ip())
    }

    fn vtep(&self, ip: &Ip16) -> Option<&VtepEntry> {
        self.0.vtep_entry(ip)
    }

    fn may_route(&self, port: u32, ip: &Ip16) -> bool {
        self.0.may_route(port, ip)
    }

    fn may_use(&self, port: u32, ip: &Ip16) -> bool {
        self.0.may_use(port, ip)
    }

    fn has_spi(&self, _: u32) -> bool {
        false
    }

    fn policy(&self, port: u32) -> Option<&PolicyEntry> {
        self.0.policy_entry(port)
    }
}
