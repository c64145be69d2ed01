//! Skips tests that this machine can't run: loudly, and never in CI.

use std::fmt::Display;
use std::io::{self, Write as _};

/// Reports that the calling test is skipped.
///
/// # Panics
/// Panics if `CI=true`.
pub fn skip(reason: impl Display) {
    let ci = std::env::var("CI").is_ok_and(|ci| ci == "true");
    assert!(!ci, "CI=true forbids to skip this: {reason}");
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("a test");
    // The test harness would hide the output of `eprintln!`.
    let _ = writeln!(io::stderr(), "SKIPPED {test}: {reason}");
}

/// Whether this process is root. If not, it calls [`skip`], and the caller must return.
#[must_use]
pub fn require_root() -> bool {
    let root = rustix::process::geteuid().is_root();
    if !root {
        skip("needs root");
    }
    root
}
