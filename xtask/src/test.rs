//! `test`: the basic tests, which run on any current Linux, the extended ones, which CI adds, and the slow ones.

mod nextest;

use std::ffi::OsString;
use std::panic::resume_unwind;
use std::thread;

use anyhow::{Result, ensure};

use crate::previous::{self, Release};
use crate::process::{cargo, find_program, is_root, run, step, timed};
use crate::{cargo_tools, demo, ebpf, engines, packages, sudo};
use nextest::{Nextest, Selection, Test};

/// Cargo's arguments for all test programs, including those that plain `cargo test` omits.
const ALL_PROGRAMS: [&str; 3] = ["--lib", "--bins", "--test=*"];
/// Modules of the end-to-end tests that are about no single feature.
const ONLY_EXTENDED: [&str; 4] = ["chaos", "kernels", "long_run", "options"];
/// The prefixes of the end-to-end tests that don't fit in CI's hour on two cores. Tests of README's commands
/// don't belong here.
const SLOW: [&str; 21] = [
    "chaos::",
    "cluster::addresses::exhaustion_",
    "cluster::far::",
    "cluster::kills::",
    "cluster::large::",
    "cluster::recovery::",
    "docker::swarm::availability::",
    "docker::swarm::chaos::",
    "docker::swarm::diagnosis::",
    "docker::swarm::emergency::",
    "docker::swarm::generated::",
    "docker::swarm::ingress::",
    "docker::swarm::lifetime::",
    "docker::swarm::migration::a_",
    "docker::swarm::plain_migration::",
    "docker::swarm::reference::names_",
    "docker::swarm::stack::mesh::policies_hold_in_the_ingress_network_of_",
    "docker::swarm::the_swarm_tutorial_with_",
    "kernels::whole::",
    "long_run::",
    "options::",
];

/// Runs the unit tests. Returns whether they have passed.
///
/// # Errors
/// Returns an error if they don't compile.
pub fn unit() -> Result<bool> {
    ebpf::build()?;
    let runner = Nextest::new(&["--lib", "--bins"])?;
    runner.run(
        &runner.build()?,
        "only unit tests have run: see 'cargo xtask test'",
    )
}

/// Runs the tests that `.ci/nextest.toml` selects by default. Returns whether they have passed.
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
        let runner = Nextest::new(&["--tests"])?;
        let left_out = "NOT ROOT: all end-to-end and eBPF tests are LEFT OUT, and not counted. \
                        Run 'cargo xtask test' as root, or as a user with sudo, for them";
        step(left_out);
        return runner.run(&runner.build()?, left_out);
    }
    let ((), (tests, runner)) = install_during(
        || packages::ensure(&[&packages::LAB, &packages::BASIC_TESTS]),
        || Nextest::new(&ALL_PROGRAMS).and_then(|runner| Ok((runner.build()?, runner.with_root()))),
    )?;
    let uncovered = uncovered_feature(&tests);
    ensure!(
        uncovered.is_none(),
        "add a test of '{}' to the default-filter in .ci/nextest.toml",
        uncovered.unwrap_or_default()
    );
    let (slow, extended): (Vec<_>, Vec<_>) = tests
        .iter()
        .filter(|test| test.selection == Selection::FilteredOut)
        .partition(|test| SLOW.iter().any(|prefix| test.name.starts_with(prefix)));
    runner.run(
        &tests,
        &format!(
            "left out:
    cargo xtask lint               formatting, clippy and rustdoc
    cargo xtask test --extended    doc tests, and {} tests: more scenarios, upgrades, other kernels
    cargo xtask test --slow        {} tests that take minutes each
    cargo xtask tiers              the long tiers of a release",
            extended.len(),
            slow.len()
        ),
    )
}

