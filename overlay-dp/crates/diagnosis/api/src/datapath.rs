//! The API for comparing XDP and tcx on the uplink, and how the data path is attached.
//!
//! | request | body | answer |
//! |---|---|---|
//! | `POST /v1/datapath/try` | [`TrialStart`] | [`UplinkHook`], once frames pass |
//! | `POST /v1/datapath/end` | [`TrialEnd`] | [`UplinkHook`], as it is from now on |

use clap::ValueEnum;
pub use overlay_core::datapath::{Hook, HookKind, SlowPathStatus, Speed, UplinkHook};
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
