//! Runs cargo-nextest. Unlike `cargo test`, it can be told which tests disturb each other, and which to begin with.

use std::ffi::OsString;
use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result};
use serde_json::Value;

use super::{ALL_PROGRAMS, concurrent_labs};
use crate::cargo_tools;
use crate::process::{
    find_program, in_workspace, output, root, step, timed, without_test_settings,
};

/// How many of the slowest tests are printed.
const SLOWEST: usize = 10;

/// The runner, with a selection of tests.
pub struct Nextest {
    program: PathBuf,
    filterset: String,
    /// Whether tests with `#[ignore]` run too.
    pub includes_ignored: bool,
    /// Whether each test gets the whole machine, hours of time, and the terminal.
    pub is_serial: bool,
    /// The tests' environment variables. Those of ours that this process has are not passed on, because they
    /// select other agents, seeds and sizes.
    pub env: Vec<(&'static str, OsString)>,
}

/// The result of a test that has run.
#[derive(Debug, PartialEq)]
struct Outcome {
    program: String,
    name: String,
    seconds: f64,
    has_passed: bool,
}

/// The result of a run.
#[derive(Default)]
pub struct Report {
    /// Whether the runner has succeeded.
    pub has_passed: bool,
    /// The names of the tests that have failed. Empty if some tests have not run.
    pub failed: Vec<String>,
}

impl Nextest {
    /// Selects the tests of a filterset. Compiles the runner if it is missing.
    ///
    /// # Errors
    /// Returns an error if that fails.
    pub fn new(filterset: String) -> Result<Nextest> {
        Ok(Nextest {
            program: find_program("cargo-nextest")
                .map_or_else(|| cargo_tools::CARGO_NEXTEST.ensure(), Ok)?,
            filterset,
            includes_ignored: false,
            is_serial: false,
            env: Vec::new(),
        })
    }

    /// Builds and runs the tests. Prints the slowest ones, `left_out`, and a summary.
    ///
    /// # Errors
    /// Returns an error if they don't compile, or if none has run.
    pub fn run(&self, left_out: &str) -> Result<Report> {
        let selected = self.build()?;
        let report = root().join(format!("target/nextest/{}/junit.xml", self.profile()));
        // There is none before the first run.
        let _ = fs::remove_file(&report);
        let mut run = self.command("run");
        run.arg("--no-fail-fast").arg(if self.is_serial {
            "--no-capture".to_owned()
        } else {
            format!("--test-threads={}", concurrent_labs())
        });
        let status = timed("running the tests", || run.status())?;
        overlay_lab::remove_stale();
        let mut outcomes = outcomes(&fs::read_to_string(report).context("no test has run")?);
        outcomes.sort_by(|one, other| other.seconds.total_cmp(&one.seconds));
        step("the slowest tests:");
        for test in outcomes.iter().take(SLOWEST) {
            eprintln!("    {:4.0} s  {} {}", test.seconds, test.program, test.name);
        }
        step(left_out);
        let (passed, failed): (Vec<_>, Vec<_>) = outcomes.iter().partition(|test| test.has_passed);
        let skipped = selected.saturating_sub(outcomes.len());
        eprintln!(
            "{} passed, {} failed, {skipped} skipped",
            passed.len(),
            failed.len()
        );
        let failed = failed.iter().filter(|_| skipped == 0);
        Ok(Report {
            has_passed: status.success(),
            failed: failed.map(|test| test.name.clone()).collect(),
        })
    }

    /// Builds the test programs, and returns how many tests are selected.
    fn build(&self) -> Result<usize> {
        let mut list = self.command("list");
        list.arg("--message-format=json").stderr(Stdio::inherit());
        let listed = timed("building the tests", || output(&mut list));
        let listed: Value = serde_json::from_str(&listed.context("can't build the tests")?)?;
        let suites = listed["rust-suites"].as_object().into_iter().flatten();
        let tests = suites.flat_map(|(_, suite)| suite["testcases"].as_object());
        Ok(tests
            .flat_map(|tests| tests.values())
            .filter(|test| test["filter-match"]["status"] == "matches")
            .count())
    }

    fn profile(&self) -> &'static str {
        if self.is_serial { "serial" } else { "default" }
    }

    fn command(&self, verb: &str) -> Command {
        let mut command = in_workspace(&self.program);
        without_test_settings(&mut command)
            .args(["nextest", verb, "--profile", self.profile()])
            .arg("--config-file")
            .arg(root().join(".ci/nextest.toml"))
            .arg("--workspace")
            .args(ALL_PROGRAMS)
            .args(["-E", &self.filterset])
            .args(self.includes_ignored.then_some("--run-ignored=all"))
            .envs(self.env.iter().cloned());
        command
    }
}

/// Reads nextest's JUnit report, in which all `<` of the tests' output are escaped.
fn outcomes(report: &str) -> Vec<Outcome> {
    let outcome = |case: &str| {
        let attribute = |name| case.split_once(&format!(" {name}=\""))?.1.split('"').next();
        Some(Outcome {
            program: attribute("classname")?.to_owned(),
            name: attribute("name")?.to_owned(),
            seconds: attribute("time")?.parse().ok()?,
            has_passed: !case.contains("<failure") && !case.contains("<error"),
        })
    };
    let cases = report.split("<testcase").skip(1);
    cases
        .filter(|case| !case.contains("<skipped"))
        .filter_map(outcome)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_a_failed_nor_a_skipped_test_has_passed() {
        let report = r#"<testsuite name="p" time="9">
            <testcase name="a" classname="p" timestamp="x" time="1.5"/>
            <testcase name="b" classname="p" time="2"><failure type="test timeout"/></testcase>
            <testcase name="c" classname="p" time="0"><skipped/></testcase>"#;
        let expected =
            [("a", 1.5, true), ("b", 2.0, false)].map(|(name, seconds, has_passed)| Outcome {
                program: "p".into(),
                name: name.into(),
                seconds,
                has_passed,
            });
        assert_eq!(outcomes(report), expected);
    }
}
