//! Builds test programs with cargo, and runs them directly, so that no further tool is needed.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use overlay_lab::Background;
use serde_json::Value;

use super::labs::cores;
use crate::process::{cargo, in_workspace, output, without_test_settings};
use crate::sudo;

/// The further time in which a killed job's lab is removed.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(60);

/// A test program that has been built.
pub struct Program {
    /// The name of its target.
    pub name: String,
    /// The executable.
    pub path: PathBuf,
    /// Its package's directory, in which it runs.
    dir: PathBuf,
}

/// One process of a test program.
pub struct Job {
    name: String,
    command: Command,
    timeout: Duration,
    /// Whether its output is printed even if it passes.
    is_verbose: bool,
}

/// The sum of the programs' summaries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// The tests that have passed.
    pub passed: usize,
    /// The tests that have failed. A program that crashes or hangs counts as one.
    pub failed: usize,
    /// The tests with `#[ignore]`.
    pub ignored: usize,
}

/// Builds these targets, which are given as options of cargo.
///
/// # Errors
/// Returns an error if they don't compile.
pub fn build(targets: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Result<Vec<Program>> {
    let built = cargo()
        // With the whole workspace, dependencies have the same features as in all other builds.
        .args(["test", "--no-run", "--workspace"])
        .arg("--message-format=json-render-diagnostics")
        .args(targets)
        .stdin(Stdio::null())
        .stderr(Stdio::inherit())
        .output()
        .context("can't start cargo")?;
    ensure!(built.status.success(), "the tests don't compile");
    let program = |line: &str| {
        let message: Value = serde_json::from_str(line).ok()?;
        let manifest = Path::new(message["manifest_path"].as_str()?);
        (message["profile"]["test"] == true).then_some(Program {
            name: message["target"]["name"].as_str()?.to_owned(),
            path: message["executable"].as_str()?.into(),
            dir: manifest.parent()?.to_owned(),
        })
    };
    let messages = String::from_utf8(built.stdout)?;
    Ok(messages.lines().filter_map(program).collect())
}

/// Returns the names of the tests that `arguments` select in a test program.
///
/// # Errors
/// Returns an error if it doesn't run.
pub fn list(program: &Path, arguments: &[&str]) -> Result<Vec<String>> {
    let listed = output(Command::new(program).arg("--list").args(arguments))
        .context("can't list the tests")?;
    let names = listed
        .lines()
        .filter_map(|line| line.strip_suffix(": test"));
    Ok(names.map(str::to_owned).collect())
}

impl Program {
    /// A job that runs all its tests, and is killed after `timeout`.
    pub fn job(&self, timeout: Duration) -> Job {
        let mut command = in_workspace("timeout");
        without_test_settings(&mut command)
            // The limit is part of the command, because a user can't kill what sudo runs.
            .args(["--foreground", "--verbose", "--signal=KILL"])
            .arg(timeout.as_secs().to_string())
            .arg(&self.path)
            .current_dir(&self.dir)
            // The longest tests of the libraries wait for timeouts, as labs do.
            .env("RUST_TEST_THREADS", (3 * cores()).to_string());
        let package = self.dir.file_name().unwrap_or_default();
        Job {
            name: format!("{} in {}", self.name, package.display()),
            command,
            timeout,
            is_verbose: false,
        }
    }
}

impl Job {
    /// Restricts the job to the test with this name.
    pub fn only(mut self, test: &str) -> Job {
        self.name = test.to_owned();
        self.command.args(["--exact", test]);
        self
    }

    /// Restricts the job to a module's tests, which run one after the other.
    pub fn module(mut self, prefix: &str) -> Job {
        self.name = prefix.to_owned();
        self.command.args(["--test-threads=1", prefix]);
        self
    }

    /// Includes the tests with `#[ignore]`.
    pub fn even_if_ignored(mut self) -> Job {
        self.command.arg("--include-ignored");
        self
    }

    /// Adds environment variables.
    pub fn with_env(mut self, env: &[(&str, OsString)]) -> Job {
        self.command.envs(env.iter().cloned());
        self
    }

    /// Chooses whether the tests' output is printed even if they pass.
    pub fn verbose(mut self, is_verbose: bool) -> Job {
        self.command.args(is_verbose.then_some("--show-output"));
        Job { is_verbose, ..self }
    }

    /// Runs it as root, through sudo if necessary.
    pub fn with_root(mut self) -> Job {
        self.command = sudo::as_root(&self.command);
        self
    }

    /// Prints one line, and the program's output if it has failed.
    fn run(self) -> Tally {
        let started = Instant::now();
        let done = Background::start(self.command)
            .and_then(|job| job.finish(self.timeout + CLEANUP_TIMEOUT));
        let summary = done.as_ref().ok().and_then(|done| summary(&done.stdout));
        let mut tally = summary.unwrap_or_default();
        let result = done
            .and_then(|done| done.ok())
            .and_then(|output| summary.map(|_| output).context("it has printed no summary"));
        let line = format!("{:4} s  {}", started.elapsed().as_secs(), self.name);
        match result {
            Ok(output) if self.is_verbose => eprintln!("    passed {line}\n{output}"),
            Ok(_) => eprintln!("    passed {line}"),
            Err(error) => {
                eprintln!("    FAILED {line}\n{error:#}");
                tally.failed = tally.failed.max(1);
            }
        }
        tally
    }
}

/// Runs the jobs in their order, `concurrency` at a time.
pub fn run(jobs: Vec<Job>, concurrency: usize) -> Tally {
    let (jobs, total) = (Mutex::new(jobs.into_iter()), Mutex::new(Tally::default()));
    let next = || jobs.lock().unwrap_or_else(PoisonError::into_inner).next();
    thread::scope(|scope| {
        for _ in 0..concurrency {
            scope.spawn(|| {
                while let Some(job) = next() {
                    let tally = job.run();
                    *total.lock().unwrap_or_else(PoisonError::into_inner) += tally;
                }
            });
        }
    });
    total.into_inner().unwrap_or_else(PoisonError::into_inner)
}

impl Tally {
    /// The tally of one check.
    pub fn of(has_passed: bool) -> Tally {
        Tally {
            passed: has_passed.into(),
            failed: (!has_passed).into(),
            ignored: 0,
        }
    }

    /// Prints the summary. Returns whether all tests have passed.
    pub fn conclude(self) -> bool {
        let (passed, failed, ignored) = (self.passed, self.failed, self.ignored);
        eprintln!("{passed} passed, {failed} failed, {ignored} skipped");
        failed == 0
    }
}

impl std::ops::AddAssign for Tally {
    fn add_assign(&mut self, other: Tally) {
        self.passed += other.passed;
        self.failed += other.failed;
        self.ignored += other.ignored;
    }
}

/// Reads the last summary. Earlier ones are from tests that start their own program again.
fn summary(output: &str) -> Option<Tally> {
    let (_, line) = output.rsplit_once("test result: ")?;
    let count = |word| line.split_once(word)?.0.rsplit(' ').next()?.parse().ok();
    Some(Tally {
        passed: count(" passed;")?,
        failed: count(" failed;")?,
        ignored: count(" ignored;")?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_fails_by_its_summary_its_status_or_its_silence() {
        for (script, expected) in [
            (
                "echo 'test result: ok. 3 passed; 0 failed; 1 ignored;'",
                [3, 0, 1],
            ),
            (
                "echo 'test result: FAILED. 1 passed; 2 failed; 0 ignored;'; false",
                [1, 2, 0],
            ),
            (
                "echo 'test result: ok. 3 passed; 0 failed; 0 ignored;'; false",
                [3, 1, 0],
            ),
            ("true", [0, 1, 0]),
        ] {
            let job = || {
                let mut command = Command::new("sh");
                command.args(["-c", script]);
                Job {
                    name: script.to_owned(),
                    command,
                    timeout: CLEANUP_TIMEOUT,
                    is_verbose: false,
                }
            };
            let total = run(vec![job(), job(), job()], 2);
            let counts = [total.passed, total.failed, total.ignored];
            assert_eq!(counts, expected.map(|count| 3 * count), "{script}");
        }
    }
}
