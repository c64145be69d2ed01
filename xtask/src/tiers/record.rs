//! The stored result of a tier.

use std::fmt;
use std::fs;
use std::path::Path;

use anyhow::Result;
use serde::{Deserialize, Serialize};

use crate::test::nextest::Report;

/// All runs of a tier with the same inputs.
#[derive(Debug, Default, Deserialize, PartialEq, Serialize)]
pub struct Record {
    /// The hash of the inputs.
    pub inputs: String,
    /// Whether the latest run has passed.
    pub has_passed: bool,
    /// If there are any, the tier has passed except for these tests.
    pub failed_tests: Vec<String>,
    /// What has failed in any run: tests, or the whole tier. A later pass doesn't hide that it is flaky.
    failures: Vec<String>,
    /// The time of the latest run of the whole tier, with that of later runs of its failed tests.
    seconds: u64,
}

impl Record {
    /// Returns the record in `file` if it is for these inputs, and an empty one otherwise.
    pub fn load(file: &Path, inputs: String) -> Record {
        let stored = fs::read(file).ok();
        let stored = stored.and_then(|json| serde_json::from_slice::<Record>(&json).ok());
        match stored {
            Some(record) if record.inputs == inputs => record,
            _ => Record {
                inputs,
                ..Record::default()
            },
        }
    }

    /// Adds a run: of [`Record::failed_tests`] if there are any, or else of the whole tier.
    pub fn add(&mut self, report: Report, seconds: u64) {
        if self.failed_tests.is_empty() {
            self.seconds = 0;
        }
        self.seconds += seconds;
        if !report.has_passed && report.failed.is_empty() {
            self.failures.push("the tier".to_owned());
        }
        self.failures.extend(report.failed.iter().cloned());
        (self.has_passed, self.failed_tests) = (report.has_passed, report.failed);
    }

    /// Writes the record to `file`.
    ///
    /// # Errors
    /// Returns an error if that fails.
    pub fn save(&self, file: &Path) -> Result<()> {
        Ok(fs::write(file, serde_json::to_vec_pretty(self)?)?)
    }
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (seconds, failures) = (self.seconds, self.failures.join(", "));
        match (self.has_passed, failures.is_empty()) {
            (true, true) => write!(f, "passed in {seconds} s"),
            (true, false) => write!(
                f,
                "passed in {seconds} s, but is FLAKY: {failures} had failed"
            ),
            (false, true) => write!(f, "not run"),
            (false, false) if self.failed_tests.is_empty() => write!(f, "FAILED in {seconds} s"),
            (false, false) => write!(f, "FAILED in {seconds} s: {}", self.failed_tests.join(", ")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_result_lasts_as_long_as_its_inputs_and_remembers_failures() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("a.json");
        let load = |inputs: &str| Record::load(&file, inputs.to_owned());
        let run = |failed: &[&str]| {
            let (mut record, has_passed) = (load("one"), failed.is_empty());
            let failed = failed.iter().map(ToString::to_string).collect();
            record.add(Report { has_passed, failed }, 2);
            record.save(&file).unwrap();
            load("one").to_string()
        };
        assert_eq!(load("one").to_string(), "not run");
        assert_eq!(run(&[]), "passed in 2 s");
        assert_eq!(run(&["vip::a"]), "FAILED in 2 s: vip::a");
        assert_eq!(run(&[]), "passed in 4 s, but is FLAKY: vip::a had failed");
        assert_eq!(load("other").to_string(), "not run");
    }
}
