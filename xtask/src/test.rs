//! `test` and `ci`: everything that a change must pass.

use std::env;
use std::panic::resume_unwind;
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::thread;

use anyhow::{Context, Result, bail};

use crate::process::{cargo, find_program, is_root, output, root, run, step};
use crate::{cargo_tools, ebpf, engines, packages, previous};

/// Labs can outnumber the CPUs, because they mostly wait.
const LABS_FOR_EACH_CORE: usize = 4;

/// Checks format, lints and docs, and runs all tests. With `strict`, it fails if something
/// would be skipped.
///
/// # Errors
/// Returns an error for the first check that fails. Failed tests only set the exit code, so
/// that the test runner's summary is the last output.
pub fn all(strict: bool) -> Result<ExitCode> {
    if !is_root() {
        if strict {
            bail!("end-to-end tests need root, and CI=true forbids to skip them");
        }
        step("NOT ROOT: all end-to-end tests and those that load BPF programs ARE SKIPPED");
    }
    ensure_component("rustfmt", "fmt")?;
    ensure_component("clippy", "clippy")?;
    if strict {
        ebpf::check()?;
    } else {
        ebpf::build()?;
    }
    // Installing mostly waits, for downloads and for the disk, so the compiler works meanwhile.
    let (previous, engines) = thread::scope(|scope| {
        let installing = scope.spawn(|| if is_root() { install(strict) } else { Ok(None) });
        let previous = lint().and_then(|()| {
            if is_root() {
                previous::build(previous::Release::default())
            } else {
                Ok(None)
            }
        });
        (
            previous,
            installing
                .join()
                .unwrap_or_else(|panic| resume_unwind(panic)),
        )
    });
    let (previous, engines) = (previous?, engines?);
    if strict && previous.is_none() {
        bail!("CI=true forbids to skip the upgrades from the release: clone the whole history");
    }
    step("building and running the tests");
    let variables = [(previous::VARIABLE, previous), (engines::VARIABLE, engines)];
    tests(
        &["--workspace", "--lib", "--bins", "--tests"],
        strict,
        &variables,
    )
}

/// Runs the unit tests.
///
/// # Errors
/// Returns an error if the eBPF programs, which the agent includes, have changed and don't
/// compile.
pub fn quick() -> Result<ExitCode> {
    ebpf::build()?;
    step("building and running the unit tests");
    tests(&["--workspace", "--lib", "--bins"], false, &[])
}

/// Checks format, lints and docs.
fn lint() -> Result<()> {
    step("checking the format");
    run(cargo().args(["fmt", "--all", "--check"]))?;
    run(cargo()
        .args(["fmt", "--check", "--manifest-path"])
        .arg(root().join("overlay-ebpf/Cargo.toml")))?;
    step("clippy");
    run(cargo().args([
        "clippy",
        "--workspace",
        "--all-targets",
        "--",
        "-D",
        "warnings",
    ]))?;
    step("building the docs");
    // With examples, dependencies have the features that they had for clippy, and are not checked again.
    run(cargo()
        .args(["doc", "--workspace", "--no-deps"])
        .args(["--lib", "--bins", "--examples"])
        .env("RUSTDOCFLAGS", "-D warnings"))?;
    step("doc tests");
    run(cargo().args(["test", "--quiet", "--workspace", "--doc"]))
}

/// Installs what the tests that need root run. Returns the tree with today's container engines.
fn install(strict: bool) -> Result<Option<PathBuf>> {
    // One test builds a package, and installs it in a copy of this system.
    packages::ensure(&[&packages::LAB, &packages::TESTS, &packages::DEB])?;
    cargo_tools::CARGO_DEB.ensure()?;
    match packages::ensure(&[&packages::KERNELS]) {
        Err(error) if !strict => step(format!(
            "NO QEMU ({error:#}): LINUX 6.1 AND 6.12 ARE NOT TRIED"
        )),
        installed => installed?,
    }
    match engines::build() {
        Err(error) if !strict => {
            step(format!("TODAY'S ENGINES ({error:#}) ARE NOT TRIED"));
            Ok(None)
        }
        tree => tree.map(Some),
    }
}

fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

fn tests(which: &[&str], strict: bool, variables: &[(&str, Option<PathBuf>)]) -> Result<ExitCode> {
    let mut command = cargo();
    // `cargo test` can't be told which tests disturb each other, so it would have to run them one
    // at a time.
    if find_program("cargo-nextest").is_none() {
        let mut dir = cargo_tools::CARGO_NEXTEST.ensure()?;
        dir.pop();
        let path = env::var_os("PATH").unwrap_or_default();
        command.env(
            "PATH",
            env::join_paths(env::split_paths(&path).chain([dir]))?,
        );
    }
    command
        .args(["nextest", "run", "--no-fail-fast", "--config-file"])
        .arg(root().join(".ci/nextest.toml"))
        .arg("--test-threads")
        .arg((LABS_FOR_EACH_CORE * cores()).to_string())
        .args(which);
    // The tests must use the binary that is built with them.
    command.env_remove("OVERLAY_DP_BIN");
    for (name, path) in variables {
        if let Some(path) = path {
            command.env(name, path);
        }
    }
    if strict {
        command.env("CI", "true");
    }
    let status = command.status().context("can't start cargo")?;
    overlay_lab::remove_stale();
    Ok(if status.success() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Installs a component that rustup's minimal profile lacks. `name` is the component, which
/// provides cargo's `subcommand`.
fn ensure_component(name: &str, subcommand: &str) -> Result<()> {
    if output(cargo().args([subcommand, "--version"])).is_some() {
        return Ok(());
    }
    if find_program("rustup").is_none() {
        bail!("cargo {subcommand} is missing: install {name} as your Rust was installed");
    }
    step(format!(
        "installing rustup's component {name}, for cargo {subcommand}"
    ));
    run(Command::new("rustup").args(["component", "add", name]))
}
