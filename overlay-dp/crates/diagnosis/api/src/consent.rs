//! The risks of replacing a swarm's tasks, and the operator's consent to them.

use std::collections::BTreeSet;
use std::fmt;

use clap::ValueEnum;

/// A kind of risk, as `--accept` names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum RiskKind {
    /// Policies and overlay-dp.bind labels end
    Policies,
    /// Services, agents or managers are failing, so the outage may be longer
    Faults,
    /// A node, a firewall or a port could not be checked
    Unchecked,
    /// A network's encryption ends
    Encryption,
    /// A published port opens or closes, or a port of Docker's driver is closed
    Firewall,
    /// A plain container loses its address
    Addresses,
    /// New tasks start without the files in anonymous volumes, which stay on their nodes
    AnonymousVolumes,
    /// Files in anonymous volumes are deleted
    DataLoss,
    /// Swarm may start a task on a node without its data or image
    UnpinnedData,
    /// Swarm forgets the present tasks, with their logs
    Logs,
    /// A finished service stays stopped, and the next deployment runs it again
    FinishedTasks,
    /// A task that should run only once is interrupted or repeated
    RepeatedTasks,
    /// Has no effect
    OtherServices,
}

/// Something that a command only does with the operator's consent.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Risk {
    /// The name that accepts it.
    pub kind: RiskKind,
    /// What would happen, and how to avoid it.
    pub text: String,
}

/// The kinds of risk that the operator has accepted.
#[derive(Clone, Debug, Default)]
pub struct Consent(BTreeSet<RiskKind>);

impl RiskKind {
    /// A risk of this kind.
    pub fn risk(self, text: impl Into<String>) -> Risk {
        Risk {
            kind: self,
            text: text.into(),
        }
    }
}

impl fmt::Display for RiskKind {
    fn fmt(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        formatter.write_str(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}

impl Consent {
    /// Combines `--accept` and `--force`. Scripts rely on `--force` never repeating a task, nor taking one from its data.
    pub fn new(accepted: &[RiskKind], is_forced: bool) -> Self {
        let all = RiskKind::value_variants().iter();
        let is_excepted = |kind| matches!(kind, RiskKind::RepeatedTasks | RiskKind::UnpinnedData);
        let forced = all.filter(|kind| is_forced && !is_excepted(**kind));
        Self(forced.chain(accepted).copied().collect())
    }

    /// Whether the operator has accepted this kind of risk.
    pub fn accepts(&self, kind: RiskKind) -> bool {
        self.0.contains(&kind)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_accepts_only_its_own_risk_and_force_neither_repeats_nor_moves_a_task() {
        let named = Consent::new(&[RiskKind::Policies], false);
        let forced = Consent::new(&[], true);
        for &kind in RiskKind::value_variants() {
            assert_eq!(named.accepts(kind), kind == RiskKind::Policies);
            let excepted = [RiskKind::RepeatedTasks, RiskKind::UnpinnedData];
            assert_eq!(forced.accepts(kind), !excepted.contains(&kind));
        }
    }

    #[test]
    fn the_manual_explains_each_name() {
        let manual = include_str!("../../../../docs/swarm-migration.md");
        for kind in RiskKind::value_variants() {
            assert!(manual.contains(&format!("| `{kind}` |")), "{kind}");
        }
    }
}
