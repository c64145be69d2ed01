//! Collects findings.

use std::collections::HashSet;

use overlay_api::findings::{Code, Finding};
use overlay_cluster::Cluster;
use overlay_core::model::{Host, Vni};
pub use overlay_dataplane::log_repair;
use overlay_dataplane::{Fault, FaultKind};

/// The findings so far.
#[derive(Default)]
pub struct Report {
    /// In the order in which they were found.
    pub findings: Vec<Finding>,
    /// The objects whose differences count only if they last.
    transient: HashSet<Object>,
}

/// The code and the subject of a finding.
type Object = (Code, String);

/// Separates lasting differences from changes in progress, over a series of checks.
#[derive(Default)]
pub struct Confirmation {
    /// The objects that have differed in every check. `None` before the first one.
    lasting: Option<HashSet<Object>>,
}

impl Report {
    /// Adds a finding.
    pub fn push(&mut self, finding: Finding) {
        self.findings.push(finding);
    }

    /// Adds a finding about an object.
    pub fn add(&mut self, code: Code, subject: impl ToString, problem: impl Into<String>) {
        self.push(Finding::new(code, subject, problem));
    }

    /// Adds a finding about a host.
    pub fn add_host(&mut self, code: Code, host: &Host, problem: impl Into<String>) {
        self.push(Finding::new(code, &host.name, problem).about(host.id));
    }

    /// Adds a fault of the data path.
    pub fn add_fault(&mut self, fault: Fault) {
        let code = match fault.kind {
            FaultKind::MapEntry => Code::MapEntry,
            FaultKind::SlowPathDown => Code::SlowPathDown,
            FaultKind::ProgramMissing => Code::ProgramMissing,
            FaultKind::OwnInterface => Code::OwnInterface,
        };
        self.add_with(fault.is_transient, code, fault.subject, fault.problem);
    }

    /// Adds a difference. If it `is_transient`, an ordinary start or stop of a container causes it
    /// too, so it counts only if it lasts.
    pub fn add_with(
        &mut self,
        is_transient: bool,
        code: Code,
        subject: impl ToString,
        problem: impl Into<String>,
    ) {
        if is_transient {
            self.transient.insert((code, subject.to_string()));
        }
        self.add(code, subject, problem);
    }
}

impl Confirmation {
    /// Takes the next check's report. If the host `has_changed` during that check, all its findings
    /// are transient. Removes the transient findings that an earlier check didn't have, and returns
    /// true if none are left.
    pub fn confirm(&mut self, report: &mut Report, has_changed: bool) -> bool {
        let object = |it: &Finding| (it.code, it.subject.clone());
        let found: HashSet<Object> = report.findings.iter().map(object).collect();
        let lasting = self.lasting.get_or_insert_with(|| found.clone());
        lasting.retain(|it| found.contains(it));
        let Report {
            findings,
            transient,
        } = report;
        let is_transient = |it: &Finding| has_changed || transient.contains(&object(it));
        findings.retain(|it| !is_transient(it) || lasting.contains(&object(it)));
        !findings.iter().any(is_transient)
    }
}

/// The name of a network, or its VNI if it no longer exists.
pub fn network_name(cluster: &Cluster, vni: Vni) -> String {
    let name = cluster.state(|state| Some(state.network(vni)?.name.clone()));
    name.unwrap_or_else(|| vni.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs one check, in which the subjects in upper case are transient. Returns the subjects that
    /// are left, and whether that is final.
    fn check(series: &mut Confirmation, subjects: &str, has_changed: bool) -> (String, bool) {
        let mut report = Report::default();
        for subject in subjects.chars() {
            report.add_with(subject.is_uppercase(), Code::MapEntry, subject, "differs");
        }
        let is_final = series.confirm(&mut report, has_changed);
        let left = report.findings.into_iter().map(|it| it.subject);
        (left.collect(), is_final)
    }

    #[test]
    fn a_fault_on_a_quiet_host_is_reported_at_once() {
        let series = &mut Confirmation::default();
        assert_eq!(check(series, "a", false), ("a".into(), true));
    }

    #[test]
    fn containers_that_stop_one_after_the_other_hide_no_fault() {
        let series = &mut Confirmation::default();
        assert_eq!(check(series, "aAB", false), ("aAB".into(), false));
        assert_eq!(check(series, "aBC", false), ("aB".into(), false));
        assert_eq!(check(series, "abAC", false), ("ab".into(), true));
    }

    #[test]
    fn a_busy_host_reports_what_every_check_has_found() {
        let series = &mut Confirmation::default();
        assert_eq!(check(series, "ab", true), ("ab".into(), false));
        assert_eq!(check(series, "abc", true), ("ab".into(), false));
        assert_eq!(check(series, "ac", true), ("a".into(), false));
        assert_eq!(check(series, "bc", true), (String::new(), true));
    }
}
