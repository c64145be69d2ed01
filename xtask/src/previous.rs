//! The released agents, from which upgrades are tested. `cargo xtask ci` builds only the one before this version.
//!
//! Dependencies of the same version have been compiled already, so an agent is built in the same target
//! directory, and always from the same path.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result};
use clap::ValueEnum;

use crate::process::{AGENT_AS_TESTED, cargo, git, output, root, run, step, tools};

/// The environment variable that tells tests the path of the binary.
pub const VARIABLE: &str = "OVERLAY_DP_PREVIOUS_BIN";

/// A version that users have. What it has stored must remain readable forever: see tests/released.
/// The default is the last one before this version.
#[derive(Clone, Copy, Default, ValueEnum)]
pub enum Release {
    #[value(name = "0.1.0")]
    First,
    #[value(name = "0.2.0")]
    Second,
    #[value(name = "0.3.0")]
    Third,
    #[value(name = "0.4.0")]
    Fourth,
    #[value(name = "0.5.0")]
    Fifth,
    #[value(name = "0.6.0")]
    Sixth,
    #[default]
    #[value(name = "0.7.0")]
    Seventh,
}

impl Release {
    /// The commit that it was made from.
    pub fn commit(self) -> &'static str {
        match self {
            Release::First => "bed39b326a18c66f0ae1ba311704cad5fca0700e",
            Release::Second => "3c76982d7b763ebfbf7b139348ec7f2134fb4030",
            Release::Third => "0fd87a7edba64be6dbe3e0b8faae13f02faeb6a9",
            Release::Fourth => "16816d0bdab2d5c2d154c83dba2492de98e8c81a",
            Release::Fifth => "9a09346f32f66c73ad931e2babbb6a86d912d31f",
            Release::Sixth => "4cb717dc712f7bd4800ef4409cfd7b017f38a06c",
            Release::Seventh => "05d8d15f16a966f5435020be803acdc5ddc462d4",
        }
    }

    /// What cargo adds to a package of the release, so that common dependencies have the features
    /// that they have here, and need not be compiled again. `cargo tree -e features` shows the
    /// differences.
    fn features(self) -> &'static str {
        match self {
            Release::First => {
                r#"
idna_adapter = "=1.0.0"
nix = { version = "*", default-features = false, features = ["net", "socket"] }
object = { version = "*", default-features = false, features = ["build"] }
tokio = { version = "*", features = ["test-util"] }
"#
            }
            Release::Second
            | Release::Third
            | Release::Fourth
            | Release::Fifth
            | Release::Sixth
            | Release::Seventh => "",
        }
    }

    /// Its compiled eBPF programs, if they are not in its commit.
    fn ebpf(self) -> Option<&'static str> {
        matches!(self, Release::First).then_some("tests/released/bed39b3/overlay-ebpf.o")
    }
}

/// Builds a released agent, unless it is among the [`tools`].
///
/// # Errors
/// Returns an error if git doesn't have its commit, or if it can't be built.
pub fn build(release: Release) -> Result<PathBuf> {
    let commit = release.commit();
    let dir = root().join("target/previous");
    let kept = tools()?.join("released").join(&commit[..7]);
    let binary = kept.join("overlay-dp");
    if binary.exists() {
        return Ok(binary);
    }
    step(format!("building the agent of commit {commit}"));
    let started = Instant::now();
    let source = dir.join("source");
    unpack(commit, &source)?;
    // A package that this doesn't build.
    let mut xtask = File::options()
        .append(true)
        .open(source.join("xtask/Cargo.toml"))?;
    let features = release.features();
    writeln!(xtask, "\n[target.'cfg(all())'.dependencies]{features}")?;
    if let Some(ebpf) = release.ebpf() {
        // The release's build looks for the programs here.
        fs::create_dir_all(source.join("target/ebpf"))?;
        fs::copy(root().join(ebpf), source.join("target/ebpf/overlay-ebpf.o"))?;
    }
    let target = root().join("target");
    run(cargo()
        .current_dir(&source)
        .arg("build")
        .args(AGENT_AS_TESTED)
        .arg("--target-dir")
        .arg(&target)
        .env("CARGO_INCREMENTAL", "0")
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

/// Builds a release's Debian package, with that release's own xtask.
///
/// # Errors
/// Same as [`build`].
pub fn deb(release: Release) -> Result<PathBuf> {
    let source = root().join("target/previous/package");
    unpack(release.commit(), &source)?;
    run(cargo().current_dir(&source).args(["xtask", "deb"]))?;
    crate::dist::package_in(&source.join("target/debian"))
}

fn unpack(commit: &str, source: &Path) -> Result<()> {
    output(&mut git(&["cat-file", "-e", commit])).with_context(|| {
        format!("upgrades start from commit {commit}, which is missing: clone the whole history")
    })?;
    if source.exists() {
        fs::remove_dir_all(source)?;
    }
    fs::create_dir_all(source)?;
    let archive = source.with_extension("tar");
    let to: OsString = format!("--output={}", archive.display()).into();
    run(git(&["archive", "--format=tar", commit]).arg(to))?;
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
