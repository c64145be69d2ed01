//! `overlay-dp stack check`: checks a stack or Compose file before it is deployed.

mod deployed;
mod file;
mod filter;
mod labels;
mod networks;
mod outside;
mod ports;
mod reach;
#[cfg(test)]
mod tests;
mod variables;
mod yaml;

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, ensure};
use overlay_api::Instance;
use overlay_core::model::check_name;
use serde::Serialize;
use serde_json::Value;

pub use file::Deployer;
use file::Stack;
use overlay_api::container::is_agents_container;
pub use reach::{Connections, Reach};
use variables::Environment;

/// The result of a check.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    /// Who may reach whom. Empty if the file has a mistake.
    pub connections: Connections,
    /// What would fail or have no effect, each with its remedy.
    pub mistakes: BTreeSet<String>,
    /// Possible mistakes, and anything that could not be checked.
    pub warnings: BTreeSet<String>,
}

/// Checks files that are merged in this order; `-` is standard input. Neither Docker nor an agent is needed.
/// `deployer` only counts if the files' drivers don't tell.
///
/// # Errors
/// Fails if a file can't be read, or is no stack or Compose file.
pub async fn check(
    paths: &[PathBuf],
    deployer: Deployer,
    name: Option<String>,
    socket: Option<PathBuf>,
    instance: &Instance,
) -> Result<Report> {
    let hint = |error: anyhow::Error| {
        if is_agents_container() {
            anyhow!(
                "{error:#} (the agent's container can't see your files: use 'docker exec -i \
                 overlay-dp overlay-dp stack check -c - STACK < FILE')"
            )
        } else {
            error
        }
    };
    let (mut report, mut files) = (Report::default(), Vec::new());
    for path in paths {
        match yaml::read(path).with_context(|| path.display().to_string()) {
            Err(error) if path != Path::new("-") && !path.exists() => return Err(hint(error)),
            read => files.push(read?),
        }
    }
    name.as_deref().map(check_name).transpose()?;
    let mut stack = merge(
        files,
        name,
        deployer,
        &|name| std::env::var(name).ok(),
        &mut report,
    )?;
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

/// Checks files that NUL bytes separate, for the fuzzer.
#[doc(hidden)]
pub fn fuzz(input: &[u8]) {
    let (mut report, files) = (
        Report::default(),
        input.split(|byte| *byte == 0).flat_map(yaml::parse),
    );
    if let Ok(stack) = merge(
        files.collect(),
        None,
        Deployer::Swarm,
        &|_| None,
        &mut report,
    ) {
        check_file(&stack, &mut report);
        drop(report.to_string());
    }
}

/// Merges files, each of which is a list of documents.
fn merge(
    files: Vec<Vec<Value>>,
    name: Option<String>,
    deployer: Deployer,
    environment: Environment<'_>,
    report: &mut Report,
) -> Result<Stack> {
    let has_several = files.iter().any(|documents| documents.len() > 1);
    let mut documents = Vec::from_iter(files.into_iter().flatten());
    // The drivers say whose syntax applies, but may be variables themselves. Compose's never fails.
    let mut preview = documents.clone();
    for document in &mut preview {
        variables::substitute(
            document,
            Deployer::Compose,
            environment,
            &mut BTreeSet::new(),
        )?;
    }
    let deployer = Deployer::of(&preview).unwrap_or(deployer);
    for document in &mut documents {
        variables::substitute(document, deployer, environment, &mut report.warnings)?;
    }
    ensure!(
        !has_several || deployer == Deployer::Compose,
        "'docker stack deploy' ignores what follows a line '---': move that to another file"
    );
    Stack::merge(documents, name, deployer)
}

fn check_file(stack: &Stack, report: &mut Report) {
    report.mistakes.extend(networks::replaced(stack));
    let known = report.mistakes.len();
    report.mistakes.extend(networks::mistakes(stack));
    let members = labels::parse(stack, report);
    if report.mistakes.len() == known {
        report.connections = Connections::new(stack, &members, &mut report.warnings);
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Reach {
            from,
            to,
            network,
            traffic,
        } in self.connections.iter()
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
            "no mistakes\n"
        } else {
            ""
        })
    }
}
