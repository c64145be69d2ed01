//! The results of one comparison, and of the whole test.

use std::collections::{BTreeMap, BTreeSet};

use super::plan::Plan;

/// Both swarms' observations, by their subject, such as a name in a client.
pub type Differences = BTreeMap<String, String>;

/// The result of looking at a group once.
#[derive(Default)]
pub struct Comparison {
    pub differences: Differences,
    /// The exceptions that were needed.
    pub exceptions: BTreeSet<&'static str>,
    /// Whether Docker's resolver in our swarm still lists a container that has ended.
    pub is_gossip_late: bool,
}

/// The results of all groups.
#[derive(Default)]
pub struct Report {
    pub operations: usize,
    /// The number of compared states.
    pub states: usize,
    /// The number of states that have needed each exception.
    pub exceptions: BTreeMap<&'static str, usize>,
    /// A line for each failure, with the settings that repeat it.
    pub failures: Vec<String>,
}

impl Report {
    /// Counts the last comparison of a state.
    pub fn add_state(&mut self, comparison: &Comparison) {
        self.states += 1;
        for exception in &comparison.exceptions {
            *self.exceptions.entry(exception).or_default() += 1;
        }
    }

    /// Records a failure after the first `steps` steps, and prints it with their operations.
    pub fn add_failure(&mut self, plan: &Plan, steps: usize, summary: &str, details: &[String]) {
        let failure = format!(
            "OVERLAY_DP_FIRST_SEED={} OVERLAY_DP_SEEDS=1 OVERLAY_DP_OPERATIONS={}: {summary}",
            plan.seed,
            plan.count_operations(steps)
        );
        println!("\n{failure}");
        for (number, step) in (1..).zip(&plan.steps[..steps]) {
            for operation in &step.operations {
                println!("  step {number}: {operation}");
            }
        }
        println!("  {}", details.join("\n  "));
        self.failures.push(failure);
    }
}
