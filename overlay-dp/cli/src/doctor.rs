//! `doctor`: its options, the checks that need none of the agent's code, and its output.

mod machine;
mod report;

use std::path::PathBuf;

use anyhow::{Result, bail};
use clap::Args;
use hyper::Method;
use overlay_api::Instance;
use overlay_api::admin::{Finding, VerifyRequest};
use overlay_api::client::call;
use overlay_api::doctor::{Check, Level};

use super::attach::AttachArgs;
use super::print;

pub use machine::{clock, plugins};

/// `doctor`
#[derive(Debug, Args)]
#[command(
    after_help = "It takes the options of 'attach', and checks the kernel, the uplink, the ports, this host's \
    firewall, the clock and the container engines. If an agent runs, it also does what 'verify' does. The exit status \
    is 1 if there is a problem.

Examples:
  overlay-dp doctor
  overlay-dp doctor --join 172.31.1.5 --token OVTKN-1-…     # neither joins nor uses the token up
  overlay-dp doctor --report /tmp/overlay-dp-report.txt"
)]
pub struct DoctorArgs {
    /// Write diagnostics for a bug report to this new file; it contains addresses and names, but no keys
    /// or tokens
    #[arg(long, value_name = "FILE")]
    pub report: Option<PathBuf>,
    /// The options to check
    #[command(flatten, next_help_heading = "Options of attach")]
    pub attach: AttachArgs,
}

/// Asks a running agent what `verify` finds.
pub async fn verify(instance: &Instance) -> Vec<Check> {
    let ask = VerifyRequest { repair: false };
    let found: Vec<Finding> = match call(instance, Method::POST, "/v1/verify", Some(&ask)).await {
        Ok(found) => found,
        Err(error) => return vec![Check::of("agent", Err(error))],
    };
    let problem = |it: &Finding| {
        let text = format!(
            "{}: {} (see 'overlay-dp verify --repair')",
            it.subject, it.problem
        );
        Check::new("agent", Level::Problem, text)
    };
    match found.is_empty() {
        true => vec![Check::new(
            "agent",
            Level::Ok,
            "running, and 'verify' finds no problems",
        )],
        false => found.iter().map(problem).collect(),
    }
}

/// Prints the checks, and writes the report.
///
/// # Errors
/// Returns an error if there is a problem, or the report can't be written.
pub async fn finish(
    instance: &Instance,
    json: bool,
    args: &DoctorArgs,
    mut checks: Vec<Check>,
) -> Result<()> {
    for check in &mut checks {
        check.text = overlay_cluster::redact(&check.text);
    }
    let text = render(&checks);
    print(json, &checks, || text.clone())?;
    if let Some(path) = &args.report {
        report::write(instance, path, &text).await?;
    }
    match checks
        .iter()
        .filter(|it| it.level == Level::Problem)
        .count()
    {
        0 => Ok(()),
        1 => bail!("1 problem"),
        count => bail!("{count} problems"),
    }
}

fn render(checks: &[Check]) -> String {
    let line = |check: &Check| {
        let level = match check.level {
            Level::Ok => "ok",
            Level::Warning => "warning",
            Level::Problem => "PROBLEM",
        };
        format!("{level:<9}{:<12}{}\n", check.subject, check.text)
    };
    checks.iter().map(line).collect()
}
