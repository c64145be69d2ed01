//! Finds out what would happen to a frame: once with the verdict functions and the agent's tables,
//! and once with the BPF programs and their maps.

use std::net::IpAddr;

use overlay_common::esp;
use overlay_common::punt::{self, Kind};
use overlay_common::verdict::{self, Verdict, Way, from_port, from_uplink};
use overlay_common::wire::{ETH_LEN, map_v4};
use overlay_core::datapath::HookKind;
use overlay_core::model::{MacAddr, ip_addr};

use super::{Datapath, View};
use crate::bpf::{Action, Site};
use crate::slowpath::Bytes;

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
    /// Why policies in audit mode would deny it, if they would.
    pub audit: Option<String>,
    /// The DNS name from which the sender has got the destination's address, if it is known.
    pub domain: Option<String>,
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
        let (bytes, view) = (Bytes::whole(&run.frame), View(&tables));
        let verdict = match run.port {
            Some(ifindex) => match from_port(&bytes, &view, ifindex) {
                Verdict::Leave(leaving) => verdict::leave(&bytes, &view, &leaving),
                other => other,
            },
            None if run.sealed => from_uplink(&bytes, &view, Way::Sealed),
            None => from_uplink(&bytes, &view, Way::Clear),
        };
        let outcome = outcome(&verdict);
        let inner = view.inner(&bytes, run.port.unwrap_or(0));
        let mut policy = inner.and_then(|inner| view.denial(&bytes, inner));
        let audit = inner.and_then(|inner| view.audit_denial(&bytes, inner));
        drop(tables);
        let mut frame = run.frame.clone();
        let (site, kind, ifindex) = match run.port {
            Some(ifindex) if is_router => (Site::Port, HookKind::Tcx, ifindex),
            Some(ifindex) => (Site::Port, self.port_choice.kind, ifindex),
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
                None => (Site::Uplink, self.plan.uplink.kind, uplink),
            },
        };
        let programs = self.try_program(site, kind, ifindex, &mut frame);
        if let (TableOutcome::Balanced, Ok(ProgramOutcome::Dropped(_)), Some(inner)) =
            (&outcome, &programs, inner)
        {
            // Policies apply to the backend, which only the program's result shows.
            policy = View(&self.tables.read()).denial(&Bytes::whole(&frame), inner);
        }
        TestRunResult {
            tables: outcome,
            policy,
            audit,
            domain: None,
            programs,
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

    /// Runs a program. If that drops the frame, `frame` gets the changes that it has made before.
    fn try_program(
        &mut self,
        site: Site,
        kind: HookKind,
        ifindex: u32,
        frame: &mut Vec<u8>,
    ) -> Result<ProgramOutcome, String> {
        let tried = self.bpf.test_run(site, kind, ifindex, frame);
        let tried = tried.map_err(|error| format!("{error:#}"))?;
        let marker = tried.bytes.first_chunk::<ETH_LEN>().and_then(punt::decode);
        Ok(match (tried.action, marker) {
            (Action::Pass, _) => ProgramOutcome::Passed,
            (Action::Drop, _) => {
                *frame = tried.bytes;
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
                ProgramOutcome::ToSeal(with_ip_ethertype(tried.bytes))
            }
            (Action::Redirect, Some(marker)) if marker.kind == Kind::ToOpen => {
                ProgramOutcome::ToOpen
            }
            (Action::Redirect, _) => ProgramOutcome::Sent(tried.bytes),
        })
    }
}

/// Replaces [`punt::ETH_P_TO_CRYPT`] with the EtherType of the frame's IP version.
fn with_ip_ethertype(mut frame: Vec<u8>) -> Vec<u8> {
    if let Some([.., high, low, version]) = frame.first_chunk_mut::<{ ETH_LEN + 1 }>() {
        [*high, *low] = punt::ip_ethertype(*version).to_be_bytes();
    }
    frame
}

fn outcome(verdict: &Verdict<'_>) -> TableOutcome {
    match verdict {
        Verdict::Pass => TableOutcome::Passed,
        Verdict::Drop(reason) => TableOutcome::Dropped(reason.name()),
        Verdict::Punt { reason, .. } => TableOutcome::ToAgent(reason.name()),
        Verdict::Encap {
            vtep, dst, seal, ..
        } => TableOutcome::Encapsulated(Encapsulation {
            vtep: ip_addr(dst),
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
