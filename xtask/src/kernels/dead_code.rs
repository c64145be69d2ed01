//! Compares the instructions that survive loading on Linux 6.1 and on a newer kernel.
//!
//! The verifier removes the instructions that it has never reached. That of Linux 6.1 can mistake two
//! states for the same one, and then silently removes a live branch: see `Call` in
//! overlay-ebpf/src/verifier.rs. So code that only Linux 6.1 removes fails the comparison. Code that only
//! the newer kernel removes is listed, but doesn't fail it: that verifier knows more about values, and
//! may learn more with each point release.

mod numbering;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, ensure};

use super::SERIES;
use crate::process::step;
use numbering::Instruction;
pub use numbering::number_instructions;

/// The comparison's name for `--only`, and the module of the test that the guests run for it.
pub const NAME: &str = "dead_code";

/// The numbers of the instructions that a kernel has kept, by program.
type Kept<'a> = BTreeMap<&'a str, BTreeSet<usize>>;

/// Prints each difference between the guests' results. Returns false if only Linux 6.1 has removed
/// an instruction.
///
/// # Errors
/// Returns an error if a result is missing or malformed.
pub fn compare(instructions: &[Instruction], old: &[String], new: &[String]) -> Result<bool> {
    let [old, new] = [old, new].map(|lines| parse(lines, instructions.len()));
    let (old, new) = old
        .zip(new)
        .context("a guest's list of instructions is malformed")?;
    ensure!(
        !old.is_empty() && old.keys().eq(new.keys()),
        "the guests have not listed the same programs"
    );
    let [old_series, new_series] = SERIES;
    let mut has_passed = true;
    for ((program, old), new) in old.iter().zip(new.values()) {
        step(format!(
            "{program}: Linux {old_series} keeps {} instructions, Linux {new_series} keeps {}",
            old.len(),
            new.len()
        ));
        let called = BTreeSet::from_iter(new.iter().map(|number| &instructions[*number].function));
        for block in missing_blocks(instructions, old, new) {
            // Linux 6.1 verifies and keeps all global functions.
            let why = if called.contains(&block[0].function) {
                "a branch that it rules out"
            } else {
                "a function without a live caller"
            };
            eprintln!("    only {new_series} removes {why}: {}", describe(block));
        }
        for block in missing_blocks(instructions, new, old) {
            eprintln!("    ONLY {old_series} REMOVES {}", describe(block));
            has_passed = false;
        }
    }
    if !has_passed {
        step(format!(
            "FAILED: Linux {old_series} may remove live code. See `Call` in overlay-ebpf/src/verifier.rs"
        ));
    }
    Ok(has_passed)
}

/// Parses lines such as `ovl_port_tc 0+12 20+3`: a program, and the start and length of each run of
/// instructions. The object has `count` instructions.
fn parse(lines: &[String], count: usize) -> Option<Kept<'_>> {
    let mut kept = Kept::new();
    for line in lines {
        let (program, runs) = line.split_once(' ')?;
        for run in runs.split(' ') {
            let (start, len) = run.split_once('+')?;
            let start: usize = start.parse().ok()?;
            let end = start
                .checked_add(len.parse().ok()?)
                .filter(|end| *end <= count)?;
            kept.entry(program).or_default().extend(start..end);
        }
    }
    Some(kept)
}

/// Returns the runs of instructions that are in `kept`, but not in `other`.
fn missing_blocks<'a>(
    instructions: &'a [Instruction],
    kept: &BTreeSet<usize>,
    other: &BTreeSet<usize>,
) -> Vec<&'a [Instruction]> {
    let numbers = Vec::from_iter(kept.difference(other).copied());
    let runs = numbers.chunk_by(|previous, next| previous + 1 == *next);
    runs.map(|run| &instructions[run[0]..][..run.len()])
        .collect()
}

fn describe(block: &[Instruction]) -> String {
    let Instruction {
        function,
        index,
        location,
        ..
    } = &block[0];
    format!(
        "instructions {index}+{} at {location}, in {function}",
        block.len()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compare_lines(old: &str, new: &str) -> Result<bool> {
        let instructions = Vec::from_iter((0..9).map(|index| Instruction {
            function: "send".to_owned(),
            index,
            location: "main.rs:1".to_owned(),
        }));
        compare(&instructions, &[old.to_owned()], &[new.to_owned()])
    }

    #[test]
    fn only_the_newer_kernel_may_remove_more() {
        assert!(compare_lines("port 0+9", "port 0+4 5+4").unwrap());
        assert!(!compare_lines("port 0+4 5+4", "port 0+9").unwrap());
    }

    #[test]
    fn incomplete_results_are_errors() {
        assert!(compare(&[], &[], &[]).is_err());
        for line in ["port", "port 0+", "port 0+10", "uplink 0+9"] {
            assert!(compare_lines("port 0+9", line).is_err(), "{line}");
        }
    }
}
