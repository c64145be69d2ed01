//! The API for comparing XDP and tcx on the uplink, and how the data path is attached.
//!
//! | request | body | answer |
//! |---|---|---|
//! | `POST /v1/datapath/try` | [`TrialStart`] | [`UplinkHook`], once frames pass |
//! | `POST /v1/datapath/end` | [`TrialEnd`] | [`UplinkHook`], as it is from now on |

use std::fmt;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

/// A request to try a hook on the uplink. Ten minutes after the last such request, the trial ends by itself.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TrialStart {
    /// The hook to try.
    pub hook: HookKind,
}

/// Ends the trial.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct TrialEnd {
    /// XDP's measured speed. XDP stays if it is fast enough; without a speed, the previous hook returns.
    pub speed: Option<Speed>,
}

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
    /// The site: `port`, `uplink`, `punt-near`, `punt-far`, `crypt-near` or `crypt-far`.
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

/// Which hooks carry the data path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Datapath {
    /// tcx, or XDP on the uplink if 'overlay-dp datapath try' has measured it to be faster
    #[default]
    Auto,
    /// Native XDP on ports and uplink, where they support it. Bulk TCP from containers becomes many times slower, some
    /// cards reset their link, and virtio-net slows down all TCP of the host
    Xdp,
    /// tcx on ports and uplink (clsact before kernel 6.6)
    Tcx,
}

/// What happens to the data path when the agent is stopped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum OnExit {
    /// Detach the containers and remove everything from the host
    #[default]
    Undo,
    /// Leave the data path running for the next agent
    Keep,
}
