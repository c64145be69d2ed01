//! The API for the diagnosis of other hosts. Only a manager's agent serves it.
//!
//! | request | body | answer |
//! |---|---|---|
//! | `POST /v1/cluster/verify` | [`VerifyRequest`](crate::admin::VerifyRequest) | list of [`HostFindings`] |
//! | `POST /v1/hosts/{host}/monitor` | [`MonitorRequest`](crate::monitor::MonitorRequest) | [`DroppedFlows`](crate::monitor::DroppedFlows) |
//! | `GET /v1/hosts/{host}/report` | | the text for a bug report, as a JSON string |

use serde::{Deserialize, Serialize};

use crate::findings::Finding;

/// The refusal on a worker.
pub const ONLY_MANAGERS: &str =
    "only managers may ask other hosts: run this on a manager that 'overlay-dp host ls' lists";

/// The result of `verify` on one host.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct HostFindings {
    /// The host's name.
    pub host: String,
    /// The id of its node in Docker Swarm, if that is known.
    pub node: Option<String>,
    /// Its agent's last known version.
    pub version: Option<String>,
    /// The faults.
    pub findings: Vec<Finding>,
    /// The other findings.
    pub warnings: Vec<Finding>,
    /// Why the host was not checked, if it wasn't.
    pub unchecked: Option<String>,
}
