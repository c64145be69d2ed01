//! The findings about Docker.

use overlay_api::findings::{Code, Finding};

/// Something that keeps Swarm and the cluster from working together. `problem` names its objects, and has
/// the remedy.
pub(crate) fn swarm_finding(code: Code, problem: impl Into<String>) -> Finding {
    Finding::new(code, "Swarm", problem)
}
