//! Which hook the uplink and the ports get, and why.

use std::time::Instant;

use anyhow::Result;
use overlay_core::datapath::HookKind;
use overlay_host::{Uplink, XdpAttachment, XdpFeatures};

use super::proof::{self, Card, Proof};

/// Which hooks carry the data path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// tcx, or XDP on the uplink if a trial has shown it to be faster.
    #[default]
    Auto,
    /// Native XDP on the ports and the uplink, where they support it.
    Xdp,
    /// tcx on the ports and the uplink, or clsact before Linux 6.6.
    Tcx,
}

/// A hook, and the reason that `status` gives for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Choice {
    /// The hook.
    pub kind: HookKind,
    /// The reason.
    pub why: String,
}

/// The uplink's hook, and when it is chosen again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The hook.
    pub uplink: Choice,
    /// If the hook is only on trial, when the trial ends at the latest.
    pub tried_until: Option<Instant>,
    /// Set if tcx stands in for XDP until the interface changes.
    pub retry: Option<XdpRetry>,
}

/// The properties of an interface that decide whether XDP works on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkState {
    /// Its MTU, which many drivers limit with XDP.
    pub mtu: u32,
    /// What its driver reports.
    pub features: Option<XdpFeatures>,
    /// Its XDP program.
    pub program: Option<XdpAttachment>,
}

/// Waits for a change of an interface on which XDP has failed. A timer would not do, because each
/// attempt may reset the link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum XdpRetry {
    /// The kernel may not have released our program yet, which changes some drivers' features.
    Detaching,
    /// The driver has refused our program.
    Refused,
    /// XDP fails in this state.
    Watching(LinkState),
}

impl Choice {
    /// tcx, for this reason.
    pub fn tcx(why: impl Into<String>) -> Choice {
        let (kind, why) = (HookKind::Tcx, why.into());
        Choice { kind, why }
    }

    /// The hook of containers' ports. They redirect frames to each interface that leads to another
    /// host, and only an interface with an XDP program reliably sends XDP frames. `secondary` names
    /// such an interface besides the uplink.
    pub fn for_ports(mode: Mode, uplink: &Choice, secondary: Option<&str>) -> Choice {
        match (mode, uplink.kind, secondary) {
            (Mode::Auto, ..) => Choice::tcx("auto: keeps the container's segmentation offload"),
            (Mode::Tcx, ..) => Choice::tcx("--datapath tcx"),
            (Mode::Xdp, HookKind::Xdp, Some(name)) => Choice::tcx(format!(
                "a route to another host uses {name}, which has no XDP"
            )),
            (Mode::Xdp, ..) => uplink.clone(),
        }
    }
}

impl Plan {
    /// Follows `--datapath`. With `auto`, the hook depends on the NIC.
    pub fn new(mode: Mode, proof: Option<&Proof>, uplink: &Uplink) -> Result<Plan> {
        if uplink.mac.is_none() {
            return Ok(Plan::with(Choice::tcx("XDP needs Ethernet on the uplink")));
        }
        let (kind, why) = proof::uplink_hook(mode, &Card::of(uplink)?, proof);
        Ok(Plan::with(Choice { kind, why }))
    }

    /// Keeps this hook until another one is requested.
    pub fn with(uplink: Choice) -> Plan {
        Plan {
            uplink,
            tried_until: None,
            retry: None,
        }
    }
}

impl XdpRetry {
    /// Takes the interface's current state. Returns true if XDP is worth another attempt.
    pub fn observe(&mut self, state: LinkState) -> bool {
        match *self {
            XdpRetry::Watching(failed) => return failed != state,
            XdpRetry::Detaching if state.program.is_some() => {}
            XdpRetry::Detaching | XdpRetry::Refused => *self = XdpRetry::Watching(state),
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use overlay_host::XdpMode;

    use super::*;

    #[test]
    fn ports_have_xdp_only_if_all_interfaces_to_other_hosts_do() {
        let tcx = Choice::tcx("refused");
        let xdp = Choice {
            kind: HookKind::Xdp,
            why: "asked".to_owned(),
        };
        assert_eq!(Choice::for_ports(Mode::Xdp, &xdp, None), xdp);
        assert_eq!(Choice::for_ports(Mode::Xdp, &tcx, None), tcx);
        for (mode, secondary, reason) in
            [(Mode::Xdp, Some("br0"), "br0"), (Mode::Auto, None, "auto")]
        {
            let Choice { kind, why } = Choice::for_ports(mode, &xdp, secondary);
            assert!(kind == HookKind::Tcx && why.contains(reason), "{why}");
        }
    }

    #[test]
    fn the_end_of_another_program_causes_a_retry_but_not_that_of_ours() {
        let state = |mtu, has_program: bool| LinkState {
            mtu,
            features: Some(XdpFeatures {
                redirect: true,
                ndo_xmit: has_program,
            }),
            program: has_program.then_some(XdpAttachment {
                prog_id: 7,
                mode: XdpMode::Native,
            }),
        };
        let states = [
            state(9000, true),
            state(9000, false),
            state(9000, false),
            state(1500, false),
        ];
        let first_retry =
            |mut retry: XdpRetry| states.iter().position(|state| retry.observe(*state));
        assert_eq!(first_retry(XdpRetry::Refused), Some(1));
        assert_eq!(first_retry(XdpRetry::Detaching), Some(3));
    }
}
