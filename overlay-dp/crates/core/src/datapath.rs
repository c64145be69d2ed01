//! What the data plane reports about itself, and where it pins its maps.

use std::fmt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// The uplink's hook.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct UplinkHook {
    /// The kind of hook.
    pub hook: HookKind,
    /// Why it was chosen.
    pub why: String,
}

/// Speed with XDP, relative to tcx.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Speed {
    /// The containers' traffic.
    pub containers: f64,
    /// The host's own traffic.
    pub host: f64,
}

/// How a program is attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HookKind {
    /// Native XDP.
    Xdp,
    /// tcx, or clsact on kernels before 6.6.
    Tcx,
}

impl fmt::Display for HookKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            HookKind::Xdp => "xdp",
            HookKind::Tcx => "tcx",
        })
    }
}

/// An attached program.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hook {
    /// The interface's name.
    pub interface: String,
    /// The interface's index.
    pub ifindex: u32,
    /// The site: `port`, `uplink`, `punt-near`, `punt-far`, `crypt-near`, `crypt-far` or `unwrapper`.
    pub site: String,
    /// The program's name.
    pub program: String,
    /// `xdp native`, or `tcx` or `clsact` with `ingress` or `egress`.
    pub attached: String,
    /// Why this kind of hook was chosen.
    pub why: String,
}

/// The slow path's socket.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SlowPathStatus {
    /// `AF_XDP`, or `AF_PACKET` on a kernel without it.
    pub socket: String,
    /// The interface that it is bound to.
    pub interface: String,
    /// The frames that it has received since the agent started.
    pub received: u64,
    /// The frames that it has sent since then.
    pub sent: u64,
}

/// The established TCP connections that the data path tracks.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct ConntrackStatus {
    /// How many there are, including expired ones that haven't been reclaimed yet.
    pub established: u32,
    /// How many the host has room for.
    pub capacity: u32,
    /// How many of one kind a container may have.
    pub quota: u32,
}

/// What has become of the new TCP connections to a service that one host has balanced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Outcomes {
    /// The first task has accepted them.
    pub accepted: u64,
    /// Another task has accepted them.
    pub redispatched: u64,
    /// The client was refused.
    pub refused: u64,
    /// It was refused at a port and family that the service has never served, while it serves others.
    pub closed: u64,
    /// A policy has dropped them.
    pub denied: u64,
    /// No task has answered within five seconds.
    pub unanswered: u64,
    /// They have had to wait for a task. Each of these also has one of the outcomes above in the end.
    pub held: u64,
    /// While the service is being held, the number of connections that wait now.
    pub waiting: Option<u64>,
}

/// The directory for pins of the current map layout. Increase it with every change of
/// `overlay_common::layout`. The data plane's module `bpf::layouts` takes over from one with another
/// layout.
pub const LAYOUT_VERSION: &str = "v6";
/// The subdirectory for pinned maps, in the layout's directory.
pub const MAPS: &str = "maps";

/// The directory with the pinned maps, below an agent's pin directory.
pub fn maps_dir(pin_dir: &Path) -> PathBuf {
    pin_dir.join(LAYOUT_VERSION).join(MAPS)
}
