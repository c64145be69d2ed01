//! Collects the nodes' outcomes, and words their faults. No I/O.

use std::collections::BTreeMap;

use overlay_api::swarm::{TestCheck, TestReport};

use crate::traffic::checks::{Check, Fault};

const OFFLOAD_REMEDY: &str = "a NIC's offload may be faulty, so try 'ethtool -K NIC tx-udp_tnl-segmentation off \
     tx-udp_tnl-csum-segmentation off tx off' on both nodes";

/// All checks, with their names in the report.
const CHECKS: [(Check, &str); 8] = [
    (Check::Tasks, "tasks"),
    (Check::Names, "names"),
    (Check::Udp, "udp"),
    (Check::Tcp, "tcp"),
    (Check::Vip, "vip"),
    (Check::Policy, "policy"),
    (Check::Encryption, "encryption"),
    (Check::PublishedPort, "published-port"),
];

/// The results so far.
#[derive(Default)]
pub struct Results {
    passed: BTreeMap<Check, usize>,
    failures: BTreeMap<Check, Vec<String>>,
    /// All but the checks.
    pub report: TestReport,
}

impl Results {
    /// Counts a node that has passed.
    pub fn pass(&mut self, check: Check) {
        *self.passed.entry(check).or_default() += 1;
    }

    /// Adds a failure at a node, or between two.
    pub fn fail(&mut self, check: Check, place: &str, cause: &str) {
        let failures = self.failures.entry(check).or_default();
        let text = format!("{place}: {cause}");
        if !failures.contains(&text) {
            failures.push(text);
        }
    }

    /// Adds a note, unless it is there already.
    pub fn add_note(&mut self, text: String) {
        if !self.report.notes.contains(&text) {
            self.report.notes.push(text);
        }
    }

    /// The number of a check's failures.
    pub fn failures(&self, check: Check) -> usize {
        self.failures.get(&check).map_or(0, Vec::len)
    }

    /// Completes the report, with the checks that were skipped everywhere.
    pub fn finish(mut self) -> TestReport {
        let checks = CHECKS.map(|(check, name)| TestCheck {
            name,
            passed: self.passed.remove(&check).unwrap_or(0),
            failures: self.failures.remove(&check).unwrap_or_default(),
        });
        TestReport {
            checks: checks.into(),
            ..self.report
        }
    }
}

/// A fault's cause and remedy. `traced` is the cause that a trace has found, and `port` the published port.
pub fn describe(check: Check, fault: &Fault, traced: Option<String>, port: u16) -> String {
    match fault {
        Fault::Unreachable(error) => {
            let cause = traced.unwrap_or_else(|| match check {
                Check::PublishedPort => format!("a firewall between the nodes may drop TCP port {port}: open it, or choose an open one with --port"),
                Check::Tcp => format!("UDP passes: {OFFLOAD_REMEDY}"),
                _ => format!("if 'overlay-dp swarm status' names no closed port, {OFFLOAD_REMEDY}"),
            });
            format!("no reply ({error}); {cause}")
        }
        Fault::TooLarge(size) => format!(
            "small packets pass, but not those of {size} bytes: the path's MTU is less than the interfaces say, so correct \
             theirs, or give the agents a lower --mtu"
        ),
        Fault::Fragments => "fragmented datagrams are lost: let the firewalls between the nodes pass fragments inside tunnels".to_owned(),
        Fault::Lossy => "many packets are lost: check the links between the nodes, and that no other machine has the address of one".to_owned(),
Fault::Stalled(bytes) => format!("a TCP stream stalls after {bytes} bytes: {OFFLOAD_REMEDY}"),
        Fault::Corrupted => format!("data arrives corrupted: {OFFLOAD_REMEDY}"),
        Fault::Unresolved(name) => format!("{name} does not resolve to the expected address: see 'overlay-dp swarm status', and Docker's log on the first node"),
        Fault::NotDenied => "a policy is not enforced: run 'overlay-dp verify --all-hosts --repair'".to_owned(),
        Fault::Translated(own, seen) => format!(
            "the task sees the client {own} as {seen}: remove the NAT rule on a node or between them, unless \
             'overlay-dp swarm status' shows that Docker's ingress serves the port"
        ),
        Fault::Aliased => "the nodes' addresses are in a subnet of the tasks, so tasks see them under an alias".to_owned(),
    }
}
