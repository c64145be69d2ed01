//! The data paths that are compared.

use std::fmt;
use std::str::FromStr;

use anyhow::{Context, Result};
use overlay_lab::bpf::Hook;
use serde::{Deserialize, Serialize};

/// A data path from container to container.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Peer {
    Bare,
    Kernel,
    Docker,
    Xdp,
    /// The upper limit for `Xdp`: programs on the same hooks that only redirect.
    Redirect,
    /// XDP on the uplink alone, as after `datapath try`.
    XdpUplink,
    /// The upper limit for `XdpUplink`.
    RedirectUplink,
    /// `Xdp` with the binary in `OVERLAY_DP_PREVIOUS_BIN`.
    XdpPrevious,
    Tcx,
    Auto,
    /// `Auto` with an encrypted network.
    Encrypted,
    /// `Auto` with ingress and egress policies for both containers.
    Policies,
    /// `Auto`, with `c2` as the task of a service that `c1` reaches by its VIP, and that has a published port.
    Vip,
    /// The same on a network that the hosts reach under aliases, as they do those of Swarm.
    Aliased,
    /// `Vip` on the path for kernels before 7.3.
    VipOlder,
    /// `Encrypted` with the binary in `OVERLAY_DP_PREVIOUS_BIN`.
    Previous,
    Wireguard,
    /// Both hosts are behind NAT.
    Nat,
    /// The same, through a relay.
    Relayed,
    Nebula,
    NebulaRelayed,
    /// Swarm's services on our network.
    Swarm,
    /// `Swarm` on the path for kernels before 7.3.
    SwarmOlder,
    /// A swarm with only Docker.
    Mesh,
    /// Another such swarm, which shows the noise.
    MeshTwin,
    /// `Swarm` with the binary in `OVERLAY_DP_PREVIOUS_BIN`.
    SwarmPrevious,
}

impl Peer {
    pub const ALL: [Peer; 26] = [
        Peer::Bare,
        Peer::Kernel,
        Peer::Docker,
        Peer::Xdp,
        Peer::Redirect,
        Peer::XdpUplink,
        Peer::RedirectUplink,
        Peer::XdpPrevious,
        Peer::Tcx,
        Peer::Auto,
        Peer::Encrypted,
        Peer::Policies,
        Peer::Vip,
        Peer::Aliased,
        Peer::VipOlder,
        Peer::Previous,
        Peer::Wireguard,
        Peer::Nat,
        Peer::Relayed,
        Peer::Nebula,
        Peer::NebulaRelayed,
        Peer::Swarm,
        Peer::SwarmOlder,
        Peer::Mesh,
        Peer::MeshTwin,
        Peer::SwarmPrevious,
    ];
    /// Names on the command line.
    const NAMES: [&'static str; 26] = [
        "bare",
        "kernel",
        "docker",
        "xdp",
        "redirect",
        "xdp-uplink",
        "redirect-uplink",
        "xdp-previous",
        "tcx",
        "auto",
        "encrypted",
        "policies",
        "vip",
        "aliased",
        "vip-older",
        "previous",
        "wireguard-go",
        "nat",
        "relayed",
        "nebula",
        "nebula-relayed",
        "swarm",
        "swarm-older",
        "mesh",
        "mesh-twin",
        "swarm-previous",
    ];
    /// The default peers: those that need no other software.
    pub const UNASKED: [Peer; 12] = [
        Peer::Bare,
        Peer::Kernel,
        Peer::Xdp,
        Peer::Redirect,
        Peer::XdpUplink,
        Peer::RedirectUplink,
        Peer::Auto,
        Peer::Encrypted,
        Peer::Policies,
        Peer::Vip,
        Peer::Aliased,
        Peer::VipOlder,
    ];
    /// The peers of `--swarm`.
    pub const SWARMS: [Peer; 4] = [Peer::Swarm, Peer::SwarmOlder, Peer::Mesh, Peer::MeshTwin];

