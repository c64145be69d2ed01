//! `test`: the basic tests, which run on any current Linux, and the extended ones, which CI adds.

pub mod labs;
pub mod libtest;
pub mod selection;

use std::panic::resume_unwind;
use std::process::Command;
use std::thread;

use anyhow::{Context as _, Result, ensure};

use crate::process::{cargo, find_program, is_root, output, run, step, target_dir, timed};
use crate::{demo, ebpf, packages, sudo};
use labs::{EndToEnd, cores};
use libtest::Job;
use selection::{BASIC, END_TO_END, EXTENDED, TSHARK};

/// Cargo's arguments for all test programs, including those that plain `cargo test` omits.
const ALL_PROGRAMS: [&str; 3] = ["--lib", "--bins", "--test=*"];
/// The programs whose tests close and reuse sockets or namespaces while others start processes. Until its `exec`,
/// a child has a copy of every thread's descriptors, so these tests can't share a process.
const ONE_PROCESS_EACH: [&str; 4] = ["host", "overlay_host", "kernel", "overlay_docker_api"];

/// Runs the unit tests. Returns whether they have passed.
///
/// # Errors
/// Returns an error if they don't compile.
pub fn unit() -> Result<bool> {
    ebpf::build()?;
    let tally = libtest::run(library_jobs(&["--lib", "--bins"])?, cores());
    step("only unit tests have run: see 'cargo xtask test'");
    Ok(tally.conclude())
}

/// Runs the libraries' tests and [`BASIC`]. Returns whether they have passed.
///
/// # Errors
/// Returns an error if a program is missing, or if the tests don't compile.
pub fn basic() -> Result<bool> {
    if std::env::var("CI").is_ok_and(|ci| ci == "true") {
        ensure!(
            sudo::is_available(),
            "end-to-end tests need root, and CI=true forbids to skip them"
        );
        ebpf::check()?;
    }
    ebpf::build()?;
    if !sudo::is_available() {
        let left_out = "NOT ROOT: all end-to-end and eBPF tests are LEFT OUT, and not counted. \
                        Run 'cargo xtask test' as root, or as a user with sudo, for them";
        step(left_out);
        let tally = libtest::run(library_jobs(&["--tests"])?, cores());
        step(left_out);
        return Ok(tally.conclude());
    }
    let ((), end_to_end) = install_during(
        || packages::ensure(&[&packages::LAB, &packages::BASIC_TESTS]),
        EndToEnd::build,
    )?;
    let jobs = end_to_end.jobs(&BASIC, &[]);
    // The compiler takes the place of one lab on each core. The libraries' tests wait for the labs, because their
    // many busy threads would leave those too little CPU time.
    let (mut tally, libraries) = side_by_side(
        || {
            timed("running the labs", || {
                libtest::run(jobs, BASIC.at_once() - cores())
            })
        },
        || library_jobs(&ALL_PROGRAMS),
    );
    let libraries = libraries?.into_iter().map(Job::with_root).collect();
    tally += timed("running the libraries' tests", || {
        libtest::run(libraries, cores())
    });
    if is_root() {
        overlay_lab::remove_stale();
    }
    step(
        "left out:
    cargo xtask lint               formatting, clippy and rustdoc
    cargo xtask test --extended    doc tests, Linux 6.1's verifier, and the labs that need more programs
    cargo xtask tiers              all other labs, upgrades, whole machines and the benchmarks",
    );
    Ok(tally.conclude())
}

/// Runs the doc tests, README's examples, [`TSHARK`] and [`EXTENDED`]. Returns whether they have passed.
///
/// # Errors
/// Returns an error if something that they need is missing, or if an example fails.
pub fn extended() -> Result<bool> {
    let (env, ()) = install_during(|| EXTENDED.prepare(), examples)?;
    let mut jobs = EndToEnd::build()?.jobs(&EXTENDED, &env);
    let tshark = libtest::build([format!("--test={TSHARK}")])?;
    jobs.extend(tshark.iter().map(|program| program.job(labs::TIMEOUT)));
    let tally = timed("running the extended labs", || EXTENDED.run(jobs));
    step("left out: 'cargo xtask test', and the tiers of 'cargo xtask tiers'");
    Ok(tally.conclude())
}

/// Runs the doc tests, and the demo and the example that README shows.
fn examples() -> Result<()> {
    timed("doc tests", || {
        run(cargo().args(["test", "--quiet", "--workspace", "--doc"]))
    })?;
    timed("the demo", demo::check_readme)?;
    timed("the data plane's example", check_example)
}

/// Runs README's commands for the example. Both hosts must use XDP, and receive frames by AF_XDP.
fn check_example() -> Result<()> {
    const BUILD: &str = "build --example two_hosts";
    const PROGRAM: &str = "debug/examples/two_hosts";
    let commands = format!("cargo {BUILD} && sudo target/{PROGRAM}");
    ensure!(
        include_str!("../../README.md").contains(&commands),
        "README lacks '{commands}'"
    );
    run(cargo().args(BUILD.split(' ')))?;
    let printed = output(&mut sudo::as_root(&Command::new(
        target_dir().join(PROGRAM),
    )));
    let printed = printed.with_context(|| format!("the example has failed: see '{commands}'"))?;
    let lines_with = |text| printed.lines().filter(|line| line.contains(text)).count();
    let texts = [
        "xdp native on the port",
        "xdp native on the uplink",
        "frames by AF_XDP",
        " 0 frames",
    ];
    ensure!(
        texts.map(lines_with) == [2, 2, 2, 0],
        "the example has printed:\n{printed}"
    );
    Ok(())
}

/// Builds these targets, and returns the jobs of the programs that need no more than the basic packages.
fn library_jobs(targets: &[&str]) -> Result<Vec<Job>> {
    let mut programs = timed("building the libraries' tests", || libtest::build(targets))?;
    programs.retain(|program| ![END_TO_END, TSHARK].contains(&program.name.as_str()));
    let mut jobs = Vec::new();
    for program in programs {
        if ONE_PROCESS_EACH.contains(&program.name.as_str()) {
            let names = libtest::list(&program.path, &[])?;
            jobs.extend(
                names
                    .iter()
                    .map(|name| program.job(labs::TIMEOUT).only(name)),
            );
        } else {
            jobs.push(program.job(labs::TIMEOUT));
        }
    }
    Ok(jobs)
}

/// Installing mostly waits, for downloads and for the disk, so the compiler works meanwhile.
fn install_during<I: Send, B>(
    install: impl FnOnce() -> Result<I> + Send,
    build: impl FnOnce() -> Result<B>,
) -> Result<(I, B)> {
    // Nothing is installed then, and the user shouldn't wait for the list of missing programs.
    if find_program("apt-get").is_none() {
        return Ok((install()?, build()?));
    }
    let (installed, built) = side_by_side(|| timed("installing what is missing", install), build);
    Ok((installed?, built?))
}

fn side_by_side<A: Send, B>(
    first: impl FnOnce() -> A + Send,
    second: impl FnOnce() -> B,
) -> (A, B) {
    thread::scope(|scope| {
        let (first, second) = (scope.spawn(first), second());
        let first = first.join().unwrap_or_else(|panic| resume_unwind(panic));
        (first, second)
    })
}
