//! `demo`: two hosts behind a router, and an overlay network between them, all on this machine.

mod design;
mod log;
mod steps;

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use clap::Args;
use overlay_lab::{Lab, LabSpec, check_signals};

use crate::process::{AGENT_AS_TESTED, cargo, root, step, target_dir};
use crate::{dist, ebpf, packages, sudo};
use log::Log;
use steps::Demo;

const PICTURE: &str = "
    c1 ─ host1 eth0 172.31.1.5/24 ───── router ───── 192.168.1.5/24 eth0 host2 ─ c2
         └──────────── uber-net 10.0.0.0/24, VXLAN by overlay-dp ────────────┘
";

/// How the demo runs.
#[derive(Args)]
pub struct Options {
    /// Leave the lab running, and say how to enter it
    #[arg(long)]
    keep: bool,
    /// Remove the labs that --keep has left
    #[arg(long, conflicts_with_all = ["keep", "datapath"])]
    remove: bool,
    /// The hooks of both hosts [default: xdp on host1, tcx on host2]
    #[arg(long, value_parser = ["auto", "xdp", "tcx"])]
    datapath: Option<String>,
    /// Also show the agents' logs, and all commands with their output
    #[arg(long)]
    verbose: bool,
    /// The agent that the user has built. This process is root then
    #[arg(long, hide = true)]
    built: Option<PathBuf>,
}

/// Runs the demo, or removes its labs. Returns whether all checks have passed.
///
/// # Errors
/// Fails without root or sudo, or if the build or a command of the demo fails. The lab is removed then as well.
pub fn run(options: &Options) -> Result<bool> {
    match &options.built {
        None => build_and_run(!options.remove),
        Some(_) if options.remove => {
            remove();
            Ok(true)
        }
        Some(agent) => run_as_root(agent, options),
    }
}

/// Runs the demo with the tests' agent, and compares its output with README's, apart from the numbers.
///
/// # Errors
/// Fails if the demo does, or if it lacks one of README's lines.
pub fn check_readme() -> Result<()> {
    let mut demo = Command::new(sudo::own_program());
    demo.args(["demo", "--built"])
        .arg(dist::binary(dist::Build::Debug)?);
    let done = demo.stderr(Stdio::inherit()).output()?;
    let printed = String::from_utf8_lossy(&done.stdout);
    ensure!(done.status.success(), "the demo has failed:\n{printed}");
    let readme = std::fs::read_to_string(root().join("README.md"))?;
    // The output begins with the picture, and ends with its code block.
    let picture = PICTURE.trim().lines().next().unwrap_or_default();
    let (_, after) = readme
        .split_once(picture)
        .context("README doesn't show the demo")?;
    let letters = |text: &str| text.replace(|char: char| !char.is_alphabetic(), "");
    for line in after
        .lines()
        .take_while(|line| line.is_empty() || line.starts_with(' '))
    {
        ensure!(
            letters(&printed).contains(&letters(line)),
            "the demo doesn't print README's '{line}':\n{printed}"
        );
    }
    Ok(())
}

/// Builds the agent if it is needed, and repeats this command as root.
fn build_and_run(needs_agent: bool) -> Result<bool> {
    ensure!(
        sudo::is_available(),
        "the demo makes network namespaces and loads BPF programs: it needs root or sudo"
    );
    if needs_agent {
        build()?;
    }
    // After Ctrl-C, the prompt only returns when the lab is removed.
    overlay_lab::stop_on_signals()?;
    let mut again = Command::new(sudo::own_program());
    Ok(sudo::as_root(
        again
            .args(std::env::args_os().skip(1))
            .arg("--built")
            .arg(target_dir().join("debug/overlay-dp")),
    )
    .status()?
    .success())
}

fn build() -> Result<()> {
    ebpf::build()?;
    step("building overlay-dp (some minutes the first time)");
    let mut build = start_build()?;
    if let Err(error) = packages::ensure(&[&packages::LAB]) {
        build.kill()?;
        build.wait()?;
        return Err(error);
    }
    ensure!(build.wait()?.success(), "overlay-dp doesn't compile");
    Ok(())
}

fn run_as_root(agent: &Path, options: &Options) -> Result<bool> {
    overlay_lab::stop_on_signals()?;
    step("making two hosts, a router and two containers");
    let lab = Lab::new(&LabSpec::default(), agent)?;
    println!("{PICTURE}");
    println!("They are network namespaces, here called host1, host2, c1, c2, on this machine");
    println!(
        "{0}-host1, {0}-c1 and so on. Nothing outside of them is touched.\n",
        lab.id()
    );
    match Demo::start(
        &lab,
        options.datapath.as_deref(),
        Log {
            is_verbose: options.verbose,
        },
    ) {
        Ok(demo) => demo.conclude(lab, options.keep),
        Err(error) => {
            if check_signals().is_ok() {
                eprintln!("{}", lab.logs());
            }
            Err(error)
        }
    }
}

/// Starts the build that `cargo xtask test` uses too. It isn't optimized, but containers' packets don't pass
/// through the agent anyway.
fn start_build() -> Result<Child> {
    cargo()
        .arg("build")
        .args(AGENT_AS_TESTED)
        .stdin(Stdio::null())
        .spawn()
        .context("can't start cargo")
}

/// Removes labs that `--keep` has left.
fn remove() {
    let removed = overlay_lab::remove_kept();
    if removed.is_empty() {
        println!("No lab was kept.");
    }
    for lab in removed {
        println!("Removed {lab}.");
    }
}
