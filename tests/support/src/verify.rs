//! `overlay-dp verify`, which every test must pass at its end.

use std::fmt::Write as _;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::docker::Dockerd;
use crate::lab::{Agents, Host, Lab};
use crate::process::wait_until;

impl Host {
    /// Whether an agent answers here.
    pub fn has_agent(&self) -> bool {
        self.overlay_json("status").is_ok()
    }

    /// Whether an agent answers here, or should: a dead or hung one must fail `verify`.
    fn is_verified(&self) -> bool {
        let expected = !self.expected_agents().is_empty();
        expected || self.has_agent()
    }

    /// The differences that `overlay-dp verify` finds, one line each. If it fails, its output counts as one.
    ///
    /// # Errors
    /// Returns an error if it can't be started.
    pub fn differences(&self) -> Result<Vec<String>> {
        let done = self.overlay_any("verify --json")?;
        let found: Option<Vec<Value>> = serde_json::from_str(&done.stdout).ok();
        let text = |field: &Value| field.as_str().unwrap_or("?").to_owned();
        Ok(match found {
            Some(found) => found
                .iter()
                .map(|f| {
                    let [place, subject] = [text(&f["place"]), text(&f["subject"])];
                    format!("{place}: {subject}: {}", text(&f["problem"]))
                })
                .collect(),
            None => vec![format!("{}{}", done.stdout, done.stderr)],
        })
    }
}

impl Lab {
    /// Waits until `overlay-dp verify` finds nothing on any host with an agent, all in the same round.
    ///
    /// # Errors
    /// Returns an error with the differences if there still are some after `within`, and if no agent answers.
    pub fn verify_clean(&self, within: Duration) -> Result<()> {
        let numbered = (1..).zip(self.hosts());
        let hosts = Vec::from_iter(numbered.filter(|(_, host)| host.is_verified()));
        ensure!(!hosts.is_empty(), "no agent answers: nothing is verified");
        let mut shown = String::new();
        wait_until("overlay-dp verify finds nothing", within, || {
            shown.clear();
            for &(number, host) in &hosts {
                let found = host.differences();
                let mut found = found.unwrap_or_else(|error| vec![format!("{error:#}")]);
                found.retain(|line| !self.reports_stopped_docker(number, line));
                for line in found {
                    let _ = writeln!(shown, "  {}: {line}", host.ns.label());
                }
            }
            shown.is_empty()
        })
        .with_context(|| format!("these differ:\n{shown}"))?;
        self.set_agents(Agents::Verified);
        Ok(())
    }

    /// Whether a difference only says, rightly, that the test has stopped Docker on host `number` or has none there.
    fn reports_stopped_docker(&self, number: usize, difference: &str) -> bool {
        let socket = Dockerd::dir(self, number).join("docker.sock");
        difference.contains("can't connect to Docker at") && UnixStream::connect(socket).is_err()
    }

    /// Same as [`Lab::verify_clean`], for a test's end. If no agent is left, the test must have
    /// called that since it started the last one, or have called [`Lab::ends_without_agents`].
    ///
    /// # Errors
    /// Returns the same errors as [`Lab::verify_clean`], and one if the test has called neither.
    pub(crate) fn verify_end(&self, within: Duration) -> Result<()> {
        if self.hosts().iter().any(Host::is_verified) {
            return self.verify_clean(within);
        }
        ensure!(
            self.agents() != Agents::Started,
            "no agent answers at the test's end, so nothing is verified: return the agents from the test, or \
             say lab.ends_without_agents()"
        );
        Ok(())
    }
}
