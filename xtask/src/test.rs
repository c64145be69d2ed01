//! `test`: the basic tests, which run on any current Linux, the extended ones, which CI adds, and the slow ones.

pub mod libtest;
pub mod nextest;
pub mod selection;

use std::ffi::OsString;
use std::panic::resume_unwind;
use std::process::Command;
use std::thread;

use anyhow::{Context as _, Result, bail, ensure};

use crate::process::{cargo, find_program, is_root, output, run, step, target_dir, timed};
use crate::{cargo_tools, demo, ebpf, engines, packages, previous, sudo};
use libtest::{Job, Program, Tally};
use nextest::Nextest;
use selection::{BASIC, END_TO_END, MANUAL, SLOW, Set, TSHARK};

/// Cargo's arguments for all test programs, including those that plain `cargo test` omits.
const ALL_PROGRAMS: [&str; 3] = ["--lib", "--bins", "--test=*"];
/// The programs whose tests close and reuse sockets or namespaces while others start processes. Until its `exec`,
/// a child has a copy of every thread's descriptors, so these tests can't share a process.
const ONE_PROCESS_EACH: [&str; 4] = ["host", "overlay_host", "kernel", "overlay_docker_api"];
/// Labs can outnumber the CPUs, because they often wait. But the verifier takes a second or two of CPU time at each
/// start of an agent, so more labs only make each other miss their time limits.
const LABS_FOR_EACH_CORE: usize = 3;

/// Runs the unit tests. Returns whether they have passed.
///
/// # Errors
/// Returns an error if they don't compile.
pub fn unit() -> Result<bool> {
    ebpf::build()?;
    let tally = libtest::run(library_jobs(&["--lib", "--bins"])?, cores());
    step("only unit tests have run: see 'cargo xtask test'");
    Ok(conclude(tally, 0))
}

/// Runs the libraries' tests, [`MANUAL`] and [`BASIC`]. Returns whether they have passed.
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
        return Ok(conclude(tally, 0));
    }
    let ((), (end_to_end, names)) = install_during(
        || packages::ensure(&[&packages::LAB, &packages::BASIC_TESTS]),
        || build_end_to_end(&[MANUAL, BASIC, SLOW].concat()),
    )?;
    let labs = basic_jobs(&end_to_end, &names);
    // The compiler takes the place of one lab on each core. The libraries' tests wait for the labs, because their
    // many busy threads would leave those too little CPU time.
    let (mut tally, libraries) = timed("running the labs", || {
        side_by_side(
            || libtest::run(labs, concurrent_labs() - cores()),
            || library_jobs(&ALL_PROGRAMS),
        )
    });
    let libraries = libraries?.into_iter().map(Job::with_root).collect();
    tally += timed("running the libraries' tests", || {
        libtest::run(libraries, cores())
    });
    if is_root() {
        overlay_lab::remove_stale();
    }
    let count = |entries| {
        let listed = |name: &&String| selection::is_listed(entries, name);
        names.iter().filter(listed).count()
    };
    let left_out = names.len() - count(MANUAL) - count(BASIC);
    step(format!(
        "left out, with {left_out} end-to-end tests:
    cargo xtask lint               formatting, clippy and rustdoc
    cargo xtask test --extended    doc tests, more scenarios, upgrades, other kernels
    cargo xtask tiers              all that a release must pass"
    ));
    Ok(conclude(tally, left_out))
}

/// Runs the tests that [`basic`] and [`slow`] leave out. Returns whether they have passed.
///
/// # Errors
/// Returns an error if something that they need is missing, or doesn't compile.
pub fn extended() -> Result<bool> {
    let mut runner = Nextest::new(format!("{} | binary({TSHARK})", Set::Extended.filterset()))?;
    runner.env = prepare()?;
    examples()?;
    timed("one short round of each benchmark", || {
        run(cargo().args(["test", "--quiet", "--workspace", "--bench=*"]))
    })?;
    let left_out = format!(
        "left out: 'cargo xtask test', the long tiers of 'cargo xtask tiers', and \
         'cargo xtask test --slow':\n    {}",
        SLOW.join("\n    ")
    );
    Ok(runner.run(&left_out)?.has_passed)
}

