//! `fuzz`: runs libFuzzer on everything that reads foreign input.
//!
//! The fuzzer is compiled with the coverage instrumentation of the stable compiler's LLVM, so
//! it needs no nightly toolchain. Corpora and crashes are stored in `target/fuzz`. Inputs whose
//! faults have been fixed belong in `overlay-dp/crates/fuzz/regressions/<target>/`, in files named
//! after the fault.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, bail};

use crate::process::{cargo, output, root, run, step};
use crate::{ebpf, packages};

/// Coverage of branches and comparisons, as libFuzzer needs it.
const COVERAGE: &str = "--cfg fuzzing -Cpasses=sancov-module \
    -Cllvm-args=-sanitizer-coverage-level=4 \
    -Cllvm-args=-sanitizer-coverage-inline-8bit-counters \
    -Cllvm-args=-sanitizer-coverage-pc-table \
    -Cllvm-args=-sanitizer-coverage-trace-compares";
/// Inputs that take longer than this many seconds count as failures, like crashes.
const SLOW: u32 = 10;
/// Maximum length of inputs. Larger messages are only refused because of their size.
const LARGEST: u32 = 8192;

/// Runs one target or all of them, each for this many seconds.
///
/// # Errors
/// Returns an error if the build fails, or if there is no such target. If a target fails, the
/// others still run, and the exit code says so.
pub fn fuzz(only: Option<&str>, seconds: u32) -> Result<ExitCode> {
    let targets = targets()?;
    if let Some(name) = only
        && !targets.iter().any(|target| target == name)
    {
        bail!("no target '{name}': there are {}", targets.join(", "));
    }
    packages::ensure(&[&packages::FUZZ])?;
    // The agent's crate includes the eBPF programs.
    ebpf::build()?;
    let program = build()?;
    let mut failed = Vec::new();
    for target in targets {
        if only.is_some_and(|only| only != target) {
            continue;
        }
        step(format!("fuzzing {target} for {seconds} s"));
        if !run_target(&program, &target, seconds)? {
            failed.push(target);
        }
    }
    if failed.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    step(format!(
        "FAILED: {}; see target/fuzz/crashes",
        failed.join(", ")
    ));
    Ok(ExitCode::FAILURE)
}

/// Reads the names from overlay-fuzz's list.
fn targets() -> Result<Vec<String>> {
    let path = root().join("overlay-dp/crates/fuzz/src/lib.rs");
    let text = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
    let names = text.lines().filter_map(|line| {
        let name = line.trim().strip_circumfix("name: \"", "\",")?;
        Some(name.to_owned())
    });
    Ok(names.collect())
}

fn build() -> Result<PathBuf> {
    let host = output(Command::new("rustc").args(["-vV"])).context("rustc tells nothing")?;
    let host = host.lines().find_map(|line| line.strip_prefix("host: "));
    let host = host.context("rustc does not say for what it compiles")?;
    let target_dir = root().join("target/fuzz/build");
    step("building the fuzzer (the first time, all that overlay-dp consists of)");
    // With an explicit `--target`, the flags don't apply to build scripts and macros, which
    // need no coverage.
    run(cargo()
        .args(["build", "--release", "--target", host, "--manifest-path"])
        .arg(root().join("overlay-dp/crates/fuzz/libfuzzer/Cargo.toml"))
        .env("CARGO_TARGET_DIR", &target_dir)
        .env("RUSTFLAGS", COVERAGE))?;
    Ok(target_dir.join(host).join("release/overlay-libfuzzer"))
}

/// Runs a target. Returns whether the fuzzer found nothing.
fn run_target(program: &Path, target: &str, seconds: u32) -> Result<bool> {
    let dir = root().join("target/fuzz");
    let (corpus, crashes) = (dir.join("corpus").join(target), dir.join("crashes"));
    fs::create_dir_all(&corpus)?;
    fs::create_dir_all(&crashes)?;
    let prefix = format!("-artifact_prefix={}/{target}-", crashes.display());
    let mut command = Command::new(program);
    command
        .env("OVERLAY_FUZZ_TARGET", target)
        .env("OVERLAY_FUZZ_CORPUS", &corpus)
        .args([
            format!("-max_total_time={seconds}"),
            format!("-timeout={SLOW}"),
            format!("-max_len={LARGEST}"),
            "-print_final_stats=1".to_owned(),
            "-verbosity=0".to_owned(),
            prefix,
        ])
        .arg(&corpus);
    let found = root()
        .join("overlay-dp/crates/fuzz/regressions")
        .join(target);
    if found.is_dir() {
        command.arg(found);
    }
    let status = command.status().context("can't start the fuzzer")?;
    Ok(status.success())
}