/// Runs the tests that [`basic`] and [`slow`] leave out. Returns whether they have passed.
///
/// # Errors
/// Returns an error if something that they need is missing, or doesn't compile.
pub fn extended() -> Result<bool> {
    let mut runner =
        Nextest::new(&ALL_PROGRAMS)?.filter(&format!("not (default() | {})", slow_filter()));
    runner.env = prepare(Some(Release::default()))?;
    let tests = runner.build()?;
    timed("doc tests", || {
        run(cargo().args(["test", "--quiet", "--workspace", "--doc"]))
    })?;
    timed("the demo", demo::check_readme)?;
    timed("one short round of each benchmark", || {
        run(cargo().args(["test", "--quiet", "--workspace", "--bench=*"]))
    })?;
    runner.run(
        &tests,
        &format!(
            "left out: 'cargo xtask test', the long tiers of 'cargo xtask tiers', and \
             'cargo xtask test --slow':\n    {}*",
            SLOW.join("*\n    ")
        ),
    )
}

/// Runs the [`SLOW`] tests. Returns whether they have passed.
///
/// # Errors
/// Same as [`extended`].
pub fn slow() -> Result<bool> {
    let mut runner = Nextest::new(&ALL_PROGRAMS)?.filter(&slow_filter());
    runner.env = prepare(Some(Release::default()))?;
    runner.run(&runner.build()?, "only the slow tests have run")
}

fn slow_filter() -> String {
    format!("(binary(e2e) & test(/^({})/))", SLOW.join("|"))
}

/// Runs the end-to-end tests whose names begin with `prefix`, including ignored ones, one at a time.
/// Upgrades start from `release`. Returns whether they have passed.
///
/// # Errors
/// Same as [`extended`].
pub fn on_demand(
    prefix: &str,
    release: Option<Release>,
    env: &[(&'static str, String)],
) -> Result<bool> {
    let mut runner = Nextest::new(&["--test=e2e"])?
        .filter(&format!("test(/^{prefix}/)"))
        .on_demand();
    runner.env = prepare(release)?;
    runner
        .env
        .extend(env.iter().map(|(name, value)| (*name, value.into())));
    runner.run(&runner.build()?, &format!("only {prefix}* has run"))
}

/// Installs and builds what the extended tests need. Returns the environment in which they find it.
fn prepare(release: Option<Release>) -> Result<Vec<(&'static str, OsString)>> {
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
    let (engines, previous) = install_during(install, || release.map(previous::build).transpose())?;
    let mut env = vec![(engines::VARIABLE, engines.into())];
    env.extend(previous.map(|binary| (previous::VARIABLE, binary.into())));
    Ok(env)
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
    thread::scope(|scope| {
        let installing = scope.spawn(|| timed("installing what is missing", install));
        let built = build();
        let installed = installing
            .join()
            .unwrap_or_else(|panic| resume_unwind(panic));
        Ok((installed?, built?))
    })
}

/// Returns a module of the end-to-end tests of which no test is selected.
fn uncovered_feature(tests: &[Test]) -> Option<&str> {
    let end_to_end = || {
        tests
            .iter()
            .filter(|test| test.program == "overlay-dp::e2e")
    };
    let is_covered = |module: &str| {
        let prefix = format!("{module}::");
        end_to_end()
            .any(|test| test.selection == Selection::Selected && test.name.starts_with(&prefix))
    };
    end_to_end()
        .filter_map(|test| test.name.split("::").next())
        .chain(["docker::swarm"])
        .find(|module| !ONLY_EXTENDED.contains(module) && !is_covered(module))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_feature_needs_a_basic_test() {
        let tests = [
            ("chaos::a", Selection::FilteredOut),
            ("docker::swarm::a", Selection::Selected),
            ("vip::a", Selection::FilteredOut),
            ("vip::b", Selection::Selected),
        ]
        .map(|(name, selection)| Test {
            program: "overlay-dp::e2e".into(),
            name: name.into(),
            selection,
        });
        assert_eq!(uncovered_feature(&tests), None);
        assert_eq!(uncovered_feature(&tests[..3]), Some("vip"));
        assert_eq!(uncovered_feature(&tests[2..]), Some("docker::swarm"));
    }
}
