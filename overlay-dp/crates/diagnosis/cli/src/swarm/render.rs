//! The output of `swarm status` and `swarm test`.

use anyhow::{Result, ensure};
use overlay_api::swarm::{AgentState, NodeStatus, SwarmStatus, TestReport};

use crate::print;
use crate::render::{list, table};
use crate::visible::visible;

/// The most findings that are shown for a node.
const MAX_FINDINGS: usize = 6;

/// Prints the result of `swarm status`.
///
/// # Errors
/// Fails if a node has findings.
pub fn print_status(json: bool, status: &SwarmStatus) -> Result<()> {
    print(json, status, || describe_status(status))?;
    let failing = status.failing_nodes();
    ensure!(
        failing.is_empty(),
        "there are findings on {}",
        failing.join(", ")
    );
    Ok(())
}

/// Prints the result of `swarm test`.
///
/// # Errors
/// Fails if a check has failed.
pub fn print_test(json: bool, report: &TestReport) -> Result<()> {
    print(json, report, || describe_test(report))?;
    let checks = report.checks.iter();
    let failed = checks.filter(|check| !check.failures.is_empty());
    let failed = Vec::from_iter(failed.map(|check| check.name));
    ensure!(failed.is_empty(), "failed: {}", failed.join(", "));
    Ok(())
}

fn describe_status(status: &SwarmStatus) -> String {
    let nodes = status.nodes.iter().map(|node| {
        let agent = match node.agent {
            AgentState::Running => "running",
            AgentState::NoAnswer => "NO ANSWER",
            AgentState::LeftOut => "left out",
        };
        let role = if node.manager { "manager" } else { "worker" };
        [
            &node.name,
            role,
            node.state,
            agent,
            node.version.as_deref().unwrap_or("-"),
            &node.findings.len().to_string(),
        ]
        .map(str::to_owned)
    });
    let networks = status.networks.iter().map(|network| {
        [
            network.name.clone(),
            network.driver.clone(),
            list(&network.subnets),
            network.services.to_string(),
        ]
    });
    let migrations = status.migrations.iter().map(|name| format!("The migration of {name} is unfinished: unless it still runs, repeat its 'swarm migrate'."));
    paragraphs([
        table(
            ["NODE", "ROLE", "STATE", "AGENT", "VERSION", "FINDINGS"],
            nodes,
        ),
        if networks.len() == 0 {
            "Swarm has no networks yet.".to_owned()
        } else {
            table(["NETWORK", "DRIVER", "SUBNET", "SERVICES"], networks)
        },
        lines(migrations),
        lines(findings(&status.nodes)),
    ])
}

/// Shows a finding that several nodes have only once.
fn findings(nodes: &[NodeStatus]) -> impl Iterator<Item = String> {
    let mut all = Vec::<(String, Vec<&str>)>::new();
    for node in nodes {
        let warnings = node.warnings.iter().map(|text| format!("warning: {text}"));
        let mut own = Vec::from_iter(node.findings.iter().cloned().chain(warnings));
        if own.len() > MAX_FINDINGS {
            own.truncate(MAX_FINDINGS);
            own.push("--json has further findings".to_owned());
        }
        for text in own {
            match all.iter_mut().find(|(known, _)| *known == text) {
                Some((_, names)) => names.push(&node.name),
                None => all.push((text, vec![&node.name])),
            }
        }
    }
    all.into_iter()
        .map(|(text, names)| format!("{}: {text}", names.join(", ")))
}

fn describe_test(report: &TestReport) -> String {
    let checks = report.checks.iter().map(|check| {
        let result = match (check.passed, check.failures.len()) {
            (0, 0) => "skipped".to_owned(),
            (passed, 0) => format!("{passed} passed"),
            (passed, failed) => format!("{passed} passed, {failed} FAILED"),
        };
        let (made, nodes) = (check.passed + check.failures.len(), report.checks[0].passed);
        let skipped = if (1..nodes).contains(&made) {
            format!(", {} skipped", nodes - made)
        } else {
            String::new()
        };
        [check.name.to_owned(), result + &skipped]
    });
    let milliseconds = |micros| format!("{:.3} ms", micros as f64 / 1000.0);
    let speeds = report.speeds.iter().map(|speed| {
        [
            speed.network.clone(),
            milliseconds(speed.round_trip_us),
            milliseconds(speed.round_trip_p99_us),
            format!("{:.0} Mbit/s", speed.stream_mbit),
        ]
    });
    let speeds = report.measured_between.as_ref().map(|[from, to]| {
        let path = format!("FROM {from} TO {to}");
        table([path.as_str(), "ROUND TRIP", "P99", "TCP STREAM"], speeds)
    });
    let failures = report.checks.iter().flat_map(|check| {
        check
            .failures
            .iter()
            .map(|failure| format!("{}, {failure}", check.name))
    });
    let notes = report.notes.iter().map(|note| format!("note: {note}"));
    paragraphs([
        table(["CHECK", "NODES"], checks),
        speeds.unwrap_or_default(),
        lines(failures.chain(notes)),
    ])
}

fn lines(all: impl Iterator<Item = String>) -> String {
    Vec::from_iter(all.map(|line| visible(&line, &[]).into_owned())).join("\n")
}

fn paragraphs(all: impl IntoIterator<Item = String>) -> String {
    Vec::from_iter(all.into_iter().filter(|text| !text.is_empty())).join("\n\n")
}
