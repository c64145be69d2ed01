//! `overlay-dp stack check`: checks a stack or Compose file before it is deployed.

mod deployed;
mod file;
mod labels;
mod reach;
#[cfg(test)]
mod tests;
mod variables;

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, ensure};
use overlay_api::Instance;
use overlay_core::model::check_name;
use serde::Serialize;

use file::Stack;
use overlay_api::container::is_agents_container;
pub use reach::Reach;

/// The result of a check.
#[derive(Debug, Default, PartialEq, Serialize)]
pub struct Report {
    /// Who may reach whom. Empty if the file has a mistake.
    pub connections: Vec<Reach>,
    /// What would fail or have no effect, each with its remedy.
    pub mistakes: BTreeSet<String>,
    /// Possible mistakes, and anything that could not be checked.
    pub warnings: BTreeSet<String>,
}

/// Checks files that are merged in this order; `-` is standard input. Neither Docker nor an agent is needed.
///
/// # Errors
/// Fails if a file can't be read, or is no stack or Compose file.
pub async fn check(
    paths: &[PathBuf],
    name: Option<String>,
    socket: Option<PathBuf>,
    instance: &Instance,
) -> Result<Report> {
    let hint = |error: anyhow::Error| {
        if is_agents_container() {
            anyhow!(
                "{error:#} (the agent's container can't see your files: use 'docker exec -i overlay-dp overlay-dp stack check -c - STACK < FILE')"
            )
        } else {
            error
        }
    };
    let (mut report, mut files) = (Report::default(), Vec::new());
    for path in paths {
        let mut file = match file::read(path).with_context(|| path.display().to_string()) {
            Err(error) if path != Path::new("-") && !path.exists() => return Err(hint(error)),
            read => read?,
        };
        variables::substitute(
            &mut file,
            &|name| std::env::var(name).ok(),
            &mut report.warnings,
        );
        files.push(file);
    }
    name.as_deref().map(check_name).transpose()?;
    let mut stack = Stack::merge(files, name)?;
    ensure!(
        !stack.services.is_empty(),
        hint(anyhow!(
            "there are no services: give a stack or Compose file"
        ))
    );
    if let Err(error) = deployed::compare(&mut stack, socket, instance, &mut report).await {
        report.warnings.insert(format!(
            "the existing networks were not compared with the file: {error:#}"
        ));
    }
    check_file(&stack, &mut report);
    Ok(report)
}

fn check_file(stack: &Stack, report: &mut Report) {
    let known = report.mistakes.len();
    let members = labels::parse(stack, report);
    if report.mistakes.len() == known {
        report.connections = reach::all(stack, &members, &mut report.warnings);
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Reach {
            from,
            to,
            network,
            traffic,
        } in &self.connections
        {
            let place = network
                .as_ref()
                .map_or(String::new(), |network| format!(" on {network}"));
            writeln!(f, "{from} -> {to}{place}: {traffic}")?;
        }
        self.warnings
            .iter()
            .try_for_each(|text| writeln!(f, "warning: {text}"))?;
        self.mistakes
            .iter()
            .try_for_each(|text| writeln!(f, "mistake: {text}"))?;
        f.write_str(if self.mistakes.is_empty() {
            "no mistakes"
        } else {
            ""
        })
    }
}
