//! `doctor`: its options, the checks that need none of the agent's code, and its output.

mod machine;
mod report;

use std::path::PathBuf;

use anyhow::{Context as _, Result, anyhow};
use clap::Args;
use overlay_api::Instance;
use overlay_api::admin::HostInfo;
use overlay_api::all_hosts::HostFindings;
use overlay_api::client::get;
use overlay_api::doctor::{Check, Level};
use overlay_api::findings::{Finding, check_host};

use super::attach::AttachArgs;
use super::verify::{ONE_HOST, request_all};
use super::{fail_if_any, print};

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
  overlay-dp doctor --report /tmp/overlay-dp-report.txt
  overlay-dp doctor --all-hosts --report - > report.txt"
)]
pub struct DoctorArgs {
    /// Write diagnostics for a bug report to this new file, or with '-' to standard output; it contains addresses and names, but no keys
    /// or tokens
    #[arg(long, value_name = "FILE")]
    pub report: Option<PathBuf>,
    /// Run 'verify' on all hosts of the cluster, and include them in the report; only on a manager
    #[arg(long)]
    pub all_hosts: bool,
    /// The options to check
    #[command(flatten, next_help_heading = "Options of attach")]
    pub attach: AttachArgs,
}

/// Has a running agent check its host.
pub async fn verify(instance: &Instance) -> Vec<Check> {
    describe_findings(check_host(instance).await)
}

fn describe_findings(found: Result<HostFindings>) -> Vec<Check> {
    let found = match found {
        Ok(found) => found,
        Err(error) => return vec![Check::of("agent", Err(error))],
    };
    let describe = |finding: &Finding| {
        let (subject, level) = match (finding.is_fault(), finding.host) {
            (true, _) => ("agent", Level::Problem),
            (false, Some(_)) => ("hosts", Level::Warning),
            (false, None) => ("agent", Level::Warning),
        };
        Check {
            finding: Some(finding.clone()),
            ..Check::new(subject, level, finding.line())
        }
    };
    let mut checks = Vec::from_iter(found.warnings.iter().chain(&found.findings).map(describe));
    if found.findings.is_empty() {
        let text = "running, and 'verify' finds no problems";
        checks.push(Check::new("agent", Level::Ok, text));
    }
    checks
}

/// Names this host in its checks, and adds those of all agents. Returns the hosts.
async fn add_all_hosts(instance: &Instance, checks: &mut Vec<Check>) -> Result<Vec<HostInfo>> {
    let name = |checks: &mut [Check], host: &str| {
        checks
            .iter_mut()
            .for_each(|check| check.text.insert_str(0, &format!("{host}: ")))
    };
    let hosts: Vec<HostInfo> = get(instance, "/v1/hosts").await?;
    if let Some(own) = hosts.iter().find(|host| host.this) {
        name(checks, &own.name);
    }
    for host in request_all(instance, false).await? {
        let own = host.host.clone();
        let mut found = describe_findings(match &host.unchecked {
            Some(reason) => Err(anyhow!("NOT CHECKED: {reason}")),
            None => Ok(host),
        });
        name(&mut found, &own);
        checks.extend(found);
    }
    Ok(hosts)
}

/// Prints the checks, and writes the report. `own_part` describes this host for it.
///
/// # Errors
/// Returns an error if there is a problem, or the report can't be written.
pub async fn finish(
    instance: &Instance,
    json: bool,
    args: &DoctorArgs,
    mut checks: Vec<Check>,
    own_part: impl Future<Output = String>,
) -> Result<()> {
    let hosts = if args.all_hosts {
        // Without a manager's agent, the report still has this host.
        let added = add_all_hosts(instance, &mut checks)
            .await
            .context("the other hosts were NOT CHECKED");
        added
            .map_err(|error| checks.push(Check::of("agent", Err(error))))
            .ok()
    } else {
        None
    };
    let parts = match (&args.report, hosts) {
        (None, _) => String::new(),
        (Some(_), None) => own_part.await,
        (Some(_), Some(hosts)) => report::of_hosts(instance, &hosts, &mut checks).await,
    };
    for check in &mut checks {
        check.text = overlay_cluster::redact(&check.text);
        if let Some(finding) = &mut check.finding {
            finding.problem = overlay_cluster::redact(&finding.problem);
        }
    }
    let text = render(&checks) + if args.all_hosts { "" } else { ONE_HOST };
    let file = args.report.as_ref();
    if file.is_none_or(|path| path != report::STDOUT) {
        print(json, &checks, || text.clone())?;
    }
    if let Some(path) = file {
        report::write(path, &text, &parts)?;
    }
    let problems = checks.iter().filter(|check| check.level == Level::Problem);
    fail_if_any(problems.count(), "problem")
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