/// Runs the [`SLOW`] tests. Returns whether they have passed.
///
/// # Errors
/// Same as [`extended`].
pub fn slow() -> Result<bool> {
    let mut runner = Nextest::new(Set::Slow.filterset())?;
    runner.env = prepare()?;
    Ok(runner.run("only the slow tests have run")?.has_passed)
}

/// Runs the doc tests, and the demo and the example that README shows.
///
/// # Errors
/// Returns an error if one fails.
pub fn examples() -> Result<()> {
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

/// Installs and builds what all but the basic tests need. Returns the environment in which they find it.
///
/// # Errors
/// Fails without root, or if something can't be installed or built.
pub fn prepare() -> Result<Vec<(&'static str, OsString)>> {
    ensure!(
        is_root(),
        "these tests build as root: put 'sudo -E env PATH=\"$PATH\"' before the command"
    );
    ebpf::build()?;
    let install = || {
        packages::ensure(&[
            &packages::LAB,
            &packages::BASIC_TESTS,
            &packages::EXTENDED_TESTS,
            &packages::BENCHMARKS,
            &packages::DEB,
            &packages::KERNELS,
            &packages::ENGINES,
        ])?;
        cargo_tools::CARGO_DEB.ensure()?;
        engines::build()
    };
    let (engines, previous) = install_during(install, previous::build)?;
    Ok(vec![
        (engines::VARIABLE, engines.into()),
        (previous::VARIABLE, previous.into()),
    ])
}

/// Builds these targets, and returns the jobs of the programs that need no more than the basic packages.
fn library_jobs(targets: &[&str]) -> Result<Vec<Job>> {
    let mut programs = timed("building the libraries' tests", || libtest::build(targets))?;
    programs.retain(|program| ![END_TO_END, TSHARK].contains(&program.name.as_str()));
    let mut jobs = Vec::new();
    for program in programs {
        if ONE_PROCESS_EACH.contains(&program.name.as_str()) {
            let names = libtest::list(&program.path, &[])?;
            jobs.extend(names.iter().map(|name| program.job().only(name)));
        } else {
            jobs.push(program.job());
        }
    }
    Ok(jobs)
}

/// Builds the end-to-end tests, and returns their program and their names.
///
/// # Errors
/// Returns an error if they don't compile, or if one of a list's `entries` stands for none of them.
pub fn build_end_to_end(entries: &[&str]) -> Result<(Program, Vec<String>)> {
    let build = || libtest::build([format!("--test={END_TO_END}")]);
    let program = timed("building the end-to-end tests", build)?.pop();
    let program = program.context("cargo has built no test")?;
    let names = libtest::list(&program.path, &[])?;
    if let Some(entry) = selection::stale_entry(entries, &names) {
        bail!("there is no test '{entry}': correct its list in xtask/src");
    }
    Ok((program, names))
}

/// Returns a job for each basic test, given the `names` of all end-to-end tests.
fn basic_jobs(end_to_end: &Program, names: &[String]) -> Vec<Job> {
    let selected = |entry| {
        names
            .iter()
            .filter(move |name| selection::selects(entry, name))
    };
    let tests = BASIC.iter().chain(MANUAL).copied().flat_map(selected);
    let jobs = tests.map(|test| end_to_end.job().only(test).with_root());
    jobs.collect()
}

/// Prints the summary. Returns whether all tests have passed.
fn conclude(tally: Tally, left_out: usize) -> bool {
    let skipped = tally.ignored + left_out;
    eprintln!(
        "{} passed, {} failed, {skipped} skipped",
        tally.passed, tally.failed
    );
    tally.failed == 0
}

fn cores() -> usize {
    thread::available_parallelism().map_or(1, usize::from)
}

fn concurrent_labs() -> usize {
    LABS_FOR_EACH_CORE * cores()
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
