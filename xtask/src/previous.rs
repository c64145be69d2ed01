//! The agent of the previous release, from which upgrades are tested. No other release may run beside this one.
//!
//! Dependencies of the same version have been compiled already, so it is built in the same target
//! directory, and always from the same path.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result};

use crate::process::{AGENT_AS_TESTED, cargo, git, output, root, run, step, tools};

/// The environment variable that tells tests the path of the binary.
pub const VARIABLE: &str = "OVERLAY_DP_PREVIOUS_BIN";

/// The commit of release 0.9.0.
pub const COMMIT: &str = "761af549c1fa6ee2ee34dff460a7139c0b92bb69";

/// Builds the agent, unless it is among the [`tools`].
///
/// # Errors
/// Returns an error if git doesn't have its commit, or if it can't be built.
pub fn build() -> Result<PathBuf> {
    let dir = root().join("target/previous");
    let kept = tools()?.join("released").join(&COMMIT[..7]);
    let binary = kept.join("overlay-dp");
    if binary.exists() {
        return Ok(binary);
    }
    step(format!("building the agent of commit {COMMIT}"));
    let started = Instant::now();
    let source = dir.join("source");
    unpack(&source)?;
    let target = root().join("target");
    run(cargo()
        .current_dir(&source)
        .arg("build")
        .args(AGENT_AS_TESTED)
        .arg("--target-dir")
        .arg(&target)
        .env("CARGO_INCREMENTAL", "0")
        // The release's own profile has line tables.
        .env("CARGO_PROFILE_DEV_DEBUG", "0"))?;
    let copy = |from: &Path| -> Result<()> {
        // An interrupted copy must not pass for the agent.
        let partial = kept.join(format!("partial-{}", std::process::id()));
        fs::create_dir_all(&kept)?;
        fs::copy(from, &partial)?;
        Ok(fs::rename(&partial, &binary)?)
    };
    copy(&target.join("debug/overlay-dp")).context("can't keep the agent")?;
    fs::remove_dir_all(&source)?;
    step(format!(
        "{} ({:.1} s)",
        binary.display(),
        started.elapsed().as_secs_f32()
    ));
    Ok(binary)
}

/// Builds the release's Debian package, with that release's own xtask.
///
/// # Errors
/// Same as [`build`].
pub fn deb() -> Result<PathBuf> {
    let source = root().join("target/previous/package");
    unpack(&source)?;
    run(cargo().current_dir(&source).args(["xtask", "deb"]))?;
    crate::dist::package_in(&source.join("target/debian"))
}

fn unpack(source: &Path) -> Result<()> {
    output(&mut git(&["cat-file", "-e", COMMIT])).with_context(|| {
        format!("upgrades start from commit {COMMIT}, which is missing: clone the whole history")
    })?;
    if source.exists() {
        fs::remove_dir_all(source)?;
    }
    fs::create_dir_all(source)?;
    let archive = source.with_extension("tar");
    let to: OsString = format!("--output={}", archive.display()).into();
    run(git(&["archive", "--format=tar", COMMIT]).arg(to))?;
    run(Command::new("tar")
        .arg("--extract")
        // Cargo compares timestamps. Without new ones, it might keep the build of another commit
        // from this path.
        .arg("--touch")
        .arg("--file")
        .arg(&archive)
        .arg("--directory")
        .arg(source))?;
    Ok(fs::remove_file(archive)?)
}
