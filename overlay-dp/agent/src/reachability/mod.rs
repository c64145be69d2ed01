//! Whether and how each peer is reachable.

pub mod probes;
