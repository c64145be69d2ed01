//! Findings: all that a host knows to be wrong. The commands, the status page and the metrics select from them.
//!
//! | request | answer |
//! |---|---|
//! | `POST /v1/findings` | [`HostFindings`], after a check that repairs nothing |

mod codes;

use anyhow::Result;
use hyper::Method;
use overlay_core::model::HostId;
use serde::{Deserialize, Serialize};

use crate::Instance;
use crate::all_hosts::HostFindings;
use crate::client::call;
pub use codes::{Code, Kind, Source};

/// Something that is wrong.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Finding {
    /// Its kind.
    pub code: Code,
    /// How serious it is.
    pub level: Level,
    /// The layer that is wrong, such as `tables`, `maps`, `kernel`, `underlay` or `cluster`.
    pub place: String,
    /// The endpoint, network, interface or other object that it concerns.
    pub subject: String,
    /// The host of the cluster that it concerns, if it is about a whole host.
    pub host: Option<HostId>,
    /// What is wrong with the subject. It includes a remedy if that depends on the case.
    pub problem: String,
    /// The remedy for all findings with this code.
    pub remedy: String,
    /// Whether it has been repaired.
    pub repaired: bool,
}

/// How serious a finding is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    /// `verify`, `doctor` and `swarm status` fail.
    #[default]
    Fault,
    /// It needs attention, but changes no exit status.
    #[serde(other)]
    Warning,
}

impl Level {
    /// Its name in JSON and in the metrics.
    pub fn name(self) -> &'static str {
        match self {
            Level::Fault => "fault",
            Level::Warning => "warning",
        }
    }
}

impl Finding {
    /// A finding with its code's level, place and remedy.
    pub fn new(code: Code, subject: impl ToString, problem: impl Into<String>) -> Finding {
        let kind = code.kind();
        Finding {
            code,
            level: kind.level,
            place: kind.place.to_owned(),
            subject: subject.to_string(),
            host: None,
            problem: problem.into(),
            remedy: kind.remedy.to_owned(),
            repaired: false,
        }
    }

    /// Names the host that it concerns.
    pub fn about(mut self, host: HostId) -> Finding {
        self.host = Some(host);
        self
    }

    /// Whether it is more than a warning.
    pub fn is_fault(&self) -> bool {
        self.level == Level::Fault
    }

    /// The remedy, unless the problem has one or is repaired.
    pub fn further_remedy(&self) -> Option<&str> {
        (!self.code.kind().has_own_remedy && !self.repaired).then_some(&self.remedy)
    }

    /// The problem with its remedy.
    pub fn text(&self) -> String {
        Vec::from_iter([&*self.problem].into_iter().chain(self.further_remedy())).join(": ")
    }

    /// The subject, the problem and the remedy in one line.
    pub fn line(&self) -> String {
        format!("{}: {}", self.subject, self.text())
    }

    /// Whether this finding merely follows from `cause`. A warning never stands for a fault, because that
    /// would change an exit status.
    pub fn follows_from(&self, cause: &Finding) -> bool {
        self.code.kind().causes.contains(&cause.code)
            && self.host == cause.host
            && (cause.is_fault() || !self.is_fault())
            && !cause.repaired
    }
}

/// Removes the findings that merely follow from others.
pub fn hide_consequences(all: &mut Vec<Finding>) {
    let is_cause = |code| {
        Code::ALL
            .iter()
            .any(|other| other.kind().causes.contains(&code))
    };
    let causes = Vec::from_iter(all.iter().filter(|finding| is_cause(finding.code)).cloned());
    all.retain(|finding| !causes.iter().any(|cause| finding.follows_from(cause)));
}

/// Has the running agent check its host.
///
/// # Errors
/// Returns an error if no agent runs, or the agent's own error message.
pub async fn check_host(instance: &Instance) -> Result<HostFindings> {
    call::<(), _>(instance, Method::POST, "/v1/findings", None).await
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_finding_hides_its_consequences_for_the_same_host() {
        let of = |code, host| Finding::new(code, "", "").about(HostId(host));
        let shown = |mut all: Vec<Finding>| {
            hide_consequences(&mut all);
            Vec::from_iter(
                all.iter()
                    .map(|finding| (finding.code, finding.host.unwrap().0)),
            )
        };
        let (route, silent) = (Code::NoNextHop, Code::DataPathSilent);
        let all = vec![of(silent, 1), of(route, 1), of(silent, 2)];
        assert_eq!(shown(all), [(route, 1), (silent, 2)]);
        // Each of these can follow from the other, but only the fault may stand for both.
        let all = vec![of(Code::HostDown, 1), of(Code::NodeWithoutAgent, 1)];
        assert_eq!(shown(all), [(Code::NodeWithoutAgent, 1)]);
    }

    #[test]
    fn no_findings_hide_each_other() {
        let mut all = Vec::from_iter(Code::ALL.iter().map(|code| Finding::new(*code, "", "")));
        // Whatever has no consequence among the rest is removed, so only a cycle would remain.
        for _ in Code::ALL {
            let rest = all.clone();
            all.retain(|cause| rest.iter().any(|finding| finding.follows_from(cause)));
        }
        assert_eq!(all, []);
    }

    #[test]
    fn findings_of_later_releases_are_read() {
        let mut json = json!(Finding::new(Code::MapEntry, "a", "b"));
        (json["code"], json["level"]) = ("later".into(), "notice".into());
        let newer: Finding = serde_json::from_value(json).unwrap();
        assert_eq!((newer.code, newer.level), (Code::Unknown, Level::Warning));
    }

    #[test]
    fn a_line_has_one_remedy() {
        let line = |code| Finding::new(code, "a", "b").line();
        assert_eq!(
            line(Code::MapEntry),
            "a: b: run 'overlay-dp verify --repair'"
        );
        assert_eq!(line(Code::SlowPathDown), "a: b: restart the agent");
        assert_eq!(line(Code::DataPathSilent), "a: b");
        let refers_to_message = |code: &Code| line(*code).contains("in the message");
        assert!(!Code::ALL.iter().any(refers_to_message));
    }
}
