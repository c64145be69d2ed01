//! Entry point for fuzzing the parsers of the runtimes' input.

use super::{cni, netavark};

/// Parses a CNI configuration or a request from netavark, as far as possible without the agent.
pub fn configuration(text: &[u8]) {
    cni::understand(text);
    netavark::understand(text);
}
