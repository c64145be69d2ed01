//! What can be seen of the overlay: metrics, as Prometheus itself reads them, and the status page,
//! as Chromium shows it.
//!
//! ```text
//!   c1 ─ host1 ── router ── host2 ─ c2          --metrics on both hosts, on loopback
//!          └ prometheus, chromium
//! ```

mod browser;
mod capture;
mod metrics;
mod page;
mod top;
mod trace;

use std::path::PathBuf;

use overlay_lab::{program, skip};

const BIN: &str = env!("CARGO_BIN_EXE_overlay-dp");

/// Where the agents of these tests listen.
const WEB: &str = "127.0.0.1:9478";

/// A program that a part of a test needs; without it that part is skipped, which fails under
/// `CI=true`.
fn need(name: &str) -> Option<PathBuf> {
    let found = program(name);
    if found.is_none() {
        skip(format!("needs {name}, which 'cargo xtask test' installs"));
    }
    found
}
