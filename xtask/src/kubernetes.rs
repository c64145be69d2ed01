//! `kubernetes`: runs the checks of `tests/kubernetes` on a real cluster in network namespaces.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap::Args;

use crate::process::{find_program, is_root, root, run, step};
use crate::{dist, ebpf, packages, previous};

/// The cluster to make, and what to check on it.
#[derive(Args)]
pub struct Options {
    /// Names in tests/kubernetes/checks [default: all but 'encrypted' and 'removal']
    checks: Vec<String>,
    /// The mode of kube-proxy
    #[arg(long, default_value = "iptables", value_parser = ["iptables", "nftables"])]
    proxy: String,
    /// With IPv4 and IPv6
    #[arg(long)]
    dual: bool,
    /// Start with the last release, and upgrade it under traffic before the checks
    #[arg(long, conflicts_with = "dual")]
    upgrade: bool,
    /// Leave the cluster running; tests/kubernetes/down.sh removes it
    #[arg(long)]
    keep: bool,
}

/// Makes the cluster, runs the checks and removes it. Returns whether they have passed.
///
/// # Errors
/// Returns an error if something is missing on this machine, or the cluster doesn't start.
pub fn check(options: &Options) -> Result<bool> {
    check_machine()?;
    for name in &options.checks {
        let exists = lab().join(format!("checks/{name}.sh")).exists();
        ensure!(
            exists,
            "there is no check '{name}': see tests/kubernetes/checks"
        );
    }
    packages::ensure(&[&packages::ENGINES, &packages::KUBERNETES])?;
    let mut up = start_command(options)?;
    run(&mut script("down.sh"))?;
    step("starting the cluster (the first time, its downloads take some minutes)");
    let passed = run(&mut up).map(|()| {
        let is_upgraded = !options.upgrade || run(script("check.sh").arg("upgrade")).is_ok();
        run(script("check.sh").args(&options.checks)).is_ok() && is_upgraded
    });
    if !options.keep {
        run(&mut script("down.sh"))?;
    }
    passed
}

/// Checks for what the cluster needs, and xtask can't provide.
///
/// # Errors
/// Names what is missing.
pub fn check_machine() -> Result<()> {
    ensure!(is_root(), "the cluster is made of namespaces: run as root");
    find_program("micromamba").context("Kubernetes comes from conda-forge: install micromamba")?;
    Ok(())
}

/// Builds the agents, and returns the command that starts a cluster with them.
fn start_command(options: &Options) -> Result<Command> {
    ebpf::build()?;
    let mut up = script("up.sh");
    if options.upgrade {
        // This build replaces the agent in the target directory, so it comes first.
        up.env("PREVIOUS", previous::build()?)
            .env("RELEASE", previous::COMMIT);
    }
    up.env("AGENT", dist::binary(dist::Build::Debug)?)
        .env("PROXY", &options.proxy)
        .env("DUAL", if options.dual { "1" } else { "" });
    Ok(up)
}

fn lab() -> PathBuf {
    root().join("tests/kubernetes")
}

fn script(name: &str) -> Command {
    let mut command = Command::new(lab().join(name));
    command.current_dir(root());
    command
}