    /// Its name on the command line.
    pub fn name(self) -> &'static str {
        Peer::NAMES[self as usize]
    }

    /// The hook of its ports, if its uplinks have XDP.
    pub fn xdp_port_hook(self) -> Option<Hook> {
        match self {
            Peer::Xdp | Peer::Redirect | Peer::XdpPrevious => Some(Hook::Xdp),
            Peer::XdpUplink | Peer::RedirectUplink => Some(Hook::Tcx),
            _ => None,
        }
    }

    /// Whether it runs the binary in `OVERLAY_DP_PREVIOUS_BIN`.
    pub fn is_previous(self) -> bool {
        matches!(
            self,
            Peer::Previous | Peer::SwarmPrevious | Peer::XdpPrevious
        )
    }

    /// Whether its agents treat GSO packets as kernels before 7.3 require.
    pub fn is_older(self) -> bool {
        matches!(self, Peer::VipOlder | Peer::SwarmOlder)
    }

    /// Whether its containers are Swarm's tasks.
    pub fn has_tasks(self) -> bool {
        Peer::SWARMS.contains(&self) || self == Peer::SwarmPrevious
    }

    /// Whether its hosts are behind NAT.
    pub fn is_through_nat(self) -> bool {
        matches!(
            self,
            Peer::Nat | Peer::Relayed | Peer::Nebula | Peer::NebulaRelayed
        )
    }

    /// Its `--datapath`, if it is overlay-dp between hosts that reach each other.
    pub fn datapath(self) -> Option<&'static str> {
        match self {
            Peer::Bare | Peer::Kernel | Peer::Docker | Peer::Wireguard => None,
            Peer::Nat | Peer::Relayed | Peer::Nebula | Peer::NebulaRelayed => None,
            Peer::Mesh | Peer::MeshTwin | Peer::Redirect | Peer::RedirectUplink => None,
            Peer::Xdp | Peer::XdpPrevious => Some("xdp"),
            Peer::Tcx => Some("tcx"),
            Peer::Auto
            | Peer::XdpUplink
            | Peer::Encrypted
            | Peer::Policies
            | Peer::Vip
            | Peer::Aliased
            | Peer::VipOlder
            | Peer::SwarmOlder
            | Peer::Previous
            | Peer::Swarm
            | Peer::SwarmPrevious => Some("auto"),
        }
    }
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Peer::Bare => "bare routing",
            Peer::Kernel => "kernel vxlan",
            Peer::Docker => "docker",
            Peer::Xdp => "overlay-dp xdp",
            Peer::Redirect => "XDP's limit",
            Peer::XdpUplink => "overlay-dp xdp uplink",
            Peer::RedirectUplink => "XDP uplink's limit",
            Peer::XdpPrevious => "previous xdp",
            Peer::Tcx => "overlay-dp tcx",
            Peer::Auto => "overlay-dp auto",
            Peer::Encrypted => "overlay-dp encrypted",
            Peer::Policies => "overlay-dp policies",
            Peer::Vip => "overlay-dp VIP",
            Peer::Aliased => "overlay-dp aliased",
            Peer::VipOlder => "VIP, older kernel",
            Peer::SwarmOlder => "swarm, older kernel",
            Peer::Previous => "previous encrypted",
            Peer::Wireguard => "wireguard-go",
            Peer::Nat => "overlay-dp NAT",
            Peer::Relayed => "overlay-dp relayed",
            Peer::Nebula => "Nebula",
            Peer::NebulaRelayed => "Nebula relayed",
            Peer::Swarm => "overlay-dp swarm",
            Peer::Mesh => "only Docker",
            Peer::MeshTwin => "its twin",
            Peer::SwarmPrevious => "previous swarm",
        })
    }
}

impl FromStr for Peer {
    type Err = anyhow::Error;

    fn from_str(name: &str) -> Result<Peer> {
        let index = Peer::NAMES.iter().position(|known| *known == name);
        let index = index.with_context(|| format!("no such peer: {}", Peer::NAMES.join(", ")))?;
        Ok(Peer::ALL[index])
    }
}
