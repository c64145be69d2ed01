//! What `doctor` finds. It needs no agent.

use serde::{Deserialize, Serialize};

use crate::findings::Finding;

/// The result of one check.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Check {
    /// What was checked, such as `kernel` or `ports`.
    pub subject: String,
    /// How it went.
    pub level: Level,
    /// What was found. Unless all is well, it includes the remedy.
    pub text: String,
    /// The agent's finding that the text describes, if it is one.
    pub finding: Option<Finding>,
}

/// How a check went.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    /// All is well.
    Ok,
    /// The agent can run, but something may not work.
    Warning,
    /// The agent can't run, or can't do its work.
    Problem,
}

impl Check {
    /// A check's result.
    pub fn new(subject: &str, level: Level, text: impl Into<String>) -> Check {
        Check {
            subject: subject.to_owned(),
            level,
            text: text.into(),
            finding: None,
        }
    }

    /// The result of a check that returns what it has found, or a problem.
    pub fn of(subject: &str, result: anyhow::Result<String>) -> Check {
        match result {
            Ok(text) => Check::new(subject, Level::Ok, text),
            Err(error) => Check::new(subject, Level::Problem, format!("{error:#}")),
        }
    }
}
