//! Results with their limits. Each benchmark prints its own, and leaves them for the summary at the
//! end of `cargo bench`.

use std::fmt::{self, Write as _};
use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};

use crate::test_mode;

const DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/bench-verdicts");

/// The worst value that passes.
#[derive(Clone, Copy, Debug)]
pub enum Bound {
    /// More is better.
    AtLeast(f64),
    /// Less is better.
    AtMost(f64),
}

/// A result that has a limit.
#[derive(Clone, Debug)]
pub struct Check {
    /// What was measured, with its unit unless it is a ratio.
    pub name: String,
    /// The result. NaN fails.
    pub value: f64,
    /// The limit.
    pub bound: Bound,
    /// Whether the summary lists it even if it passes.
    pub is_headline: bool,
}

impl Check {
    /// A headline result that must not exceed `limit`.
    pub fn at_most(name: impl Into<String>, value: f64, limit: f64) -> Check {
        Check {
            name: name.into(),
            value,
            bound: Bound::AtMost(limit),
            is_headline: true,
        }
    }

    /// Whether the value is within the limit.
    pub fn passes(&self) -> bool {
        match self.bound {
            Bound::AtLeast(limit) => self.value >= limit,
            Bound::AtMost(limit) => self.value <= limit,
        }
    }
}

impl fmt::Display for Check {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (sign, limit) = match self.bound {
            Bound::AtLeast(limit) => ('≥', limit),
            Bound::AtMost(limit) => ('≤', limit),
        };
        let verdict = if self.passes() { "ok" } else { "MISSED" };
        write!(
            f,
            "{:<57} {:>6.2}  {sign} {limit:<4.2} {verdict}",
            self.name, self.value
        )
    }
}

/// Measures until no limit is missed for the first time, three times at most, and returns the last
/// result. So a short disturbance of the machine fails nothing.
///
/// # Errors
/// Returns the error of `measure`.
pub fn confirm<T>(
    mut measure: impl FnMut() -> Result<T>,
    checks: impl Fn(&T) -> Vec<Check>,
) -> Result<T> {
    let mut missed_before = Vec::new();
    for _ in 0..2 {
        let result = measure()?;
        let mut misses = checks(&result);
        misses.retain(|check| !check.passes() && !missed_before.contains(&check.name));
        if misses.is_empty() || test_mode() {
            return Ok(result);
        }
        for check in misses {
            eprintln!("measuring again: {} is {:.2}", check.name, check.value);
            missed_before.push(check.name);
        }
    }
    measure()
}

/// Prints a benchmark's headlines and misses, and saves them for [`take_summary`]. Does nothing in
/// [`test_mode`].
///
/// # Errors
/// Names the limits that were missed.
pub fn conclude(benchmark: &str, checks: &[Check]) -> Result<()> {
    if test_mode() || checks.is_empty() {
        return Ok(());
    }
    let missed = Vec::from_iter(
        checks
            .iter()
            .filter(|check| !check.passes())
            .map(|check| &*check.name),
    );
    let mut text = format!(
        "{benchmark}: {} of {} limits met\n",
        checks.len() - missed.len(),
        checks.len()
    );
    for check in checks
        .iter()
        .filter(|check| check.is_headline || !check.passes())
    {
        writeln!(text, " {check}")?;
    }
    print!("\n{text}");
    fs::create_dir_all(DIR)?;
    fs::write(Path::new(DIR).join(benchmark), text)?;
    ensure!(
        missed.is_empty(),
        "beyond the limit:\n {}",
        missed.join("\n ")
    );
    Ok(())
}

/// Returns and deletes what the benchmarks have [concluded](conclude).
///
/// # Errors
/// Fails if the files can't be read or deleted.
pub fn take_summary() -> Result<String> {
    fs::create_dir_all(DIR)?;
    let files = fs::read_dir(DIR)?.map(|entry| Ok(entry?.path()));
    let mut files = files.collect::<Result<Vec<_>>>()?;
    files.sort();
    let summary = files
        .iter()
        .map(fs::read_to_string)
        .collect::<Result<_, _>>()?;
    fs::remove_dir_all(DIR)?;
    Ok(summary)
}
